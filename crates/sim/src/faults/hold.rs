//! An operator who holds the cluster version, and lifts the hold when all servers are repaired.

use kvraft_base::{MemberId, Prng};
use kvraft_kv::VERSION_STORAGE;
use kvraft_replica::VersionHold;

use crate::{
    plan::{Build, FaultKind, Target, directive::Hold},
    types::{Counter, Draft, near},
    world::{Draw, Registration, Signal, Stage, World, versions_of},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let older = VersionHold::at(versions_of(Build::Old).newest);
        let held =
            world.plan.all().filter_map(|hold: &Hold| Some((hold.target, hold.version.or(older)?)));
        let held = Some(held.collect::<Vec<_>>()).filter(|held| !held.is_empty())?;
        world.set_version_holds(held);
        Some(Box::new(on_signal))
    },
    draw: Some(Draw::of::<Hold>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    let one_in = if draft.kinds.has(FaultKind::Upgrade) { 4 } else { 16 };
    if draft.allows(FaultKind::Upgrade) && prng.chance(1, one_in) {
        let server = Target::Server(MemberId(prng.between(1, draft.config.servers)));
        let versions = [near(prng, VERSION_STORAGE.into()), versions_of(Build::Old).newest.into()];
        let version = u32::try_from(prng.one_of(&versions)).ok().and_then(VersionHold::at);
        draft.add(Hold { target: prng.one_of(&[Target::All, server]), version });
    }
}

fn on_signal(world: &mut World, signal: &Signal) {
    let Signal::Stage(Stage::Recovery) = signal else { return };
    let version = world.ledger.model.newest().version;
    // The repair that follows starts these servers again.
    for id in world.server_ids() {
        if let Some(hold) = world.version_hold(id) {
            world.counts.add_if(Counter::ClusterVersionHeld, hold.version() == Some(version));
            world.kill(id);
        }
    }
    world.set_version_holds(Vec::new());
}

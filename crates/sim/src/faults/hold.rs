//! An operator who holds the cluster version, and lifts the hold when all servers are repaired.

use kvraft_base::MemberId;
use kvraft_kv::VERSION_STORAGE;
use kvraft_replica::VersionHold;

use crate::{
    plan::{Build, FaultKind, Target, Words},
    types::{Counter, near},
    world::{Registration, Signal, Stage, World, versions_of},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let held = Some(world.plan.parsed("hold", parse)).filter(|it| !it.is_empty())?;
        world.set_version_holds(held);
        Some(Box::new(on_signal))
    },
    forms: &["hold SERVER|all", "hold SERVER|all VERSION"],
    validate: |line| Words::validate(line, parse),
    draw: |draft, prng| {
        let one_in = if draft.kinds.has(FaultKind::Upgrade) { 4 } else { 16 };
        if draft.allows(FaultKind::Upgrade) && prng.chance(1, one_in) {
            let server = prng.between(1, draft.config.servers).to_string();
            let versions =
                [near(prng, VERSION_STORAGE.into()), versions_of(Build::Old).newest.into()];
            let version = prng.one_of(&versions);
            draft.lines.push(format!("hold {} {version}", prng.one_of(&["all", &server])));
        }
    },
};

fn parse(words: &mut Words<'_>) -> Result<(Target, VersionHold), String> {
    let word = words.next("server or all")?;
    let target = match word.parse() {
        Ok(id @ 1..) => Target::Server(MemberId(id)),
        _ if word == "all" => Target::All,
        _ => return Err(format!("not a server or all: {word}")),
    };
    let version = words.0.next().map_or_else(|| Ok(versions_of(Build::Old).newest), str::parse);
    let hold = version.ok().and_then(VersionHold::at).ok_or("no such cluster version")?;
    Ok((target, hold))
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

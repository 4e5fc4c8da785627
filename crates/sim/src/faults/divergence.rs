//! At the end of a run, makes one server apply a different value from the others, as a
//! nondeterministic state machine would. All checksums on that server stay valid.

use std::time::Duration;

use kvraft_base::{Entry, MemberId};
use kvraft_kv::{Command, Request, VERSION_STORAGE};

use crate::{
    workloads::put,
    world::{Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| world.config.diverges.then(|| Box::new(on_signal) as _),
    ..Registration::EMPTY
};

const KEY: &str = "diverged";

/// The interval of the write that makes a server diverge.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

fn on_signal(world: &mut World, signal: &Signal) {
    let Signal::Stage(Stage::Divergence) = signal else { return };
    let ids = world.members_in_use();
    let is_compared = world.config.compares_hashes
        && !world.config.scrub_interval.is_zero()
        && world.ledger.model.newest().version >= VERSION_STORAGE
        && ids.len() >= 2;
    if is_compared {
        let id = ids[world.ledger.agreed().len() % ids.len()];
        world.server(id).tamper = Some(tamper);
        provoke(world, id);
    }
}

/// Submits a write for the server to apply wrongly, unless its state already differs. A snapshot
/// may replace that state.
fn provoke(world: &mut World, id: MemberId) {
    let hash = |id| {
        world.servers.lanes(id).map(|it| (it.machine.kv().applied(), it.machine.kv().state_hash()))
    };
    let is_equal = |other: &MemberId| *other != id && hash(*other) == hash(id);
    if let Some(leader) = world.leader()
        && world.members_in_use().iter().any(is_equal)
    {
        let ticket = world.ticket(leader, |_, _| ());
        world.propose(leader, ticket, Request::Put(put(KEY, "right")));
    }
    world.after(WRITE_INTERVAL, move |world| provoke(world, id));
}

fn tamper(entry: &mut Entry) {
    if let Ok(mut command) = Command::decode(entry.payload.clone())
        && let Request::Put(put) = &mut command.request
        && put.key == KEY
    {
        put.value = "wrong".into();
        *entry = Entry::new(entry.term, entry.index, entry.kind, command.encode());
    }
}

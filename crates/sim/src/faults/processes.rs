//! Ends, pauses and restarts processes.

use kvraft_base::MemberId;
use kvraft_raft::RoleName;
use kvraft_replica::ClientRequest;

use crate::{
    checks::exemptions,
    plan::{Build, Fault, Target},
    types::Counter,
    world::{Caller, Lifecycle, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration =
    Registration { create: |_| Some(Box::new(on_signal)), ..Registration::EMPTY };

/// A sleeping machine wakes after this many election timeouts, even if no other leader was elected
/// or no request arrived.
const SLEEP_ELECTION_TIMEOUTS: u32 = 8;

fn on_signal(world: &mut World, signal: &Signal) {
    let Signal::Fault(_, fault) = signal else { return };
    match *fault {
        Fault::Crash(target) => {
            world.counts.add(Counter::PowerLosses, u64::from(target == Target::All));
            world.each(target, World::crash);
        }
        Fault::Kill(target) => world.each(target, World::kill),
        Fault::Stop(target) => world.each(target, stop),
        Fault::Restart(target) => world.each(target, World::start),
        Fault::Pause(target) => world.each(target, World::pause),
        Fault::Suspend(target) => world.each(target, suspend),
        Fault::Sleep(target) => world.each(target, sleep),
        Fault::Resume(target) => world.each(target, |world, id| {
            if !world.servers[&id].sleeps {
                world.resume(id);
            }
        }),
        Fault::Install { target, build } => {
            world.each(target, |world, id| install(world, id, build))
        }
        _ => {}
    }
}

/// Stops a process gracefully. A leader first transfers leadership, and waits at most one election
/// timeout for that.
fn stop(world: &mut World, id: MemberId) {
    let Some(lanes) = world.servers.lanes(id) else { return };
    world.counts.add(Counter::Stops, 1);
    if lanes.node.raft().role() != RoleName::Leader {
        return world.end_cleanly(id);
    }
    world.counts.add(Counter::StopsOfLeaders, 1);
    let incarnation = world.servers[&id].incarnation;
    let ticket = world.ticket(id, move |world, _| {
        if world.servers[&id].incarnation == incarnation && world.stage == Stage::Faults {
            world.end_cleanly(id);
        }
    });
    world.submit_untimed(id, ticket, ClientRequest::Transfer { to: None }, Caller::default());
    world.cancel_after(world.config.election_timeout, id, ticket);
}

/// Suspends the machine. Its monotonic clock does not advance until it resumes.
fn suspend(world: &mut World, id: MemberId) {
    world.counts.add(Counter::Suspends, 1);
    // A leader whose clocks both stop cannot detect that its read lease has expired.
    let keeps_time = world.counts.add_if(exemptions::FROZEN_CLOCKS, world.config.lease.is_some());
    let now = world.now;
    let server = world.server(id);
    server.paused = true;
    server.clock.suspend(now, keeps_time);
}

/// Suspends the machine until another server leads and a request reaches this one. Only one machine
/// sleeps at a time, because otherwise every new leader could be suspended too.
fn sleep(world: &mut World, id: MemberId) {
    if !world.servers.values().any(|server| server.sleeps) {
        suspend(world, id);
        world.server(id).sleeps = true;
        world.awake_after(world.config.election_timeout * SLEEP_ELECTION_TIMEOUTS, id);
        world.signal(Signal::Asleep(id));
    }
}

/// Kills a server's process and installs another build for its next start.
fn install(world: &mut World, id: MemberId, build: Build) {
    if world.servers[&id].lifecycle != Lifecycle::InUse {
        return;
    }
    match (std::mem::replace(&mut world.server(id).build, build), build) {
        (Build::Old, Build::New) => world.counts.add(Counter::Upgrades, 1),
        (Build::New, Build::Old) => world.counts.add(Counter::Downgrades, 1),
        (Build::Old, Build::Old) | (Build::New, Build::New) => {}
    }
    world.trace_server(id, "install", id.0, || format!("{build}"));
    world.kill(id);
}

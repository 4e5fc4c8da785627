//! Property tests over explicit lists of steps, which proptest generates and shrinks. Raft's
//! invariants and a reference model of the log are checked after every step. Finally the group
//! heals and must make progress.
//!
//! Runs in `random.rs` are long, fault-heavy, and reproduced from a seed. These runs are short, so
//! a failing one can be read as a script.

use std::{collections::BTreeSet, time::Duration};

use kvraft_base::{Index, MemberId, MemberInfo};
use kvraft_raft::{Change, Config, Input, LeaseReads};
use proptest::{
    prelude::*,
    test_runner::{RngAlgorithm, TestRng, TestRunner},
};

use crate::{random::heal, reference::Reference, world::World};

/// One step of a run. Server and message numbers wrap around to the available range.
#[derive(Clone, Debug)]
enum Step {
    /// Time moves to this server's deadline, which fires.
    Timeout(u8),
    /// Time advances without running any server.
    Pause(u16),
    /// The next messages arrive, in order.
    Deliver(u8),
    /// The message at this queue position is delivered ahead of earlier ones.
    Overtake(u8),
    Drop(u8),
    Repeat(u8),
    Propose(u8),
    Read(u8),
    Sync(u8, u8),
    Apply(u8, u8),
    /// The server checkpoints its table, and keeps this many applied entries in its journal.
    Checkpoint(u8, u8),
    Crash(u8),
    Start(u8, u8),
    Cut(u8),
    Heal(u8),
    Close(u8, u8),
    Open(u8, u8),
    /// A membership change request: the receiving server, the target member, and the kind of
    /// change.
    Change(u8, u8, u8),
    /// A leadership transfer request. If both servers are the same, the best successor is chosen.
    Transfer(u8, u8),
    /// A pending snapshot either arrives and starts installing, or is lost.
    Ship(bool),
    Installed(u8),
}

fn step() -> impl Strategy<Value = Step> {
    let id = || 0u8..5;
    prop_oneof![
        6 => id().prop_map(Step::Timeout),
        1 => (0u16..1500).prop_map(Step::Pause),
        20 => (1u8..6).prop_map(Step::Deliver),
        3 => (0u8..20).prop_map(Step::Overtake),
        3 => (0u8..8).prop_map(Step::Drop),
        2 => (0u8..8).prop_map(Step::Repeat),
        8 => id().prop_map(Step::Propose),
        2 => id().prop_map(Step::Read),
        10 => (id(), 1u8..4).prop_map(|(id, count)| Step::Sync(id, count)),
        5 => (id(), 1u8..4).prop_map(|(id, count)| Step::Apply(id, count)),
        5 => (id(), 0u8..3).prop_map(|(id, kept)| Step::Checkpoint(id, kept)),
        1 => id().prop_map(Step::Crash),
        3 => (id(), 0u8..3).prop_map(|(id, extra)| Step::Start(id, extra)),
        2 => id().prop_map(Step::Cut),
        2 => id().prop_map(Step::Heal),
        1 => (id(), id()).prop_map(|(id, peer)| Step::Close(id, peer)),
        1 => (id(), id()).prop_map(|(id, peer)| Step::Open(id, peer)),
        3 => (id(), id(), 0u8..8).prop_map(|(id, target, kind)| Step::Change(id, target, kind)),
        2 => (id(), id()).prop_map(|(id, to)| Step::Transfer(id, to)),
        5 => prop::bool::weighted(0.8).prop_map(Step::Ship),
        5 => id().prop_map(Step::Installed),
    ]
}

#[derive(Clone, Debug)]
struct Setup {
    servers: u64,
    /// Servers that may become members.
    spares: u64,
    /// Whether the read lease is enabled.
    lease: bool,
    /// Whether disks and state machines wait for explicit steps instead of responding immediately.
    slow: bool,
    /// Whether the memory limits allow only a few entries.
    small: bool,
}

fn setup() -> impl Strategy<Value = Setup> {
    let setup = |(servers, spares, lease, slow, small)| {
        let spares = if servers < 5 { spares } else { 0 };
        Setup { servers, spares, lease, slow, small }
    };
    let spares = prop_oneof![Just(0u64), Just(1), Just(2)];
    (1u64..=5, spares, any::<bool>(), any::<bool>(), any::<bool>()).prop_map(setup)
}

/// No interleaving violates an invariant, every group heals, and the runs together cover all
/// expected events.
#[test]
fn no_interleaving_violates_an_invariant() {
    let config = ProptestConfig {
        cases: 1000,
        failure_persistence: None,
        max_shrink_iters: 20_000,
        ..ProptestConfig::default()
    };
    let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let mut runner = TestRunner::new_with_rng(config, rng);
    let seen = std::cell::RefCell::new(BTreeSet::new());
    let steps = (setup(), proptest::collection::vec(step(), 1..400));
    let run = |(setup, steps): (Setup, Vec<Step>)| {
        seen.borrow_mut().extend(run(&setup, &steps));
        Ok(())
    };
    if let Err(error) = runner.run(&steps, run) {
        panic!("{error}");
    }
    let seen = seen.into_inner();
    let wanted = "AppendLost BecameCandidate BecameLeader CommitAdvanced ConflictFound \
        LearnerPromoted LogTruncated MembersChanged MembersCommitted QuorumLost \
        SnapshotInstalled SnapshotNeeded TransferDone TransferFailed applied fetch read";
    let missed: Vec<&str> =
        wanted.split_whitespace().filter(|name| !seen.contains(*name)).collect();
    assert!(missed.is_empty(), "events that no run produced: {}", missed.join(", "));
}

/// Executes the steps and returns the names of the events that occurred.
fn run(setup: &Setup, steps: &[Step]) -> BTreeSet<String> {
    let Setup { small, lease, .. } = *setup;
    let configure = move |config: &mut Config| {
        let settings = LeaseReads { drift_ppm_max: 1000, margin: Duration::ZERO };
        config.lease = lease.then_some(settings);
        if small {
            config.window_bytes_max = 100;
            config.append_size_bytes_max = 80;
            config.inflight_count_max = 2;
            config.inflight_bytes_max = 150;
            config.apply_bytes_max = 60;
        }
    };
    let mut world = World::with_spares(setup.servers, setup.spares, 1, configure);
    let mut reference = Reference::default();
    let mut seen = BTreeSet::new();
    for id in world.ids() {
        world.node(id).manual_disk = setup.slow;
        world.node(id).manual_machine = setup.slow;
        world.start(id, 0).unwrap();
    }
    reference.check(&world);
    for (number, step) in steps.iter().enumerate() {
        execute(&mut world, number as u64, step);
        reference.check(&world);
        let name = |line: &String| line.split_whitespace().nth(1).unwrap_or_default().to_owned();
        seen.extend(world.trace.drain(..).map(|line| name(&line)));
    }
    heal(&mut world);
    reference.check(&world);
    for id in world.ids() {
        let status = world.node(id).status().expect("all servers are running");
        assert_eq!(status.transfer, None, "a transfer is still pending");
    }
    seen
}

fn execute(world: &mut World, number: u64, step: &Step) {
    let count = u8::try_from(world.ids().len()).unwrap();
    let id = |number: u8| MemberId(u64::from(number % count) + 1);
    match *step {
        Step::Timeout(server) => {
            let Some(raft) = &world.node(id(server)).raft else { return };
            let deadline = raft.deadline();
            world.now = world.now.max(deadline);
            world.turn(id(server), Vec::new());
        }
        Step::Pause(span) => world.now = world.now + Duration::from_millis(span.into()),
        Step::Deliver(count) => {
            for _ in 0..count {
                move_message(world, 0, true, false);
            }
        }
        Step::Overtake(at) => move_message(world, at, true, false),
        Step::Drop(at) => move_message(world, at, false, false),
        Step::Repeat(at) => move_message(world, at, true, true),
        Step::Propose(server) => drop(world.propose(id(server), &number.to_le_bytes())),
        Step::Read(server) => drop(world.read(id(server))),
        Step::Sync(server, count) => {
            if world.node(id(server)).installing.is_none() {
                world.sync(id(server), count.into());
            }
        }
        Step::Apply(server, count) => world.apply(id(server), count.into()),
        Step::Checkpoint(server, kept) => settle(world, id(server), kept.into()),
        Step::Crash(server) => world.crash(id(server)),
        Step::Start(server, extra) => {
            if world.node(id(server)).raft.is_none() {
                world.start(id(server), extra.into()).unwrap();
            }
        }
        Step::Cut(server) => world.node(id(server)).cut = true,
        Step::Heal(server) => world.node(id(server)).cut = false,
        Step::Close(server, peer) if id(server) != id(peer) => {
            world.turn(id(server), vec![Input::Disconnected { peer: id(peer) }]);
        }
        Step::Open(server, peer) if id(server) != id(peer) => {
            world.turn(id(server), vec![Input::Connected { peer: id(peer) }]);
        }
        Step::Close(..) | Step::Open(..) => {}
        Step::Change(server, target, kind) => change(world, id(server), id(target), kind),
        Step::Transfer(server, to) => {
            world.transfer(id(server), (server % count != to % count).then(|| id(to)));
        }
        Step::Ship(arrives) => ship(world, arrives),
        Step::Installed(server) => world.finish_snapshot(id(server)),
    }
}

fn move_message(world: &mut World, at: u8, arrives: bool, stays: bool) {
    if world.network.is_empty() {
        return;
    }
    let at = usize::from(at) % world.network.len();
    let message = if stays { world.network[at].clone() } else { world.network.remove(at) };
    if arrives {
        world.deliver(message);
    }
}

/// Requests one or two membership changes at once, which may be invalid.
fn change(world: &mut World, leader: MemberId, id: MemberId, kind: u8) {
    let info = || MemberInfo { name: format!("server {id}"), ..MemberInfo::default() };
    let next = MemberId(id.0 % world.ids().len() as u64 + 1);
    let changes = match kind {
        0 => vec![Change::AddVoter { id, info: info() }],
        1 => vec![Change::AddLearner { id, info: info(), promote: true }],
        2 => vec![Change::AddLearner { id, info: info(), promote: false }],
        3 => vec![Change::Remove { id }],
        4 => vec![Change::Promote { id }],
        5 => vec![Change::Demote { id }],
        6 => vec![Change::AddVoter { id, info: info() }, Change::Remove { id: next }],
        _ => vec![Change::Remove { id }, Change::Demote { id: next }],
    };
    world.change(leader, changes);
}

fn settle(world: &mut World, id: MemberId, kept: u64) {
    let applied = world.node(id).applied.index;
    if world.node(id).installing.is_none() {
        world.settle(id, Some(Index(applied.0.saturating_sub(kept))));
    }
}

fn ship(world: &mut World, arrives: bool) {
    if world.pending_snapshots.is_empty() {
        return;
    }
    let snapshot = world.pending_snapshots.remove(0);
    let idle = world.node(snapshot.to).installing.is_none();
    if !(arrives && idle && world.begin_install(&snapshot)) {
        world.report(&snapshot, None);
    }
}

//! Random runs with loss, duplication, delays and crashes. Raft's invariants are checked at every
//! step. Finally the group heals and must make progress.

use std::{collections::BTreeSet, time::Duration};

use kvraft_base::{Index, MemberId, MemberInfo, Prng};
use kvraft_raft::{Change, Config, Input, LeaseReads};
use proptest::prelude::*;

use crate::world::World;

/// The parameters of a run. Fault rates are percentages of its steps.
#[derive(Clone, Debug)]
pub(crate) struct RunConfig {
    servers: u64,
    /// Servers that may become members.
    spares: u64,
    seed: u64,
    steps: u64,
    loss: u64,
    duplication: u64,
    crashes: u64,
    small_window: bool,
    /// Whether to use the read lease, with clock drift near the allowed maximum.
    lease: bool,
    /// Longest time between two steps.
    pace_ms: u64,
}

fn params() -> impl Strategy<Value = RunConfig> {
    let setup = (1u64..=5, any::<u64>(), 100u64..3000);
    let rates = (0u64..20, 0u64..20, 0u64..5, any::<bool>(), 5u64..80);
    (setup, rates).prop_map(|((servers, seed, steps), rates)| {
        let (loss, duplication, crashes, small_window, pace_ms) = rates;
        let base = RunConfig::with_many_faults(servers, seed, steps, false);
        RunConfig { loss, duplication, crashes, small_window, pace_ms, ..base }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kvraft_fuzzing::seed_count(300)))]

    /// Election safety, log matching, leader completeness, state machine safety, durability of
    /// committed entries and linearizable read indexes hold under all faults, and a healed group
    /// makes progress.
    #[test]
    fn invariants_hold_under_random_faults(params in params()) {
        heal(&mut params.play());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kvraft_fuzzing::seed_count(120)))]

    /// The invariants hold while any number of servers are added, removed, promoted and demoted.
    #[test]
    fn invariants_hold_during_membership_changes(params in params(), spares in 1u64..=4) {
        heal(&mut RunConfig { spares, ..params }.play());
    }

    /// Reads served by the read lease are never stale while clock drift stays within its bound.
    #[test]
    fn invariants_hold_with_read_leases(params in params(), spares in 0u64..=2) {
        heal(&mut RunConfig { spares, lease: true, ..params }.play());
    }
}

impl RunConfig {
    /// A short run with high fault rates.
    pub(crate) fn with_many_faults(servers: u64, seed: u64, steps: u64, lease: bool) -> Self {
        Self {
            servers,
            spares: 0,
            seed,
            steps,
            loss: 10,
            duplication: 5,
            crashes: 3,
            small_window: false,
            lease,
            pace_ms: 40,
        }
    }

    pub(crate) fn play(&self) -> World {
        self.play_with(|world, prng| step(world, self, prng))
    }

    /// Executes the run with a custom `step` function, and returns the resulting world.
    pub(crate) fn play_with(&self, mut step: impl FnMut(&mut World, &mut Prng)) -> World {
        let small = self.small_window;
        let lease = self.lease;
        let configure = move |config: &mut Config| {
            let settings = LeaseReads { drift_ppm_max: 20_000, margin: Duration::ZERO };
            config.lease = lease.then_some(settings);
            if small {
                config.window_bytes_max = 200;
                config.append_size_bytes_max = 100;
                config.inflight_count_max = 3;
                config.inflight_bytes_max = 300;
                config.apply_bytes_max = 100;
            }
        };
        let Self { servers, spares, seed, .. } = *self;
        let mut world = World::with_spares(servers, spares, seed, configure);
        let mut prng = Prng::new(self.seed).fork("weather");
        for id in world.ids() {
            world.node(id).manual_disk = true;
            if lease {
                world.node(id).drift_ppm = *prng.pick(&[-9_900, 0, 9_900]).unwrap();
            }
            world.start(id, 0).unwrap();
        }
        for _ in 0..self.steps {
            step(&mut world, &mut prng);
            world.trace.clear();
        }
        world.check_log_matching();
        world
    }
}

pub(crate) fn step(world: &mut World, params: &RunConfig, prng: &mut Prng) {
    let ids = world.ids();
    world.now = world.now + prng.duration(Duration::ZERO, Duration::from_millis(params.pace_ms));
    for id in &ids {
        let deadline = world.due(*id);
        if deadline.is_some_and(|at| at <= world.now) && prng.chance(3, 4) {
            world.turn(*id, Vec::new());
        }
        if prng.chance(1, 3) {
            world.sync(*id, usize::try_from(prng.between(1, 3)).unwrap());
        }
    }
    for _ in 0..prng.below(2 * params.servers) {
        deliver_any(world, params, prng);
    }
    let id = *prng.pick(&ids).unwrap();
    let leader = world.leader().unwrap_or(id);
    match prng.below(100) {
        0..30 => drop(world.propose(leader, &prng.next_u64().to_le_bytes())),
        30..32 => drop(world.propose(id, &prng.next_u64().to_le_bytes())),
        32..42 => drop(world.read(id)),
        42..52 => settle_any(world, id, prng),
        52..60 => ship_any(world, prng),
        60..62 => toggle_connection(world, id, prng),
        62..64 => {
            let node = world.node(id);
            node.cut = !node.cut && prng.chance(params.crashes, 5);
        }
        64..70 => crash_or_start(world, params, id, prng),
        70..71 => {
            // Simulate a process pause, during which the server does not observe time passing.
            world.now = world.now + prng.duration(Duration::ZERO, Duration::from_millis(1500));
        }
        71..76 if params.spares > 0 => change_members(world, leader, prng),
        76..79 if params.spares > 0 => {
            let to = *prng.pick(&ids).expect("the cluster has servers");
            world.transfer(leader, prng.chance(3, 4).then_some(to));
        }
        // Send a false hint that the leader has failed, as a coordinator might.
        79..82 => world.turn(id, vec![Input::LeaderSuspected]),
        82..84 => world.turn(id, vec![Input::CoordinatorLostLeader]),
        _ => {}
    }
}

/// Requests random membership changes for one to four servers.
fn change_members(world: &mut World, leader: MemberId, prng: &mut Prng) {
    let all = world.ids();
    let count = prng.between(1, 4);
    let ids: BTreeSet<MemberId> = (0..count).map(|_| *prng.pick(&all).unwrap()).collect();
    let Some(status) = world.node(leader).status() else { return };
    let members = status.membership.members;
    let kind = |id: MemberId, prng: &mut Prng| {
        let info = MemberInfo { name: format!("server {id}"), ..MemberInfo::default() };
        if members.contains(id) {
            return match prng.below(4) {
                0 => Change::Remove { id },
                1 if members.is_voter(id) => Change::Demote { id },
                1 | 2 => Change::Promote { id },
                _ => Change::Update { id, info: info.into() },
            };
        }
        match prng.below(3) {
            0 => Change::AddVoter { id, info },
            promote => Change::AddLearner { id, info, promote: promote == 1 },
        }
    };
    let changes = ids.into_iter().map(|id| kind(id, prng)).collect();
    world.change(leader, changes);
}

fn toggle_connection(world: &mut World, id: MemberId, prng: &mut Prng) {
    let peer = *prng.pick(&world.ids()).unwrap();
    if peer != id {
        let up = prng.chance(1, 2);
        let input = if up { Input::Connected { peer } } else { Input::Disconnected { peer } };
        world.turn(id, vec![input]);
    }
}

fn deliver_any(world: &mut World, params: &RunConfig, prng: &mut Prng) {
    if world.network.is_empty() {
        return;
    }
    // Deliver mostly in order, and occasionally out of order.
    let count = world.network.len() as u64;
    let at = if prng.chance(9, 10) { 0 } else { prng.below(count.min(50)) };
    let at = usize::try_from(at).unwrap();
    if prng.chance(params.loss, 100) {
        world.network.remove(at);
    } else if prng.chance(params.duplication, 100) {
        let message = world.network[at].clone();
        world.deliver(message);
    } else {
        let message = world.network.remove(at);
        world.deliver(message);
    }
}

fn settle_any(world: &mut World, id: MemberId, prng: &mut Prng) {
    let applied = world.node(id).applied.index;
    let release = prng.chance(1, 2).then(|| Index(applied.0.saturating_sub(prng.below(4))));
    if world.node(id).installing.is_none() {
        world.settle(id, release);
    }
}

/// Starts a snapshot install, or finishes one in progress. The sender is always notified of the
/// result.
fn ship_any(world: &mut World, prng: &mut Prng) {
    let installing = world.ids().into_iter().find(|id| world.nodes[id].installing.is_some());
    if let Some(id) = installing {
        return world.finish_snapshot(id);
    }
    let Some(snapshot) = world.pending_snapshots.pop() else { return };
    if prng.chance(1, 4) || !world.begin_install_after(&snapshot) {
        world.report(&snapshot, None);
    } else if prng.chance(1, 2) {
        world.finish_snapshot(snapshot.to);
    }
}

fn crash_or_start(world: &mut World, params: &RunConfig, id: MemberId, prng: &mut Prng) {
    if world.node(id).raft.is_none() {
        world.start(id, prng.below(3)).unwrap();
    } else if prng.chance(params.crashes, 10) {
        world.crash(id);
    }
}

/// Brings every server up with a working disk and state machine. Blocked links stay blocked.
pub(crate) fn repair_servers(world: &mut World) {
    for id in world.ids() {
        world.node(id).manual_disk = false;
        world.node(id).manual_machine = false;
        world.node(id).cut = false;
        if world.node(id).installing.is_some() {
            world.finish_snapshot(id);
        }
        if world.node(id).raft.is_none() {
            world.start(id, 0).unwrap();
        }
        world.sync(id, usize::MAX);
        world.apply(id, usize::MAX);
        for peer in world.ids() {
            if peer != id {
                world.turn(id, vec![Input::Connected { peer }]);
            }
        }
    }
}

/// Repairs all servers, and checks that every member catches up within a few seconds.
pub(crate) fn heal(world: &mut World) {
    repair_servers(world);
    for _ in 0..40 {
        world.run_for(500);
        for snapshot in std::mem::take(&mut world.pending_snapshots) {
            world.ship(&snapshot);
        }
    }
    let leader = world.leader().expect("a healed group has a leader");
    let ticket = world.propose(leader, b"healed");
    let read = world.read(leader);
    world.run_for(500);
    let position = world.proposed[&ticket].expect("a healed leader accepts proposals");
    assert!(position.index <= world.history.commit_max, "a healed group commits");
    assert!(world.reads[&read].is_ok(), "a healed group serves reads");
    let members = world.node(leader).status().expect("the leader is running").membership.members;
    assert!(!members.is_joint(), "a healed group leaves a joint configuration");
    for id in world.ids().into_iter().filter(|id| members.contains(*id)) {
        assert!(position.index <= world.node(id).applied.index, "member {id} did not catch up");
    }
    world.check_log_matching();
}

//! Draws election storms: cheap runs in which no leader lasts, while clients use every server.
//!
//! Most rules of Raft matter only if a leader is replaced before the logs have converged, often
//! twice in a row. Other seeds spend their time on storage and the API, and rarely get there.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, Prng};
use kvraft_history::Action;

use crate::{
    network::NetworkConfig,
    plan::{ClientPlan, Directive, Intent, Plan, PlannedOperation, TimedFault},
    run::Scenario,
    time::seconds,
    types::{Choices, ClusterConfig},
};

/// A seed is a storm if `seed % SEED_PERIOD == SEED_PERIOD - 1`. A random choice would leave gaps.
const SEED_PERIOD: u64 = 4;

const SERVER_COUNT_MIN: u64 = 3;
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
const FIRST_PHASE_ELECTION_TIMEOUTS: u32 = 80;

/// The interval between membership changes.
const CHANGE_ELECTION_TIMEOUTS: usize = 8;

/// More elections than fit into the fault phase of most storms.
const ELECTION_COUNT: u64 = 60;

/// Faults that depose the winner of an election. Each lasts until the next winner is deposed.
/// Repetition makes a fault more likely.
const LEADER_FAULTS: [&str; 6] = [
    "isolate it",
    "isolate it",
    "isolate it",
    "partition mute it",
    "partition deaf it",
    "crash it",
];

const REPAIRS: [&str; 2] = ["heal", "restart all"];

/// Membership changes that replace a voter, in one request or in two.
const REPLACEMENTS: [&[&str]; 3] = [
    &["change add-voter,remove:nth-0"],
    &["change add-voter,remove:leader"],
    &["change add-voter", "change remove:nth-0"],
];

/// Returns the storm of a seed, if it has one. There are no storms if the user has chosen the
/// faults, the clients or the length of a run.
pub(super) fn draw(seed: u64, choices: Choices) -> Option<Scenario> {
    let servers = choices.servers.unwrap_or(SERVER_COUNT_MIN);
    if seed % SEED_PERIOD != SEED_PERIOD - 1
        || !choices.leaves_run_to_seed()
        || servers < SERVER_COUNT_MIN
    {
        return None;
    }
    let prng = &mut Prng::new(seed).fork("storm");
    let config = ClusterConfig {
        servers,
        network: NetworkConfig {
            delay_min: Duration::from_millis(prng.one_of(&[5, 10])),
            delay_extra_mean: Duration::from_millis(prng.one_of(&[2, 10])),
            duplicate_ppm: 50_000,
            fifo: false,
            ..NetworkConfig::CALM
        },
        free_disks: false,
        election_timeout: ELECTION_TIMEOUT,
        heartbeat_interval: ELECTION_TIMEOUT / 5,
        checkpoint_interval: ELECTION_TIMEOUT * 5,
        faults_until: ELECTION_TIMEOUT * FIRST_PHASE_ELECTION_TIMEOUTS,
        // Small Appends let a fault interrupt a follower that is catching up.
        append_bytes: Some(200),
        trace_line_count: choices.trace_line_count,
        ..ClusterConfig::plain()
    };
    let clients = (1..=servers * 2).map(|id| draw_client(id, servers, choices.ops_max, prng));
    let clients = clients.collect();
    let mut lines = vec![Directive::drawn("late-frames 1")];
    lines.extend(
        (1..=ELECTION_COUNT).map(|number| Directive::drawn(&draw_deposition(number, prng))),
    );
    let plan = Plan::new(clients, draw_timed_faults(prng)).with_directives(lines);
    Some(Scenario { seed, check: None, rule: None, config, plan })
}

/// Draws a client that stays with one server, so that a deposed leader still receives requests.
fn draw_client(id: u64, servers: u64, operation_count: u64, prng: &mut Prng) -> ClientPlan {
    let key = Bytes::from_static(b"x");
    let draw_operation = |number| {
        let intent = if prng.chance(1, 3) {
            Intent::get(key.clone())
        } else {
            Intent::One(Action::Put { key: key.clone(), value: format!("c{id}v{number}").into() })
        };
        PlannedOperation::new(Duration::from_millis(prng.between(1, 500)), intent)
    };
    ClientPlan {
        home: MemberId(1 + (id - 1) % servers),
        is_pinned: true,
        session: (id > servers).then_some(Duration::from_secs(3_600)),
        attempt_timeout: ELECTION_TIMEOUT,
        operation_timeout: ELECTION_TIMEOUT * 2,
        operations: (1..=operation_count).map(draw_operation).collect(),
        ..ClientPlan::plain(id)
    }
}

/// Deposes a leader before it replicates anything, during its first Appends, or after some commits.
fn draw_deposition(election: u64, prng: &mut Prng) -> String {
    let millis_max = prng.one_of(&[20, 200, 1_000, 1_000]);
    let delay = seconds(Duration::from_millis(prng.below(millis_max)));
    let repairs = REPAIRS.join(" then 0s ");
    format!("on election {election} {delay} {repairs} then 0s {}", prng.one_of(&LEADER_FAULTS))
}

/// Replaces voters in the second half of the storm. Each request comes with repairs, because the
/// previous change may have left the cluster without a quorum.
fn draw_timed_faults(prng: &mut Prng) -> Vec<TimedFault> {
    let mut faults = Vec::new();
    for count in (FIRST_PHASE_ELECTION_TIMEOUTS / 2..FIRST_PHASE_ELECTION_TIMEOUTS)
        .step_by(CHANGE_ELECTION_TIMEOUTS)
    {
        let at = Instant::ZERO + ELECTION_TIMEOUT * count;
        for text in REPAIRS.iter().chain(prng.one_of(&REPLACEMENTS)) {
            faults.push(TimedFault { at, fault: text.parse().expect("the fault is valid") });
        }
    }
    faults
}

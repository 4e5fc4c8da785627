//! Draws a run of plain Raft, for readers who learn the algorithm.
//!
//! Each server has one client, which puts and gets, and never moves to another server. Servers
//! crash and are disconnected at random. The run is an ordinary plan, so all checks apply to it.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, Prng};
use kvraft_history::Action;

use crate::{
    network::NetworkConfig,
    plan::{ClientPlan, FaultKind, Intent, Plan, PlannedOperation, RunConfig},
    run::Scenario,
    types::{Choices, ClusterConfig},
};

const FIRST_PHASE: Duration = Duration::from_secs(10);
const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// The longest crash or disconnection. It is shorter than a client's timeout, so a client usually
/// sees its server return.
const OUTAGE_TIME_MAX: Duration = Duration::from_millis(1_500);

/// The gap between two faults of one kind is at most twelve times this, so the default fault phase
/// has both kinds.
const FAULT_INTERVAL: Duration = Duration::from_millis(800);

const PAUSE_MS_MAX: u64 = 400;
const KEY_COUNT: u64 = 5;

pub(super) fn draw(seed: u64, choices: Choices) -> Scenario {
    let root = Prng::new(seed).fork("plain");
    let servers = choices.servers.unwrap_or_else(|| root.fork("servers").one_of(&[3, 5, 7]));
    let config = ClusterConfig {
        servers,
        faults_until: choices.first_phase.unwrap_or(FIRST_PHASE),
        election_timeout: ELECTION_TIMEOUT,
        heartbeat_interval: ELECTION_TIMEOUT / 5,
        // Messages and syncs take time, so that faults can interrupt them.
        network: NetworkConfig {
            delay_min: Duration::from_millis(4),
            delay_extra_mean: Duration::from_millis(2),
            ..NetworkConfig::CALM
        },
        free_disks: false,
        searched: true,
        probes_servers: false,
        trace_line_count: choices.trace_line_count,
        ..ClusterConfig::plain()
    };
    let faults = RunConfig {
        faults_from: Instant::ZERO + ELECTION_TIMEOUT / 2,
        faults_until: Instant::ZERO + config.faults_until,
        fault_interval_mean: FAULT_INTERVAL,
        repair_after_max: OUTAGE_TIME_MAX,
        kinds: [FaultKind::Crash, FaultKind::Disconnect].into_iter().collect(),
        // The simulator itself repairs all servers at the end of the fault phase.
        leave_broken: true,
        ..RunConfig::calm(servers)
    };
    let client =
        |id| draw_client(id, servers, choices.ops_max, &mut root.fork(&format!("client {id}")));
    let clients = (1..=choices.clients.unwrap_or(servers)).map(client).collect();
    let plan = Plan::new(clients, Plan::draw_faults(&faults, &root.fork("faults")));
    Scenario { seed, check: None, rule: None, config, plan }
}

fn draw_client(id: u64, servers: u64, ops_max: u64, prng: &mut Prng) -> ClientPlan {
    let count = prng.between(ops_max.div_ceil(2), ops_max);
    let draw_operation = |number| {
        let key = Bytes::from(format!("k{}", prng.below(KEY_COUNT)));
        let intent = if prng.chance(1, 2) {
            Intent::get(key)
        } else {
            Intent::One(Action::Put { key, value: format!("c{id}v{number}").into() })
        };
        let after = Duration::from_millis(prng.between(1, PAUSE_MS_MAX));
        // The last operation waits for the repairs, and so shows that the client has returned.
        PlannedOperation { after, is_reserve: number == count, intent }
    };
    ClientPlan {
        home: MemberId(1 + (id - 1) % servers),
        is_pinned: true,
        operations: (1..=count).map(draw_operation).collect(),
        ..ClientPlan::plain(id)
    }
}

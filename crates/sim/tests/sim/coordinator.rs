//! The coordinator's failover, with the default timers of real servers.

use std::time::Duration;

use kvraft_sim::{Scenario, record_scenario};
use kvraft_trace::run::{Change, Role};

const SETTINGS: &str = "
    set coordinator yes
    set heartbeat 0.100s
    set election-timeout 1.000s
    set first-phase 4.000s";

/// The events between a fault and the next election.
#[derive(Debug)]
struct Failover {
    duration: Duration,
    /// The servers that received a hint.
    hinted: Vec<String>,
    leader: String,
}

/// Runs a plan that applies `fault` to the leader at `at_ms`.
fn fail_leader(seed: u64, lines: &str, at_ms: u64, fault: &str) -> Failover {
    let at = Duration::from_millis(at_ms);
    next_election(seed, &format!("{lines}\nat {:.3}s {fault} leader", at.as_secs_f64()), at)
}

/// Runs a plan, and describes the first election after `at`.
fn next_election(seed: u64, lines: &str, at: Duration) -> Failover {
    let plan = format!("seed {seed}{SETTINGS}\n{lines}");
    let (report, run) = record_scenario(plan.parse::<Scenario>().expect("the plan is valid"));
    assert_eq!(report.violation, None, "{plan}");
    let run = run.expect("the run is recorded");
    let mut hinted = Vec::new();
    for event in run.events.iter().filter(|event| Duration::from_nanos(event.at) >= at) {
        if event.kind == "CoordinatorHint" {
            hinted.push(format!("{:?}", event.fields));
        }
        if event.changes.contains(&Change::Role(Role::Leader)) {
            let leader = run.nodes[usize::from(event.node.0)].name.replace("server", "server ");
            return Failover { duration: Duration::from_nanos(event.at) - at, hinted, leader };
        }
    }
    panic!("no leader was elected:\n{plan}");
}

fn assert_first_hint_elects(failover: &Failover, time_max_ms: u64) {
    let Failover { duration, hinted, leader } = failover;
    assert!(matches!(&hinted[..], [only] if only.contains(leader)), "{failover:?}");
    assert!(*duration <= Duration::from_millis(time_max_ms), "{failover:?}");
}

/// The leader freezes within an election timeout after its peers have connected, at several points
/// of its heartbeat interval.
#[test]
fn frozen_leader_of_a_new_cluster_is_replaced_within_348_ms() {
    for step in 0..5 {
        let servers = if step % 2 == 0 { "set servers 3" } else { "set servers 5" };
        assert_first_hint_elects(&fail_leader(step, servers, 301 + 23 * step, "pause"), 348);
    }
}

/// This simulated coordinator notices a closed connection only at the next report.
#[test]
fn servers_that_defer_elect_the_choice_after_a_kill() {
    for step in 0..3 {
        let lines = "set servers 5\npolicy coord-chooses-leader";
        assert_first_hint_elects(&fail_leader(step, lines, 1001 + 37 * step, "kill"), 200);
    }
}

#[test]
fn servers_that_defer_elect_server_1_first() {
    for seed in 0..3 {
        let lines = "set servers 5\npolicy coord-chooses-leader";
        let election = next_election(seed, lines, Duration::ZERO);
        assert_eq!(election.leader, "server 1", "{election:?}");
        assert!(election.duration < Duration::from_secs(1), "{election:?}");
    }
}

#[test]
fn servers_that_defer_elect_the_choice_after_a_disconnection() {
    for step in 0..3 {
        let lines = "set servers 5\npolicy coord-chooses-leader";
        assert_first_hint_elects(&fail_leader(step, lines, 1001 + 37 * step, "disconnect"), 450);
    }
}

#[test]
fn replicated_reads_are_entries_and_survive_a_failover() {
    let plan = include_str!("../../../../testdata/scenarios/leader-failure.plan");
    let entry_count = |policy: &str| {
        let (report, _) = record_scenario(format!("{plan}{policy}").parse::<Scenario>().unwrap());
        assert_eq!(report.violation, None);
        report.entry_count
    };
    assert!(entry_count("policy replicate-reads") >= entry_count("") + 20);
}

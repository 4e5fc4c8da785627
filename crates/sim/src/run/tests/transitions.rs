//! Tests the lines of a plan that aim at transitions, and those that enable further checks.

use crate::{
    checks::exemptions,
    run::{Report, Scenario, run_scenario},
    types::Counter,
};

fn run(lines: &str) -> Report {
    run_scenario(
        format!("set first-phase 5s\n{lines}").parse().expect("the plan is valid"),
        &|| true,
    )
}

const TRANSFERS: &str = "on election 1 0.5s transfer other on election 1 0.5s transfer other";

#[test]
fn chained_trigger_counts_events_from_the_previous_trigger() {
    let report = run(TRANSFERS);
    report.assert_clean();
    assert_eq!((report.leader_count, report.counts[Counter::ChainContinued]), (3, 1));
}

#[test]
fn frames_are_late_by_the_given_number_of_terms() {
    for (terms, is_delivered) in [(2, true), (9, false)] {
        let report = run(&format!("{TRANSFERS}\nlate-frames {terms}"));
        report.assert_clean();
        assert_eq!(report.counts[Counter::LateFrameDelivered] > 0, is_delivered);
    }
}

#[test]
fn malformed_chain_is_rejected() {
    for rest in ["on", "on vote", "on vote 0 0s heal", "on vote 1 0s crash another"] {
        assert!(format!("on start 1 0s heal {rest}").parse::<Scenario>().is_err(), "{rest}");
    }
}

#[test]
fn flight_recordings_do_not_affect_the_run() {
    let mut replayed_count = 0;
    for seed in 0..4 {
        let plan =
            format!("seed {seed}\n{TRANSFERS}\nat 3s change add-learner\nat 4s change add-voter");
        let report = run(&format!("{plan}\nrecord-flights 9"));
        report.assert_clean();
        replayed_count += report.counts[Counter::FlightRecordingReplayed];
        assert_eq!(report.trace_hash, run(&plan).trace_hash);
    }
    assert!(replayed_count > 0);
}

#[test]
fn healthy_cluster_is_fast_and_comes_to_rest() {
    let report = run("expect-low-latency\nexpect-rest");
    report.assert_clean();
    assert_eq!(report.counts[Counter::ClusterRested], 1);
}

#[test]
fn operator_recovers_from_damage() {
    let alike = "seed 6\nset servers 2\nset first-phase 1s\ndamage-trials 12";
    let learner = "set servers 1\nset first-phase 2s\nat 1s change add-learner\ndamage-trials 12";
    for (lines, counter) in [(alike, Counter::AllMembersDamaged), (learner, Counter::FilesPutBack)]
    {
        let report = run(lines);
        report.assert_clean();
        assert!(report.counts[counter] > 0, "{counter} never occurred");
    }
}

#[test]
fn full_disk_is_enlarged_only_if_the_quorum_needs_it() {
    let full = "set first-phase 6s\nset disk-reserve 4194304\nalways small-disk 8000000 3
                flood 0 600 100 16000\nat 0.8s transfer 1";
    for (change, expected) in [
        ("", 0),
        ("at 5s replace 2", 1),
        ("at 5s change remove:2", 1),
        ("policy check-members\nat 5s change remove:2", 0),
    ] {
        let report = run(&format!("{full}\n{change}"));
        report.assert_clean();
        assert_eq!(report.counts.get(exemptions::ENLARGED_DISK), expected, "{change}");
    }
}

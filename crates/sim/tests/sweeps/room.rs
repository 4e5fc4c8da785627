//! Tests of full and nearly full disks and tables: writes that add data are rejected, other
//! requests succeed, and no server exits.

use kvraft_sim::{
    Choices, Counter, FaultChoice, FaultKind, FaultKinds, Profile, Scenario, run_scenario,
};

/// Runs plans in which a disk or table fills up. Some writes are rejected, but no server
/// exits and every operation completes. Each plan's header comment has the details.
#[test]
fn only_puts_wait_for_space() {
    let plans = [
        include_str!("../../testdata/disk-nearly-full.plan"),
        include_str!("../../testdata/disk-full-restart.plan"),
        include_str!("../../testdata/table-full.plan"),
    ];
    for text in plans {
        let scenario: Scenario = text.parse().expect("the plan can be read");
        let report = run_scenario(scenario, &|| true);
        report.assert_clean();
        let seen = &report.counts;
        assert_eq!(seen[Counter::DiskFailures], 0, "a server exited");
        assert!(seen[Counter::RejectedForSpace] > 0, "no write was rejected");
        assert_eq!(seen[Counter::Answered], report.operation_count, "all operations complete");
    }
}

#[test]
fn reserve_file_covers_the_unsynced_entries_of_a_leader() {
    let scenario = include_str!("../../testdata/disk-full-under-load.plan").parse().unwrap();
    let report = run_scenario(scenario, &|| true);
    report.assert_clean();
    assert_eq!(report.counts[Counter::DiskFailures], 0, "a server exited");
}

/// Runs seeds whose only fault is a nearly full disk.
#[test]
fn nearly_full_disk_stops_no_server() {
    let on = FaultKinds::NONE.with(FaultKind::NearlyFull);
    let faults = FaultChoice { profile: Profile::Quiet, on, ..FaultChoice::default() };
    let choices = |_| Choices { faults, ..Choices::default() };
    let seen = crate::run_clean(40, choices, &[Counter::RejectedForSpace]);
    assert_eq!(seen[Counter::DiskFailures], 0, "a server exited");
}

//! Tests of full and nearly full disks and tables: growth is rejected, everything else continues,
//! and no server exits.

use kvraft_sim::{
    Choices, FaultChoice, FaultKind, FaultKinds, Profile, Report, Scenario, Sometimes, run,
    run_scenario,
};

/// Asserts that all invariants hold and that no server exited because of its disk.
fn judge(report: &Report) -> Sometimes {
    report.assert_clean();
    let seen = report.sometimes;
    assert_eq!(seen.disk_failures, 0, "servers that ended");
    seen
}

/// The plans' headers describe what is rejected on a nearly full disk, and what still works on a
/// full one.
#[test]
fn puts_wait_for_room_and_all_else_goes_on() {
    let plans = [
        include_str!("../../testdata/disk-nearly-full.plan"),
        include_str!("../../testdata/disk-full-restart.plan"),
        include_str!("../../testdata/table-full.plan"),
    ];
    for text in plans {
        let scenario: Scenario = text.parse().expect("the plan can be read");
        let report = run_scenario(scenario, &|| true);
        let seen = judge(&report);
        assert!(0 < seen.no_room, "nothing was refused");
        assert_eq!(seen.answered, report.operation_count, "answered in the end");
    }
}

/// Holds for any seed that has no other faults.
#[test]
fn a_disk_that_is_nearly_full_ends_no_server() {
    let on = FaultKinds::NONE.with(FaultKind::NearlyFull);
    let faults = FaultChoice { profile: Profile::Quiet, on, ..FaultChoice::default() };
    let mut refused = 0;
    for seed in 0..40 {
        let report = run(seed, Choices { faults, trace_line_count: 40, ..Choices::default() });
        refused += judge(&report).no_room;
    }
    assert!(0 < refused, "nothing was refused");
}

//! Plans with lost volumes and `auto-rejoin`, and with leader priorities.

use kvraft_sim::{Counter, Report, run_scenario};

fn run_clean(lines: &str) -> Report {
    let plan = format!("set first-phase 15s\nclient 1 home 1\nclient 1 after 1s put k v\n{lines}");
    let report = run_scenario(plan.parse().expect("the plan is valid"), &|| true);
    report.assert_clean();
    report
}

#[test]
fn each_server_is_wiped_in_turn() {
    let report = run_clean("set auto-rejoin yes\nat 3s wipe 1\nat 7s wipe 2\nat 11s wipe 3");
    assert_eq!(report.counts[Counter::Rejoins], 3);
    assert!(report.members.voters().iter().all(|id| id.0 > 3), "{}", report.members);
}

#[test]
fn volume_that_comes_back_replaces_its_successor() {
    let report = run_clean("set auto-rejoin yes\nat 3s unmount 1\nat 8s remount 1");
    let seen = &report.counts;
    assert_eq!(
        (seen[Counter::VolumesOutdated], seen[Counter::Rejoins], seen[Counter::OldDataDeleted]),
        (1, 2, 0)
    );
}

#[test]
fn old_data_is_deleted_once_the_disk_is_nearly_full() {
    let faults = "at 3s unmount 1\nat 6s remount 1\nat 11s full all 100000000";
    let report = run_clean(&format!("set auto-rejoin yes\n{faults}"));
    assert_eq!(report.counts[Counter::OldDataDeleted], 1);
}

/// No member that the volume has met is left, so only a founding id can prove its origin. The
/// volume has that id only after a checkpoint.
#[test]
fn volume_that_outlasts_all_members_is_refused_only_without_a_founding_id() {
    for (interval, unproven) in [("60s", 1), ("0.1s", 0)] {
        let faults = "at 2s unmount 1\nat 5s wipe 2\nat 8s wipe 3\nat 11s remount 1";
        let settings = format!("set auto-rejoin yes\nset checkpoint-interval {interval}");
        let report = run_clean(&format!("{settings}\n{faults}"));
        assert_eq!(
            (report.counts[Counter::VolumesUnproven], report.counts[Counter::Rejoins]),
            (unproven, 4)
        );
    }
}

#[test]
fn empty_majority_waits_for_its_volumes() {
    let report = run_clean("set auto-rejoin yes\nat 3s crash 3\nat 4s unmount 1\nat 4s unmount 2");
    assert_eq!((report.counts[Counter::EmptyFounders], report.counts[Counter::Rejoins]), (2, 0));
}

#[test]
fn preferred_voter_regains_leadership_after_a_partition() {
    let report = run_clean("set priorities 0,1,2\nat 5s isolate 3\nat 8s heal");
    assert!(report.counts[Counter::PriorityTransfers] > 0);
}

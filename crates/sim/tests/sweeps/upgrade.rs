//! Tests of clusters with two builds. The cluster version is raised when all members support it,
//! and never before. After that, the old build is rejected without data loss.

use kvraft_fuzzing::seed_count;
use kvraft_sim::{
    Choices, Counter, FaultChoice, FaultKind, FaultKinds, Profile, Report, Scenario, run_scenario,
};

const CLIENTS: &str = "\
client 1 home 1 session 2.000s
client 1 after 0.500s put k0 c1v1
client 1 after 1.000s put k0 c1v2
client 1 after 2.000s put k1 c1v3
client 1 after 2.000s get k0..k9
client 2 home 3
client 2 after 0.900s put k2 c2v1
client 2 after 1.900s put k2 c2v2
client 2 after 1.900s get k0..k9
";

/// Runs a plan and asserts that no invariant is violated.
fn clean(settings: &str, faults: &str) -> Report {
    let text = format!("seed 7\n{settings}{CLIENTS}{faults}");
    let mut scenario: Scenario = text.parse().expect("the plan can be read");
    scenario.config.trace_line_count = 60;
    let report = run_scenario(scenario, &|| true);
    report.assert_clean();
    assert!(report.counts[Counter::Answered] > 0, "clients are served");
    report
}

/// A rolling upgrade, during which both builds serve together. The first server is downgraded and
/// upgraded again, which is allowed until the version is raised.
#[test]
fn cluster_is_raised_when_the_last_server_has_the_new_build() {
    let faults = "\
at 1.000s install 1 new
at 1.200s restart 1
at 2.000s install 2 new
at 2.200s restart 2
at 2.500s install 1 old
at 2.700s restart 1
at 3.200s install 1 new
at 3.400s restart 1
at 5.000s install 3 new
at 5.200s restart 3
";
    let seen = clean("set old-servers 3\n", faults).counts;
    assert_eq!(
        (seen[Counter::Upgrades], seen[Counter::Downgrades], seen[Counter::BuildsRefused]),
        (4, 1, 0)
    );
    // The version is raised twice: first to the old build's version, then to the new build's.
    assert_eq!((seen[Counter::VersionsRaised], seen[Counter::RaisedByUpgrade]), (2, 2));
}

/// While any member, even a learner, runs the old build, the cluster stays at the old build's
/// version and downgrades are allowed.
#[test]
fn one_old_member_holds_the_version() {
    let faults = "\
at 0.500s change add-learner
at 2.000s install 1 old
at 2.200s restart 1
at 4.000s install 2 old
at 4.200s restart 2
";
    let seen = clean("set old-newcomers yes\nset old-servers 1\n", faults).counts;
    assert_eq!(
        (seen[Counter::Downgrades], seen[Counter::BuildsRefused], seen[Counter::VersionsRaised]),
        (1, 0, 1)
    );
}

/// After the version is raised, the old build is rejected both on restart and as a new server. The
/// new build continues with the existing data.
#[test]
fn old_build_is_turned_away_from_a_raised_cluster() {
    let faults = "\
at 3.000s install 2 old
at 3.200s restart 2
at 4.000s change add-voter
";
    let report = clean("set old-newcomers yes\n", faults);
    let seen = &report.counts;
    assert_eq!((seen[Counter::VersionsRaised], seen[Counter::Downgrades]), (1, 1));
    assert!(
        seen[Counter::BuildsRefused] >= 2,
        "the downgraded server and the new server are both rejected: {seen:?}"
    );
    assert_eq!(
        report.members.voters().len(),
        4,
        "the new server becomes a voter once it has the new build"
    );
}

/// The old build is also rejected when a new server catches up from a snapshot.
#[test]
fn snapshot_of_a_raised_cluster_is_refused_before_it_replaces_anything() {
    let settings = "\
set old-newcomers yes
set retain-entries 0
set checkpoint-interval 0.020s
set checkpoint-bytes 256
set segment-bytes 4096
";
    let seen = clean(settings, "at 4.500s change add-voter\n").counts;
    assert_eq!((seen[Counter::VersionsRaised], seen[Counter::BuildsRefused]), (1, 1));
    assert!(seen[Counter::SnapshotNeeded] > 0 && seen[Counter::SnapshotInstalled] > 0, "{seen:?}");
}

/// Combined with all other faults, every upgrade event occurs and all invariants hold.
#[test]
fn everything_about_builds_happens() {
    let on: FaultKinds = [FaultKind::Upgrade].into_iter().collect();
    let choices = |seed| {
        let profile = if seed % 2 == 0 { Profile::Membership } else { Profile::Everything };
        let faults = FaultChoice { profile, on, ..FaultChoice::default() };
        Choices { faults, ..Choices::default() }
    };
    crate::run_clean(
        60,
        choices,
        &[
            Counter::VersionsRaised,
            Counter::RaisedByUpgrade,
            Counter::Upgrades,
            Counter::Downgrades,
            Counter::BuildsRefused,
        ],
    );
}

/// Each server holds in turn, so both a leader's and a follower's hold are tested.
#[test]
fn any_hold_lets_all_servers_return_to_the_old_build() {
    let faults = "\
at 1.000s install all new
at 1.200s restart all
at 5.000s install all old
at 5.200s restart all
at 7.000s install all new
at 7.200s restart all
";
    for hold in ["hold all", "hold 1", "hold 2", "hold 3", ""] {
        let seen = clean(&format!("set old-servers 3\n{hold}\n"), faults).counts;
        assert_eq!(seen[Counter::BuildsRefused] > 0, hold.is_empty(), "{hold}");
        assert_eq!((seen[Counter::Downgrades], seen[Counter::VersionsRaised]), (3, 2), "{hold}");
    }
}

#[test]
fn hold_of_a_new_member_does_not_keep_it_from_a_raised_cluster() {
    let report = clean("hold 4\n", "at 3.000s change add-voter\n");
    assert_eq!((report.counts[Counter::BuildsRefused], report.members.voters().len()), (0, 4));
}

/// The checks fail if the version rises during a hold, or does not rise after it.
#[test]
fn holds_last_through_faults_and_membership_changes() {
    let on: FaultKinds = [FaultKind::Upgrade].into_iter().collect();
    for seed in 0..seed_count(48) {
        let profile = if seed % 2 == 0 { Profile::Membership } else { Profile::Everything };
        let faults = FaultChoice { profile, on, ..FaultChoice::default() };
        let drawn = Scenario::draw(seed, Choices { faults, ..Choices::default() });
        let text = format!("{drawn}\nhold {}\n", if seed % 3 == 0 { "1" } else { "all" });
        run_scenario(text.parse().expect("the plan can be read"), &|| true).assert_clean();
    }
}

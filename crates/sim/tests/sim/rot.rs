//! Seeds with silent disk corruption: the table and the journal are repaired without data loss.

use kvraft_sim::{Choices, FaultChoice, Profile};

/// A table with a flipped bit is discarded and rebuilt from the journal or a snapshot. A journal is
/// repaired from peers. All servers converge.
#[test]
fn corrupted_disks_are_repaired() {
    let faults = FaultChoice::default().switch("rot,crash").expect("kinds of fault");
    let choices = |seed| Choices { servers: Some(2 + seed % 4), faults, ..Choices::default() };
    let seen = crate::run_clean(120, choices);
    let rows = seen.rows();
    let happened = [
        seen.table_rotted,
        seen.journal_rotted,
        seen.table_set_aside,
        seen.hollow_start,
        seen.muted_start,
    ];
    assert!(happened.iter().all(|count| *count > 0), "{rows:?}");
}

/// Records that are damaged on all servers at once are fetched from their one intact copy, and a
/// divergence raises the alarm.
#[test]
fn cold_damage_on_all_servers_is_repaired() {
    let quiet = FaultChoice { profile: Profile::Quiet, ..FaultChoice::default() };
    let faults = quiet.switch("cold-rot,crash,partition").expect("kinds of fault");
    let choices = |seed| Choices { servers: Some(2 + seed % 2), faults, ..Choices::default() };
    let seen = crate::run_clean(16, choices);
    let happened = [seen.cold_rots_everywhere, seen.records_fetched, seen.divergences_detected];
    assert!(happened.iter().all(|count| *count > 0), "{:?}", seen.rows());
}

//! Seeds with silent disk corruption: the table and the journal are repaired without data loss.

use kvraft_sim::{Choices, FaultChoice, Profile};

/// A table with a flipped bit is discarded and rebuilt from the journal or a snapshot. A journal is
/// repaired from peers. All servers converge.
#[test]
fn corrupted_disks_are_repaired() {
    let faults = FaultChoice::default().switch("rot,crash").expect("kinds of fault");
    let choices = |seed| Choices { servers: Some(2 + seed % 4), faults, ..Choices::default() };
    crate::run_clean(120, choices, |seen| {
        [
            ("table corrupted", seen.table_rotted),
            ("journal corrupted", seen.journal_rotted),
            ("table set aside", seen.table_set_aside),
            ("start without state", seen.hollow_start),
            ("start with an incomplete log", seen.muted_start),
        ]
    });
}

/// Records that are damaged on all servers at once are fetched from their one intact copy, and a
/// divergence raises the alarm.
#[test]
fn cold_damage_on_all_servers_is_repaired() {
    let quiet = FaultChoice { profile: Profile::Quiet, ..FaultChoice::default() };
    let faults = quiet.switch("cold-rot,crash,partition").expect("kinds of fault");
    let choices = |seed| Choices { servers: Some(2 + seed % 2), faults, ..Choices::default() };
    crate::run_clean(16, choices, |seen| {
        [
            ("damage on all servers", seen.cold_rots_everywhere),
            ("record fetched", seen.records_fetched),
            ("divergence detected", seen.divergences_detected),
        ]
    });
}

/// Half of the bad sectors never become readable again, and all servers still converge.
#[test]
fn unreadable_sectors_are_repaired() {
    let quiet = FaultChoice { profile: Profile::Quiet, ..FaultChoice::default() };
    let faults = quiet.switch("read-error,crash").expect("kinds of fault");
    let choices = |_| Choices { servers: Some(3), faults, ..Choices::default() };
    crate::run_clean(48, choices, |seen| {
        [("bad sector", seen.bad_sectors), ("table set aside", seen.table_set_aside)]
    });
}

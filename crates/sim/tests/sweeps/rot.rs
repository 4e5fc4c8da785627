//! Seeds with silent disk corruption: the table and the journal are repaired without data loss.

use kvraft_sim::{Choices, Counter, FaultChoice, Profile};

/// A table with a flipped bit is discarded and rebuilt from the journal or a snapshot. A journal is
/// repaired from peers. All servers converge.
#[test]
fn corrupted_disks_are_repaired() {
    let faults = FaultChoice::default().switch("rot,crash").expect("kinds of fault");
    let choices = |seed| Choices { servers: Some(2 + seed % 4), faults, ..Choices::default() };
    crate::run_clean(
        120,
        choices,
        &[
            Counter::TableCorrupted,
            Counter::JournalCorrupted,
            Counter::TableSetAside,
            Counter::StartWithoutState,
            Counter::StartWithIncompleteLog,
        ],
    );
}

/// Records that are damaged on all servers at once are fetched from their one intact copy, and a
/// divergence raises the alarm.
#[test]
fn cold_damage_on_all_servers_is_repaired() {
    let quiet = FaultChoice { profile: Profile::Quiet, ..FaultChoice::default() };
    let faults = quiet.switch("cold-rot,crash,partition").expect("kinds of fault");
    let choices = |seed| Choices { servers: Some(2 + seed % 2), faults, ..Choices::default() };
    crate::run_clean(
        16,
        choices,
        &[
            Counter::RecordsCorruptedEverywhere,
            Counter::RecordsFetched,
            Counter::DivergencesDetected,
        ],
    );
}

/// Half of the bad sectors never become readable again, and all servers still converge.
#[test]
fn unreadable_sectors_are_repaired() {
    let quiet = FaultChoice { profile: Profile::Quiet, ..FaultChoice::default() };
    let faults = quiet.switch("read-error,crash").expect("kinds of fault");
    let choices = |_| Choices { servers: Some(3), faults, ..Choices::default() };
    crate::run_clean(48, choices, &[Counter::BadSectors, Counter::TableSetAside]);
}

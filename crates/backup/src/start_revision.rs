//! Raises the revision of a stopped cluster of one, and marks all its history as compacted.
//!
//! After a recovery, new writes would reuse the revisions of the lost ones, and a watcher would skip
//! them. If the new revision exceeds all that clients have seen, the watcher gets "compacted".
//!
//! No log entry describes this change, so no member may rebuild the state from the log:
//! 1. A checkpoint writes all entries to the table.
//! 2. The journal is emptied, so that a new member receives a snapshot.
//! 3. A commit raises the revision.
//!
//! Invariant: after a crash, the directory has all its keys, and the steps can be repeated.

use kvraft_base::{Disk, HardState, Revision};
use kvraft_kv::{Kv, StateHeader, Versions};
use kvraft_store::{OpenError, Opened, Options};

use crate::{
    BackupError,
    force_new_cluster::{discard_damaged_table, open, survey_opened, writable},
};

/// Checks that [`raise_revision`] can follow a recovery, without changing the data.
///
/// # Errors
/// [`BackupError`] if the state is unreadable, or has reached `start`.
pub fn check_start_revision(
    disk: &dyn Disk,
    options: &Options,
    start: Revision,
) -> Result<(), BackupError> {
    final_state(&open(disk, options)?, start).map(drop)
}

/// Makes `start` the store's revision and compaction revision.
///
/// # Errors
/// [`BackupError`].
///
/// # Panics
/// Unless the directory belongs to a cluster's only member, and its log is whole.
pub fn raise_revision(
    disk: &dyn Disk,
    options: &Options,
    start: Revision,
) -> Result<(), BackupError> {
    discard_damaged_table(disk, options)?;
    let mut opened = kvraft_store::open(disk, &writable(options), None)?;
    let found = survey_opened(&opened)?;
    assert!(found.is_alone() && found.is_whole(), "no other member has this state");
    let kv = final_state(&opened, start)?;
    if let Some(pending) = kv.pending_checkpoint(usize::MAX) {
        opened.table.commit_with(&pending.without_records(), || pending.records())?;
    }
    let hard_state = HardState { commit: found.last.index, ..opened.recovered.hard_state };
    opened.journal.reset(found.last, hard_state, Some(found.members)).map_err(OpenError::from)?;
    let rows = StateHeader::raised_rows(&opened.table.reader().view()?, start)?;
    Ok(opened.table.write_rows(&rows)?)
}

/// The state after the whole log.
fn final_state(opened: &Opened, start: Revision) -> Result<Kv, BackupError> {
    let table = opened.table.reader().view()?;
    let mut kv = Kv::load_past_damage(&table, Versions::OF_BUILD)?;
    for entry in &opened.recovered.tail {
        kv.apply(&table, entry)?;
    }
    if start <= kv.revision() {
        return Err(BackupError::StartTooLow { start: start.0, revision: kv.revision().0 });
    }
    Ok(kv)
}

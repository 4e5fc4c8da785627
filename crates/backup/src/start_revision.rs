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
//! The raise must follow the conversion to a new cluster, because a member of the old one must not
//! diverge from its peers. So a marker file schedules it before the conversion.
//!
//! Invariants:
//! - after a crash, the directory has all its keys, and the steps can be repeated;
//! - if a conversion with a scheduled raise has taken effect, [`finish_raise`] leaves the revision
//!   raised. If it has not, the revision is unchanged.

use kvraft_base::{ClusterId, Disk, DiskError, HardState, Revision};
use kvraft_kv::{Kv, StateHeader, Versions};
use kvraft_store::{OpenError, Opened, Options};

use crate::{
    BackupError,
    force_new_cluster::{discard_damaged_table, open, survey, survey_opened, writable},
};

/// The marker is an empty file, so that it appears atomically. Its name continues with
/// `CLUSTER-REVISION`.
const MARKER_PREFIX: &str = "raise-revision-";

/// A raise that is due once the directory belongs to `cluster`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Raise {
    /// The id of the new cluster.
    pub cluster: ClusterId,
    /// Its first revision.
    pub start: Revision,
}

impl Raise {
    fn marker(self) -> String {
        format!("{MARKER_PREFIX}{}-{}", self.cluster.0, self.start.0)
    }

    fn from_marker(name: &str) -> Option<Self> {
        let (cluster, start) = name.strip_prefix(MARKER_PREFIX)?.split_once('-')?;
        let cluster = ClusterId(cluster.parse().ok()?);
        let raise = Self { cluster, start: Revision(start.parse().ok()?) };
        (raise.marker() == name).then_some(raise)
    }
}

/// The raises that are scheduled in a directory.
///
/// # Errors
/// [`DiskError`] if the directory cannot be listed.
pub fn scheduled_raises(disk: &dyn Disk) -> Result<Vec<Raise>, DiskError> {
    Ok(disk.list("")?.iter().filter_map(|name| Raise::from_marker(name)).collect())
}

/// Durably replaces the scheduled raises by `raise`, or cancels them.
///
/// # Errors
/// [`DiskError`].
pub fn schedule_raise(disk: &dyn Disk, raise: Option<Raise>) -> Result<(), DiskError> {
    let earlier = scheduled_raises(disk)?;
    if let Some(raise) = raise.filter(|raise| !earlier.contains(raise)) {
        disk.create(&raise.marker())?.sync()?;
        disk.sync_dir("")?;
    }
    for outdated in earlier.into_iter().filter(|other| Some(*other) != raise) {
        disk.remove(&outdated.marker())?;
    }
    disk.sync_dir("")
}

/// Carries out the raise that is due, if there is one, and returns the new revision. Cancels the
/// raises whose conversion has not taken effect.
///
/// # Errors
/// [`BackupError`]. The raise then stays scheduled.
pub fn finish_raise(disk: &dyn Disk, options: &Options) -> Result<Option<Revision>, BackupError> {
    let scheduled = scheduled_raises(disk)?;
    if scheduled.is_empty() {
        return Ok(None);
    }
    let cluster = kvraft_store::read_identity(disk)?.cluster;
    let due = scheduled.iter().filter(|raise| raise.cluster == cluster).map(|raise| raise.start);
    let mut raised = None;
    if let Some(start) = due.max() {
        // An older release ignores the marker, and may have added members since.
        let found = survey(disk, options)?;
        if found.is_only_started_member() && found.is_whole() {
            match raise_revision(disk, options, start) {
                Ok(()) => raised = Some(start),
                // The crash came after the raise.
                Err(BackupError::StartTooLow { .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }
    schedule_raise(disk, None)?;
    Ok(raised)
}

/// The revision after the whole log. First discards a damaged table, if the log can rebuild it.
///
/// # Errors
/// [`BackupError`] if the state is unreadable.
pub fn last_revision(disk: &dyn Disk, options: &Options) -> Result<Revision, BackupError> {
    discard_damaged_table(disk, options)?;
    Ok(final_state(&open(disk, options)?)?.revision())
}

/// Checks that [`raise_revision`] can follow a recovery, without changing the data.
///
/// # Errors
/// [`BackupError`] if the state is unreadable, or has reached `start`.
pub fn check_start_revision(
    disk: &dyn Disk,
    options: &Options,
    start: Revision,
) -> Result<(), BackupError> {
    check_above(&final_state(&open(disk, options)?)?, start)
}

/// Makes `start` the store's revision and compaction revision.
///
/// # Errors
/// [`BackupError`].
///
/// # Panics
/// Unless the directory belongs to a cluster's only started member, and its log is whole.
pub fn raise_revision(
    disk: &dyn Disk,
    options: &Options,
    start: Revision,
) -> Result<(), BackupError> {
    discard_damaged_table(disk, options)?;
    let mut opened = kvraft_store::open(disk, &writable(options), None)?;
    let found = survey_opened(&opened)?;
    assert!(found.is_only_started_member() && found.is_whole(), "no other member has this state");
    let kv = final_state(&opened)?;
    check_above(&kv, start)?;
    if let Some(pending) = kv.pending_checkpoint(usize::MAX) {
        opened.table.commit_with(&pending.without_records(), || pending.records())?;
    }
    let hard_state = HardState { commit: found.last.index, ..opened.recovered.hard_state };
    opened.journal.reset(found.last, hard_state, Some(found.members)).map_err(OpenError::from)?;
    let rows = StateHeader::raised_rows(&opened.table.reader().view()?, start)?;
    Ok(opened.table.write_rows(&rows)?)
}

/// The state after the whole log.
fn final_state(opened: &Opened) -> Result<Kv, BackupError> {
    let table = opened.table.reader().view()?;
    let mut kv = Kv::load_past_damage(&table, Versions::OF_BUILD)?;
    for entry in &opened.recovered.tail {
        kv.apply(&table, entry)?;
    }
    Ok(kv)
}

fn check_above(kv: &Kv, start: Revision) -> Result<(), BackupError> {
    if start <= kv.revision() {
        return Err(BackupError::StartTooLow { start: start.0, revision: kv.revision().0 });
    }
    Ok(())
}

//! Reads the state of an etcd member from its database, WAL and `.snap` files, as etcd does at
//! startup. `docs/internals/startup.md` lists what an adoption keeps.
//!
//! The ids, the term and the last index are in the WAL. Keys, leases, users and alarms are in the
//! database. Up to etcd 3.5, the members and the v2 keys are in the v2 store: the newest intact
//! `.snap` file that the WAL records, plus the committed entries after it. From 3.6 on, the members
//! are in the database, except directly after a restore.
//!
//! etcd 3.4 does not save its consistent index for requests that change nothing, so its WAL more
//! often appears to hold unsaved writes. A lease that keys reference but the database lacks never
//! expires.

mod digest;
mod entry;
mod members;
mod segment;
mod snap;
#[cfg(test)]
mod tests;
mod v2;
mod wal;

use kvraft_base::{ClusterId, DiskFile, Index, MemberId, MembersDraft, Position, Term};

pub use self::{digest::Digest, segment::WalDamage, v2::v2_keys};
use self::{entry::Effect, members::Roster, snap::Snap, wal::Wal};
use crate::{BackupError, EtcdFile, Progress};

/// Writes that are in the WAL and not in the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Missing {
    /// The number of missing writes.
    pub count: usize,
    /// The index of the last missing write.
    pub last: u64,
}

/// Finds the writes after `consistent_index` in the WAL's `segments`, given oldest first. Returns
/// `None` if the database contains all writes.
///
/// # Errors
/// [`BackupError::Wal`], and disk failures.
pub fn missing_in_wal(
    segments: &[Box<dyn DiskFile>],
    consistent_index: u64,
) -> Result<Option<Missing>, BackupError> {
    let wal = Wal::read(segments, consistent_index, &mut |_| true)?.require_intact()?;
    Ok(wal.missing_writes().max().map(|last| Missing { count: wal.missing_writes().count(), last }))
}

/// The state of a member that its database lacks, or may hold in an outdated form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberSummary {
    /// The cluster and the member, or `None` if there is no WAL.
    pub ids: Option<(ClusterId, MemberId)>,
    /// The members, with their addresses as `host:port`.
    pub members: MembersDraft,
    /// Whether the WAL holds nothing but the addition of the members, as after a restore.
    pub is_restored: bool,
    /// The index of the last change that the database or `members` lacks, or 0.
    pub last_request: u64,
    /// As `last_request`, among the changes that the WAL marks as committed.
    pub last_committed_request: u64,
    /// The highest term and the highest index that the member can have reported to a client.
    pub reached: Position,
    /// Whether the member holds keys of the v2 API.
    pub has_v2_keys: bool,
}

/// Summarizes a member's `.snap` files and WAL `segments`, both sorted by name.
///
/// # Errors
/// [`BackupError`] if a file is damaged or missing, or if `progress` cancels.
pub fn summarize_member(
    database: &EtcdFile<'_>,
    snaps: &[Box<dyn DiskFile>],
    segments: &[Box<dyn DiskFile>],
    progress: &mut Progress<'_>,
) -> Result<MemberSummary, BackupError> {
    let wal = Wal::read(segments, database.consistent_index, progress)?.require_intact()?;
    let snap = Snap::newest(snaps, |index| wal.has_snapshot(index))?;
    let has_v2_store = database.is_of_etcd_with_v2()?;
    let mut roster = Roster::of_database(database)?;
    // A restored database has the cluster version of its snapshot, which does not identify the
    // release that restored it.
    if wal.ids.is_some() && (has_v2_store || wal.is_restored()) {
        roster = Roster::replay(&snap, &wal, &roster)?;
    } else {
        roster.add_promotions(&snap, &wal);
    }
    let changes = wal.after(roster.index).filter(|(_, it)| matches!(it, Effect::Membership(..)));
    let missing = wal.missing_writes().chain(changes.map(|(index, _)| index));
    Ok(MemberSummary {
        ids: wal.ids,
        is_restored: wal.is_restored(),
        last_request: missing.clone().max().unwrap_or(0),
        last_committed_request: missing.filter(|index| *index <= wal.commit).max().unwrap_or(0),
        reached: Position::new(Term(wal.term), Index(wal.last_index.max(wal.commit))),
        has_v2_keys: has_v2_store && !v2::replay(&snap, &wal).is_empty(),
        members: roster.into_draft(),
    })
}

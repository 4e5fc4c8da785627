//! Writes checkpoints, and postpones one that does not fit on the disk.
//!
//! A failed commit would end the process, and every restart would repeat it. While a checkpoint
//! waits, the server keeps answering from memory, and the journal keeps the entries.
//!
//! Invariant: with a disk reserve, a checkpoint starts only if it fits.

use kvraft_base::{Checkpoint, Damage, Instant, TableOp};
use kvraft_kv::{PendingCheckpoint, VERSION_STORAGE};
use kvraft_store::TableError;

use super::{WRITE_RETRY_INTERVAL, storage::Storage};
use crate::messages::{Fatal, LaneOutput, MachineIn, NodeIn};

#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// The checkpoint that waits for space, and when to retry it.
    postponed: Option<(PendingCheckpoint, Instant)>,
}

impl Checkpoints {
    pub(super) fn deadline(&self) -> Instant {
        self.postponed.as_ref().map_or(Instant::NEVER, |(_, retry_at)| *retry_at)
    }

    pub(super) fn take_due(&mut self, now: Instant) -> Option<PendingCheckpoint> {
        self.postponed.take_if(|(_, retry_at)| *retry_at <= now).map(|(pending, _)| pending)
    }

    /// `has_import` means that the disk holds segments of an incoming snapshot.
    pub(super) fn commit(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        pending: PendingCheckpoint,
        has_import: bool,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let applied = pending.applied();
        // Skip a checkpoint that is not newer than the table: it predates a snapshot that has
        // replaced the table. It is not acknowledged, and `MachineLane` drops it when it loads the
        // snapshot.
        if applied.index <= storage.checkpointed() {
            return Ok(());
        }
        if !try_commit(storage, &pending, has_import)? {
            self.postponed = Some((pending, now + WRITE_RETRY_INTERVAL));
            return Ok(());
        }
        assert_eq!(storage.table.applied(), applied, "only a durable checkpoint is acknowledged");
        out.push(LaneOutput::Machine(MachineIn::Checkpointed(applied)));
        out.push(LaneOutput::Node(NodeIn::Checkpointed(applied)));
        storage.on_written(now, out)
    }
}

/// The space that a checkpoint's records leave unused in the pages of the table's file. It can be as
/// large as the records, which `JournalLane::room` allows for. Free pages do not lower it, because
/// they may be fragmented, or retained by a reader.
fn padding_bytes(storage: &Storage, pending: &PendingCheckpoint) -> u64 {
    let table = &storage.table;
    if table.has_segments() && !table.is_migrating() {
        return 0;
    }
    let padding = |op| match op {
        TableOp::Put { key, value, .. } => {
            table.record_space(&key, value.len()).saturating_sub((key.len() + value.len()) as u64)
        }
        TableOp::Delete { .. } => 0,
    };
    pending.records().map(padding).sum()
}

/// The space for the pages that `rows` copy, and for their padding. Unlike records, leases and
/// sessions are scattered over their tables.
fn copied_bytes(storage: &Storage, rows: &Checkpoint) -> u64 {
    let mut copied = storage.table.copied_pages();
    let mut padding_bytes = 0;
    for op in &rows.ops {
        let (TableOp::Put { table, key, .. } | TableOp::Delete { table, key }) = op;
        copied.add(*table, key);
        padding_bytes += op.size_bytes() as u64;
    }
    copied.size_bytes() + padding_bytes
}

/// Commits a checkpoint. Returns false if it lacks space, which leaves the table usable.
fn try_commit(
    storage: &mut Storage,
    pending: &PendingCheckpoint,
    has_import: bool,
) -> Result<bool, TableError> {
    let rows = pending.without_records();
    let size_bytes = pending.disk_bytes() + padding_bytes(storage, pending);
    if storage.tight_budget(size_bytes).is_some()
        && !storage.admit_commit(size_bytes + copied_bytes(storage, &rows))?
    {
        return Ok(false);
    }
    let table = &mut storage.table;
    // The commit that enables segments cannot wait, because the next write of any kind would enable
    // them.
    let may_wait = table.has_segments() && storage.options.reserve_size_bytes > 0;
    // Older builds cannot read record segments. Enable them only with the commit that stores a
    // cluster version which those builds refuse to open.
    if pending.cluster_version() >= VERSION_STORAGE {
        table.enable_segments()?;
    }
    match table.commit_with(&rows, || pending.records()) {
        Err(TableError::Damage(Damage::Disk(_))) if may_wait && !table.has_failed() => {
            // The journal needs the space of the partial append.
            if let Some(proof) = storage.replacement()
                && !has_import
            {
                storage.table.remove_unlisted_segments(proof)?;
            }
            Ok(false)
        }
        result => result.map(|()| true),
    }
}

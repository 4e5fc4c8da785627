//! Upkeep, the lane's background work: it maintains the key index, removes compacted revisions,
//! migrates and cleans record segments, and rewrites the table.
//!
//! Invariant: upkeep runs in small steps (slices), so that it does not block checkpoints and
//! snapshots.

use kvraft_base::{Instant, TableId};
use kvraft_store::ReservedDisk;

use super::TableLane;
use crate::messages::{Fatal, LaneOutput, MachineIn, Now};

/// The size of one unthrottled step of background work, in snapshot chunks (4 MiB in total). A
/// commit of that size delays the journal's sync on the same disk by some milliseconds.
const SLICE_CHUNKS: usize = 32;

impl TableLane {
    /// Whether background work must run at full speed, because it has fallen behind or disk space
    /// is low.
    #[must_use]
    pub fn is_upkeep_urgent(&self) -> bool {
        let is_copy_paused = self.rewriting.is_running() && !self.removing.is_empty();
        // Clients can fill the disk faster than throttled upkeep frees it.
        let is_disk_tight = self.check_room_for_copy().is_err();
        self.removing.is_behind()
            || self.indexer.is_behind()
            || is_copy_paused
            || is_disk_tight
            || self.is_cleaning_behind()
    }

    /// Sets how many bytes each step of background work processes: the size of one snapshot chunk
    /// if `is_gentle`, and the full amount otherwise.
    pub fn set_gentle(&mut self, is_gentle: bool) {
        self.is_gentle = is_gentle;
    }

    /// Whether compacted records remain in the table. While a response in progress still needs
    /// them, `TableLane` schedules no removal, so the caller must call `step` periodically.
    #[must_use]
    pub fn has_compacted_records(&self) -> bool {
        !self.is_compacted(self.checkpointed())
    }

    /// Whether removing compacted records or rewriting the table can proceed now.
    pub(super) fn has_work(&self, now: Instant) -> bool {
        self.has_index_work(now)
            || self.removing.is_due(now, self.checkpointed())
            || self.segment_task(now).is_some()
            || self.can_rewrite(now)
    }

    /// Whether a rewrite can proceed. Pending removals go first, so that their records are not
    /// copied.
    fn can_rewrite(&self, now: Instant) -> bool {
        self.incoming.is_none()
            && self.removing.is_empty()
            && self.rewriting.is_wanted(now, self.table.file_space(), &self.options)
    }

    pub(super) fn run_slice(&mut self, now: Now, out: &mut Vec<LaneOutput>) -> Result<(), Fatal> {
        self.is_upkeep_queued = false;
        let size_bytes = self.chunk_size_bytes * if self.is_gentle { 1 } else { SLICE_CHUNKS };
        // Alternate between index work and segment work, so that a long index merge does not hold
        // up segment cleaning, which frees disk space.
        let yields = self.was_indexing
            && !self.indexer.is_behind()
            && self.segment_task(now.instant).is_some();
        self.was_indexing = !yields && self.has_index_work(now.instant);
        if self.was_indexing {
            self.run_index_slice(now.instant, size_bytes, out)
        } else if self.removing.is_due(now.instant, self.checkpointed()) {
            self.remove(now, size_bytes, out)
        } else if let Some(task) = self.segment_task(now.instant) {
            self.run_segment_task(now.instant, task, size_bytes, out)
        } else if self.can_rewrite(now.instant) {
            self.rewrite(now, size_bytes, out)
        } else {
            Ok(()) // A snapshot started to arrive in the meantime.
        }
    }

    fn remove(
        &mut self,
        now: Now,
        size_bytes: usize,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let Self { table, removing, .. } = self;
        let applied = table.applied();
        let mut next = || removing.next_key(now.instant, applied.index);
        table.remove(TableId::Records, &mut next, size_bytes)?;
        out.push(LaneOutput::Machine(MachineIn::Checkpointed(applied)));
        self.on_table_written(now.instant, out)
    }

    /// Copies about `size_bytes` of the table, and switches to the copy when it is complete.
    fn rewrite(
        &mut self,
        now: Now,
        size_bytes: usize,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let (disk, options) = (self.disk.as_ref(), &self.options);
        let table = (&self.table, self.set_aside_bytes);
        if self.rewriting.run_slice(now.instant, disk, options, table, size_bytes)? {
            let table = self.rewriting.install(&ReservedDisk::new(disk), options)?;
            table.inherit_segments(&self.table);
            self.table.set_replaced();
            self.table = table;
            // `MachineLane` must receive `Moved` before any checkpoint in the new table is
            // acknowledged.
            out.push(LaneOutput::Machine(MachineIn::Moved(self.table.reader())));
            self.report_space(out);
        }
        Ok(())
    }
}

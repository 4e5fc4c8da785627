//! Upkeep, the lane's background work: it maintains the key index, removes compacted revisions,
//! migrates and cleans record segments, and rewrites the table.
//!
//! Invariant: upkeep runs in small steps (slices), so that it does not block checkpoints and
//! snapshots.

mod defragment;
mod index;
mod segments;

use kvraft_base::{DiskError, Index, Instant, Position};
use kvraft_kv::{CompactedRecords, IndexRequest, IndexStatus};
use kvraft_store::ReservedDisk;

pub use self::segments::Migration;
pub(super) use self::segments::check_room_for_copy;
use self::{
    defragment::Defragmentation,
    index::IndexUpkeep,
    segments::{SegmentTask, SegmentUpkeep, is_cleaning_behind},
};
use super::{repair::Repair, storage::Storage};
use crate::{
    budget::Purpose,
    messages::{Fatal, LaneOutput, MachineIn, TableIn},
};

/// The size of one unthrottled step of background work, in snapshot chunks (4 MiB in total). A
/// commit of that size delays the journal's sync on the same disk by some milliseconds.
const SLICE_CHUNKS: usize = 32;

/// One step of upkeep.
#[derive(Clone, Copy, Debug)]
enum Task {
    Index,
    RemoveRecords,
    Segments(SegmentTask),
    Rewrite,
}

#[derive(Debug)]
pub(super) struct Upkeep {
    chunk_size_bytes: usize,
    index: IndexUpkeep,
    segments: SegmentUpkeep,
    defragmentation: Defragmentation,
    /// Whether the last step was the indexer's.
    was_indexing: bool,
    /// Whether the lane has sent itself a `GoOn` that it has not yet received.
    is_queued: bool,
    /// Whether the steps are small, to limit their effect on client latency.
    is_throttled: bool,
}

impl Upkeep {
    pub(super) fn new(applied: Position, chunk_size_bytes: usize) -> Self {
        Self {
            chunk_size_bytes,
            index: IndexUpkeep::new(applied),
            segments: SegmentUpkeep::default(),
            defragmentation: Defragmentation::default(),
            was_indexing: false,
            is_queued: false,
            is_throttled: false,
        }
    }

    /// Drops the work on the replaced table. A defragmentation continues on the new one.
    pub(super) fn on_snapshot_installed(&mut self, storage: &mut Storage) {
        self.index = IndexUpkeep::new(storage.table.applied());
        self.index.is_defragmenting = self.defragmentation.is_merging_index();
        self.segments = SegmentUpkeep::default();
        storage.merge_bytes = 0;
    }

    pub(super) fn on_removed(&mut self, now: Instant, removed: CompactedRecords) {
        self.defragmentation.on_compaction(Some(removed.index()));
        self.index.on_removed(now, removed);
    }

    pub(super) fn on_index_request(&mut self, now: Instant, request: IndexRequest) {
        self.defragmentation.on_compaction(request.compaction());
        self.index.on_request(now, request);
    }

    pub(super) fn defragment(&mut self) {
        self.defragmentation.start();
        self.index.is_defragmenting = false;
    }

    pub(super) fn defragmented<'a>(
        &'a self,
        storage: &'a Storage,
    ) -> Option<Result<(), &'a DiskError>> {
        self.defragmentation.outcome(storage)
    }

    /// Moves a defragmentation past the phases that are complete.
    pub(super) fn advance_defragmentation(&mut self, storage: &mut Storage, now: Instant) {
        let Self { defragmentation, index, segments, .. } = self;
        while defragmentation.advance(storage, now, index, segments).is_some() {}
    }

    pub(super) fn has_compacted(&self, upto: Index) -> bool {
        self.index.has_compacted(upto)
    }

    pub(super) fn index_status(&self, storage: &Storage) -> IndexStatus {
        self.index.status(storage)
    }

    pub(super) fn deadline(&self) -> Instant {
        if self.is_queued { Instant::NEVER } else { self.index.deadline() }
    }

    pub(super) fn is_urgent(&self, storage: &Storage) -> bool {
        let removing = self.index.removing();
        let is_copy_paused = storage.rewriting.is_running() && !removing.is_empty();
        // Clients can fill the disk faster than throttled upkeep frees it.
        let is_disk_tight = check_room_for_copy(storage).is_err();
        removing.is_behind()
            || self.index.indexer().is_behind()
            || is_copy_paused
            || is_disk_tight
            || is_cleaning_behind(storage)
    }

    pub(super) fn set_throttled(&mut self, is_throttled: bool) {
        self.is_throttled = is_throttled;
    }

    /// Requests a call of [`Self::run`] if a task can proceed.
    pub(super) fn schedule(
        &mut self,
        storage: &Storage,
        repair: &Repair,
        is_receiving: bool,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        if !self.is_queued && self.next_task(storage, repair, is_receiving, now, false).is_some() {
            self.is_queued = true;
            out.push(LaneOutput::Table(TableIn::GoOn));
        }
    }

    /// Chooses the next step. `is_receiving` means that a snapshot is arriving.
    fn next_task(
        &self,
        storage: &Storage,
        repair: &Repair,
        is_receiving: bool,
        now: Instant,
        was_indexing: bool,
    ) -> Option<Task> {
        let segment_task =
            || if is_receiving { None } else { self.segments.next_task(storage, now) };
        let removing = self.index.removing();
        // Alternate between index work and segment work, so that a long index merge does not hold
        // up segment cleaning, which frees disk space.
        let yields = was_indexing && !self.index.indexer().is_behind() && segment_task().is_some();
        if !yields && self.index.has_work(storage, repair, now) {
            Some(Task::Index)
        } else if removing.is_due(now, storage.checkpointed()) {
            Some(Task::RemoveRecords)
        } else if let Some(task) = segment_task() {
            Some(Task::Segments(task))
        } else if is_receiving || !removing.is_empty() {
            // Pending removals go first, so that their records are not copied.
            None
        } else {
            let space = storage.table.file_space();
            storage.rewriting.is_wanted(now, space, &storage.options).then_some(Task::Rewrite)
        }
    }

    pub(super) fn run(
        &mut self,
        storage: &mut Storage,
        repair: &mut Repair,
        is_receiving: bool,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        self.is_queued = false;
        let size_bytes = self.chunk_size_bytes * if self.is_throttled { 1 } else { SLICE_CHUNKS };
        let task = self.next_task(storage, repair, is_receiving, now, self.was_indexing);
        self.was_indexing = matches!(task, Some(Task::Index));
        match task {
            Some(Task::Index) => self.index.run(storage, repair, now, size_bytes, out),
            Some(Task::RemoveRecords) => self.index.remove(storage, now, size_bytes, out),
            Some(Task::Segments(task)) => self.segments.run(storage, now, task, size_bytes, out),
            Some(Task::Rewrite) => rewrite(storage, now, size_bytes, out),
            None => Ok(()), // A snapshot started to arrive in the meantime.
        }
    }
}

/// Copies about `size_bytes` of the table, and switches to the copy when it is complete.
fn rewrite(
    storage: &mut Storage,
    now: Instant,
    size_bytes: usize,
    out: &mut Vec<LaneOutput>,
) -> Result<(), Fatal> {
    let table = (&storage.table, storage.floor(Purpose::Rewrite(storage.table.file_space())));
    let disk = storage.disk.as_ref();
    if storage.rewriting.run_slice(now, disk, table, size_bytes)? {
        let table = storage.rewriting.install(&ReservedDisk::new(disk), &storage.options)?;
        table.inherit_segments(&storage.table);
        storage.table.set_replaced();
        storage.table = table;
        // `MachineLane` must receive `Moved` before any checkpoint in the new table is
        // acknowledged.
        out.push(LaneOutput::Machine(MachineIn::Moved(storage.table.reader())));
        storage.report_space(out);
    }
    Ok(())
}

//! Upkeep, the lane's background work: it maintains the key index, removes compacted revisions,
//! migrates and cleans record segments, and rewrites the table.
//!
//! Invariant: upkeep runs in small steps (slices), so that it does not block checkpoints and
//! snapshots.

mod defragment;
mod index;
mod segments;
mod tombstones;

use kvraft_base::{DiskError, Index, Instant, Position};
use kvraft_kv::{CompactedRecords, IndexRequest, IndexStatus};
use kvraft_store::ReservedDisk;

pub use self::segments::Migration;
use self::{
    defragment::Defragmentation,
    index::IndexUpkeep,
    segments::{SegmentTask, SegmentUpkeep, is_cleaning_behind, large_backlog_bytes, sparse_goal},
    tombstones::TombstoneUpkeep,
};
use super::{
    repair::Repair,
    storage::{Storage, no_space_to_copy},
};
use crate::{
    budget::Purpose,
    lanes::transient::{TransientState, TransientStates},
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
    MeasureTombstones,
    Rewrite,
}

#[derive(Debug)]
pub(super) struct Upkeep {
    chunk_size_bytes: usize,
    index: IndexUpkeep,
    segments: SegmentUpkeep,
    tombstones: TombstoneUpkeep,
    defragmentation: Defragmentation,
    /// Whether the last step was the indexer's.
    was_indexing: bool,
    /// The task for which the lane has sent itself a `GoOn` that it has not yet received.
    queued: Option<Task>,
    /// Whether the steps are small, to limit their effect on client latency.
    is_throttled: bool,
    /// Whether much space waits to be freed. It stays set until all of that space is free.
    has_large_backlog: bool,
}

impl Upkeep {
    pub(super) fn new(applied: Position, chunk_size_bytes: usize) -> Self {
        Self {
            chunk_size_bytes,
            index: IndexUpkeep::new(applied),
            segments: SegmentUpkeep::default(),
            tombstones: TombstoneUpkeep::default(),
            defragmentation: Defragmentation::default(),
            was_indexing: false,
            queued: None,
            is_throttled: false,
            has_large_backlog: false,
        }
    }

    /// Drops the work on the replaced table. A defragmentation continues on the new one.
    pub(super) fn on_snapshot_installed(&mut self, storage: &mut Storage) {
        self.index = IndexUpkeep::new(storage.table.applied());
        self.index.is_defragmenting = self.defragmentation.is_merging_index();
        self.segments = SegmentUpkeep::default();
        self.tombstones = TombstoneUpkeep::default();
        storage.merge_bytes = 0;
    }

    pub(super) fn on_removed(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        removed: CompactedRecords,
    ) {
        self.on_compaction(storage, removed.index());
        self.index.on_removed(now, removed);
    }

    pub(super) fn on_index_request(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        request: IndexRequest,
    ) {
        if let Some(at) = request.compaction() {
            self.on_compaction(storage, at);
        }
        self.index.on_request(now, request);
    }

    fn on_compaction(&mut self, storage: &mut Storage, at: Index) {
        self.defragmentation.on_compaction(at);
        self.tombstones.on_compaction(at);
        storage.rewriting.on_compaction();
    }

    pub(super) fn is_idle(&self) -> bool {
        self.queued.is_none()
    }

    pub(super) fn add_transient_states(&self, storage: &Storage, states: &mut TransientStates) {
        states.insert_if(TransientState::Defragmenting, self.defragmented(storage).is_none());
        let Some(task) = self.queued else { return };
        states.insert(match task {
            Task::Index => TransientState::Indexing,
            Task::RemoveRecords => TransientState::Removing,
            Task::Segments(SegmentTask::Migrate) => TransientState::Migrating,
            Task::Segments(SegmentTask::Clean { .. }) => TransientState::Cleaning,
            Task::Segments(SegmentTask::Answer { .. }) => TransientState::Defragmenting,
            Task::MeasureTombstones => TransientState::Measuring,
            Task::Rewrite => TransientState::Rewriting,
        });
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

    pub(super) fn deadline(&self, storage: &Storage) -> Instant {
        if self.queued.is_some() || storage.awaits_snapshot {
            Instant::NEVER
        } else {
            self.index.deadline()
        }
    }

    pub(super) fn is_urgent(&self, storage: &Storage) -> bool {
        let removing = self.index.removing();
        let is_copy_paused = storage.rewriting.is_running() && !removing.is_empty();
        // Clients can fill the disk faster than throttled upkeep frees it.
        let is_disk_tight = storage.check_copy(Purpose::Optional).is_err();
        removing.is_behind()
            || self.index.indexer().is_behind()
            || is_copy_paused
            || is_disk_tight
            || is_cleaning_behind(storage)
    }

    pub(super) fn has_large_backlog(&self) -> bool {
        self.has_large_backlog
    }

    fn measure_backlog(&mut self, storage: &Storage) {
        let compacted_bytes = self.index.indexer().compacted_bytes();
        let backlog_bytes = compacted_bytes + storage.table.cleanable_bytes(sparse_goal(storage));
        let small_bytes = if self.has_large_backlog { 0 } else { large_backlog_bytes(storage) };
        self.has_large_backlog = backlog_bytes > small_bytes;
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
        self.segments.track_pins(&storage.table, now);
        if self.queued.is_some() {
            return;
        }
        self.queued = self.next_task(storage, repair, is_receiving, now);
        if self.queued.is_none() {
            self.has_large_backlog = false;
        } else {
            self.measure_backlog(storage);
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
    ) -> Option<Task> {
        if storage.awaits_snapshot {
            return None;
        }
        let segment_task =
            || if is_receiving { None } else { self.segments.next_task(storage, now) };
        let removing = self.index.removing();
        // Alternate between index work and segment work, so that a long index merge does not hold
        // up segment cleaning, which frees disk space. A purge goes first, because cleaning would
        // move the records that it is about to remove.
        let indexer = self.index.indexer();
        let may_yield = self.was_indexing && !indexer.is_behind() && !indexer.is_purging();
        let yields = may_yield && segment_task().is_some();
        if !yields && self.index.has_work(storage, repair, now) {
            Some(Task::Index)
        } else if self.index.is_removal_due(storage, now) {
            Some(Task::RemoveRecords)
        } else if let Some(task) = segment_task() {
            Some(Task::Segments(task))
        } else if self.tombstones.is_due(storage, &self.index, now) {
            Some(Task::MeasureTombstones)
        } else if is_receiving || !removing.is_empty() {
            // Pending removals go first, so that their records are not copied.
            None
        } else {
            let Storage { rewriting, table, options, .. } = storage;
            rewriting
                .is_wanted(now, table.file_space(), options, storage.unmeasured_budget(), || {
                    storage.budget()
                })
                .then_some(Task::Rewrite)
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
        self.queued = None;
        let size_bytes = self.chunk_size_bytes * if self.is_throttled { 1 } else { SLICE_CHUNKS };
        let task = self.next_task(storage, repair, is_receiving, now);
        self.was_indexing = matches!(task, Some(Task::Index));
        match task {
            Some(Task::Index) => self.index.run(storage, repair, now, size_bytes, out),
            Some(Task::RemoveRecords) => {
                self.index.remove(storage, now, size_bytes, out)?;
                if self.index.removing().is_empty() {
                    repair.on_records_removed();
                }
                Ok(())
            }
            Some(Task::Segments(task)) => self.segments.run(storage, now, task, size_bytes, out),
            Some(Task::MeasureTombstones) => {
                self.tombstones.run(storage, &self.index, now, size_bytes, out)
            }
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
    let disk = &ReservedDisk::new(&*storage.disk);
    let slice = rewrite_slice(storage, size_bytes);
    if storage.rewriting.run_slice(now, disk, &storage.table, slice)? {
        storage.table.keep_foreign_file()?;
        let mut table = storage.rewriting.install(disk, &storage.options)?;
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

/// The bytes that the next step of a rewrite may copy, up to `size_bytes`.
fn rewrite_slice(storage: &Storage, size_bytes: usize) -> Result<usize, DiskError> {
    let budget = storage.budget();
    let file = storage.table.file_space();
    if !storage.rewriting.is_running() {
        storage.check_copy(storage.rewriting.purpose(file, &budget))?;
    }
    // The copy's size is only an estimate, and a row may fill only half of its pages.
    match budget.available(Purpose::Reclaim) / 2 {
        0 => Err(no_space_to_copy(&budget, Purpose::Reclaim, file.in_use_bytes)),
        room_bytes => Ok(size_bytes.min(usize::try_from(room_bytes).unwrap_or(usize::MAX))),
    }
}

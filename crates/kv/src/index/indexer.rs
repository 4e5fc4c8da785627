//! The background work on the index's [runs](crate::index::runs), in slices:
//!
//! - a *flush* reads the records after the last run and writes them as a new run. Migrating or
//!   restoring a large store is a series of flushes;
//! - a *merge* combines neighbouring runs, and drops the entries of purged records;
//! - a *purge* finds the records that a compaction drops, for the caller to remove.
//!
//! Invariants:
//! - a run enters the manifest in the commit that writes its last row. A crash loses only
//!   unfinished work, whose rows the next start deletes;
//! - a run is deleted only when neither the state machine nor a purge can read it;
//! - the manifest is created only while no removal is pending, and records a purge only after its
//!   records are removed;
//! - a step that fails to read a record can be repeated.

mod flush;
mod merge;
mod purge;
mod reclaim;

use std::{
    collections::{BTreeMap, VecDeque},
    ops::ControlFlow,
};

use bytes::Bytes;
use kvraft_base::{Damage, Index, Instant, Position, Records, TableId, TableOp};

use self::{flush::Flush, merge::Merge, purge::Purge, reclaim::DeadEntries};
use crate::{
    index::{
        IndexOptions, IndexRequest, IndexUpdate, RequestKind,
        removed::CompactedRecords,
        runs::{BlockCache, Manifest, RunEntry, row_key, total_size_bytes},
    },
    types::{
        meta::Meta,
        record_pin::{PIN_TIME_MAX, PinCount},
        rev_key::{RevKey, big_endian},
        version::{StateError, Versions},
        work_budget::WorkBudget,
    },
};

/// With more runs than this, merges no longer yield to other work.
const RUN_COUNT_HIGH: usize = 20;
/// The maximum factor by which one step's work budget grows while the indexer is behind.
const BACKLOG_FACTOR_MAX: usize = 16;

/// The keys and entries of the lost records that are not in the runs yet.
type Substitutes = BTreeMap<RevKey, (Bytes, RunEntry)>;

/// Maintains the index in one table. It is idle until the state machine sends a request.
#[derive(Debug, Default)]
pub struct Indexer {
    /// The table's applied position when it was opened. It identifies the table in messages.
    loaded: Position,
    options: IndexOptions,
    stage: Stage,
    manifest: Manifest,
    /// The requested flushes, as log index and revision.
    flushes: VecDeque<(Index, i64)>,
    compactions: VecDeque<Compaction>,
    flush: Option<Flush>,
    substitutes: Substitutes,
    purge: Option<Purge>,
    /// The merges in progress, oldest first. The last one is advanced first, because its input runs
    /// are the newest and smallest.
    merges: Vec<Merge>,
    /// The newest input of the last merge that ran out of space, and the bytes that it had reached.
    abandoned: Option<(u64, u64)>,
    /// The runs whose rows are to be deleted.
    obsolete: Vec<u64>,
    /// The number and the run ids of each `IndexUpdate` that the state machine may still be using.
    /// These runs must not be deleted yet.
    published: VecDeque<(u64, Vec<u64>)>,
    /// The last revision of the newest memtable that has been completely written to runs.
    boundary: i64,
    /// The state machine applies no entry until the runs cover this revision.
    awaited: i64,
    last_run_id: u64,
    dead: DeadEntries,
    /// Whether the previous step was part of a flush.
    was_last_flush: bool,
    removed_count: u64,
    cache: BlockCache,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    /// The index is in memory.
    #[default]
    Idle,
    /// The index will move to the disk once this much space is free.
    Requested {
        size_bytes: u64,
    },
    /// The index may move to the disk: the state machine now freezes full memtables for flushing,
    /// but the manifest has not been written to the table yet.
    Permitted,
    /// The table has a manifest, and perhaps rows that a crash left behind.
    Opened,
    Running,
}

/// A compaction whose records have not been purged.
#[derive(Debug)]
struct Compaction {
    at: Index,
    revision: i64,
    pins: PinCount,
    pins_expire: Instant,
}

#[derive(Clone, Copy, Debug)]
enum Task {
    Permit,
    Create,
    FindOrphans,
    Flush,
    Purge,
    Delete,
    Merge,
}

/// The indexer's uses of disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexWork {
    /// A flush that no compaction waits for.
    Flush,
    /// A merge that drops the dead entries.
    Reclaim,
    /// Any other merge, or moving the index to the disk.
    Optional,
}

/// The state of the table, which decides what an [`Indexer`] may do.
#[derive(Clone, Copy)]
pub struct IndexContext<'a> {
    /// The current time.
    pub now: Instant,
    /// The last entry whose effects are in the table.
    pub checkpointed: Index,
    /// Whether compacted records are waiting to be removed.
    pub is_removing: bool,
    /// Returns the disk space that this work may use, in bytes.
    pub room_bytes: &'a dyn Fn(IndexWork) -> u64,
    /// The size from which dead entries are dropped even if they are a small part of the index.
    pub dead_bytes_max: u64,
}

/// The result of a step. The caller must handle the fields in order.
#[derive(Debug, Default)]
pub struct IndexStep {
    /// The changes to commit, atomically and durably.
    pub ops: Vec<TableOp>,
    /// The message for the state machine.
    pub update: Option<IndexUpdate>,
    /// The records to remove from the table.
    pub removed: Option<CompactedRecords>,
    /// Whether `ops` write the output of a merge or delete replaced runs, instead of indexing new
    /// records.
    pub is_merge: bool,
}

impl IndexStep {
    /// An upper bound on the pages that the new rows take, in bytes.
    #[must_use]
    pub fn pages_bytes(&self) -> u64 {
        self.ops.iter().map(merge::pages_bytes).sum()
    }
}

/// The size and progress of the index on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IndexStatus {
    /// The number of runs.
    pub run_count: usize,
    /// The total size of the runs, in bytes.
    pub size_bytes: u64,
    /// The revision up to which the runs cover the records.
    pub indexed: i64,
    /// While the index is being moved to the disk, the revision up to which records must be
    /// indexed. Otherwise `None`.
    pub building_upto: Option<i64>,
    /// The free space that the index is waiting for, in order to move to the disk.
    pub needed_bytes: Option<u64>,
    /// The number of records that purges have found since the table was opened.
    pub removed_count: u64,
}

impl Indexer {
    /// Creates an indexer for a table that was opened at `applied`.
    #[must_use]
    pub fn from_table(applied: Position) -> Self {
        Self { loaded: applied, ..Self::default() }
    }

    /// Creates an indexer that indexes a restored table before any state is loaded from it. Returns
    /// `None` if the table is empty or has an index already.
    ///
    /// # Errors
    /// [`StateError`] if the table cannot be read.
    pub fn for_restored(
        records: &dyn Records,
        options: IndexOptions,
    ) -> Result<Option<Self>, StateError> {
        let Some(meta) = Meta::load(records, Versions::OF_BUILD)? else { return Ok(None) };
        let is_needed = Manifest::load(records, &meta)?.is_none();
        let flushes = [(Index::ZERO, meta.revision)].into();
        Ok(is_needed.then(|| Self { options, stage: Stage::Permitted, flushes, ..Self::default() }))
    }

    /// Handles a request, unless a snapshot has since replaced the table that it refers to.
    pub fn on_request(&mut self, now: Instant, request: IndexRequest) {
        if request.loaded != self.loaded {
            return;
        }
        self.options = request.options;
        match request.kind {
            RequestKind::Open(manifest) => {
                self.published.push_back((0, manifest.runs.iter().map(|run| run.id).collect()));
                self.stage = Stage::Opened;
                self.boundary = manifest.indexed;
                self.manifest = manifest;
                self.dead.is_incomplete = self.has_dead_entries();
            }
            RequestKind::Create { size_bytes } => {
                // Require free space of three times the index's size, so that its first runs can
                // also be merged.
                self.stage = Stage::Requested { size_bytes: size_bytes.saturating_mul(3) };
            }
            RequestKind::Flush { at, revision } => self.flushes.push_back((at, revision)),
            RequestKind::Await { revision } => self.awaited = revision,
            RequestKind::Purge { at, revision, pins } => {
                let pins_expire = now + PIN_TIME_MAX;
                self.compactions.push_back(Compaction { at, revision, pins, pins_expire });
            }
            RequestKind::Substitute { key, entry } => {
                self.substitutes.insert(entry.change.rev, (key, entry));
            }
            RequestKind::Adopted { number, .. } => self.published.retain(|it| it.0 >= number),
        }
    }

    /// Whether the table may still have records that were compacted by entries up to `upto`.
    #[must_use]
    pub fn has_compacted(&self, upto: Index) -> bool {
        self.compactions.front().is_some_and(|first| first.at <= upto)
    }

    /// Whether a purge has begun, and has more records to find or is waiting for their removal.
    #[must_use]
    pub fn is_purging(&self) -> bool {
        self.purge.is_some()
    }

    /// An estimate of the size of the indexed records that the pending compactions drop. It assumes
    /// that records have equal sizes, and that the history is spread evenly over its revisions.
    #[must_use]
    pub fn compacted_bytes(&self) -> u64 {
        let Some(last) = self.compactions.back() else { return 0 };
        let Manifest { indexed, purged, totals, .. } = self.manifest;
        let history_count = totals.change_count.saturating_sub(totals.live_count);
        let history_bytes = totals.size_bytes / totals.change_count.max(1) * history_count;
        let compacted_count = u128::from(last.revision.min(indexed).abs_diff(purged));
        let revision_count = u128::from(indexed.abs_diff(purged).max(1));
        let compacted_bytes = u128::from(history_bytes) * compacted_count / revision_count;
        u64::try_from(compacted_bytes).unwrap_or(history_bytes)
    }

    /// Whether the table has temporary rows: the output of an unfinished merge, or replaced runs.
    #[must_use]
    pub fn has_temporary_rows(&self) -> bool {
        !self.merges.is_empty() || !self.obsolete.is_empty()
    }

    /// Whether work arrives faster than it is done.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.backlog_factor() > 1 || self.compactions.len() > 1 || self.is_awaited()
    }

    fn is_awaited(&self) -> bool {
        self.boundary < self.awaited
    }

    /// The factor by which a step's work budget grows while the indexer is behind. Longer steps
    /// delay checkpoints and thus slow down writes, which bounds the number of runs.
    fn backlog_factor(&self) -> usize {
        let excess = self.manifest.runs.len().saturating_sub(RUN_COUNT_HIGH);
        (self.flushes.len().max(1).saturating_pow(2) + excess).min(BACKLOG_FACTOR_MAX)
    }

    /// The size and progress of the index.
    #[must_use]
    pub fn status(&self) -> IndexStatus {
        let Manifest { ref runs, indexed, created, .. } = self.manifest;
        let is_building = self.boundary < created;
        let first_flush = self.flushes.front().map(|(_, revision)| *revision);
        let needed_bytes =
            if let Stage::Requested { size_bytes } = self.stage { Some(size_bytes) } else { None };
        IndexStatus {
            run_count: runs.len(),
            size_bytes: total_size_bytes(runs),
            indexed,
            building_upto: if is_building { first_flush } else { None },
            needed_bytes,
            removed_count: self.removed_count,
        }
    }

    /// Whether [`Indexer::step`] would do anything.
    #[must_use]
    pub fn has_work(&self, context: IndexContext<'_>) -> bool {
        self.next_task(context).is_some()
    }

    /// Chooses the most urgent task that can run now.
    fn next_task(&self, context: IndexContext<'_>) -> Option<Task> {
        let is_flush_due = || {
            // If the disk has no spare space, flush only when a compaction is pending: its purge
            // needs the flush, and frees more space than the flush uses. An entry that waits for
            // the flush may precede such a compaction.
            let is_needed = !self.compactions.is_empty() || self.is_awaited();
            self.flushes.front().is_some_and(|(at, _)| *at <= context.checkpointed)
                && (is_needed || (context.room_bytes)(IndexWork::Flush) > 0)
        };
        match self.stage {
            Stage::Idle => return None,
            Stage::Requested { size_bytes } => {
                let has_room = size_bytes <= (context.room_bytes)(IndexWork::Optional);
                // Pinned removals would delay the first flush, for which entries may then wait.
                return (has_room && !context.is_removing).then_some(Task::Permit);
            }
            Stage::Permitted => {
                return (!context.is_removing && is_flush_due()).then_some(Task::Create);
            }
            Stage::Opened => return Some(Task::FindOrphans),
            Stage::Running => {}
        }
        let can_merge = || !self.merges.is_empty() || self.next_merge(context).is_some();
        let can_purge = || self.purge.is_some() || self.next_purge(context).is_some();
        // With too many runs, merges alternate with flushes, which would otherwise starve them.
        let is_crowded = self.manifest.runs.len() > RUN_COUNT_HIGH;
        if is_crowded && self.was_last_flush && can_merge() {
            Some(Task::Merge)
        } else if is_flush_due() {
            Some(Task::Flush)
        } else if !context.is_removing && can_purge() {
            Some(Task::Purge)
        } else if self.deletable().is_some() {
            Some(Task::Delete)
        } else {
            (!context.is_removing && can_merge()).then_some(Task::Merge)
        }
    }

    /// Does about `size_bytes` of work, or more if it is behind. `records` must be the table's
    /// current state.
    ///
    /// # Errors
    /// [`StateError`] if a row is missing or corrupt.
    pub fn step(
        &mut self,
        records: &dyn Records,
        context: IndexContext<'_>,
        size_bytes: usize,
    ) -> Result<IndexStep, StateError> {
        let mut step = IndexStep::default();
        let Some(task) = self.next_task(context) else { return Ok(step) };
        let budget = &mut WorkBudget::of_bytes(size_bytes.saturating_mul(self.backlog_factor()));
        self.was_last_flush = matches!(task, Task::Flush);
        step.is_merge = matches!(task, Task::Merge | Task::Delete);
        match task {
            Task::Permit => {
                self.stage = Stage::Permitted;
                step.update = Some(self.publish());
            }
            Task::Create => {
                let meta = Meta::load(records, Versions::OF_BUILD)?.unwrap_or(Meta::FRESH);
                self.stage = Stage::Running;
                self.manifest.created = meta.revision;
                self.cache = BlockCache::new(self.options.cache_size_bytes / 4);
                step.ops.push(self.manifest.op());
            }
            Task::FindOrphans => {
                self.find_orphans(records)?;
                self.stage = Stage::Running;
                self.cache = BlockCache::new(self.options.cache_size_bytes / 4);
            }
            Task::Flush => self.step_flush(records, budget, &mut step)?,
            Task::Purge => self.step_purge(records, context, budget, &mut step)?,
            Task::Delete => self.step_delete(records, size_bytes, &mut step)?,
            Task::Merge => self.step_merge(records, context, budget, &mut step)?,
        }
        Ok(step)
    }

    /// Adds the changed manifest to the step's writes. Also sends it to the state machine if the
    /// runs end exactly at the end of a memtable, because only whole memtables can be replaced with
    /// runs.
    fn commit_manifest(&mut self, step: &mut IndexStep) {
        step.ops.push(self.manifest.op());
        if self.manifest.indexed == self.boundary {
            step.update = Some(self.publish());
        }
    }

    /// Builds the next update, and protects its runs from deletion until a later one is adopted.
    fn publish(&mut self) -> IndexUpdate {
        self.cache.resize(self.options.scaled_to(&self.manifest).cache_size_bytes / 4);
        self.cache.retain(&self.manifest.runs);
        let number = self.published.back().map_or(0, |(number, _)| number + 1);
        self.published.push_back((number, self.manifest.runs.iter().map(|run| run.id).collect()));
        IndexUpdate { loaded: self.loaded, number, manifest: self.manifest.clone() }
    }

    fn new_run_id(&mut self) -> u64 {
        self.last_run_id += 1;
        self.last_run_id
    }

    /// Finds the runs that have rows but are not in the manifest, and the highest id in use.
    fn find_orphans(&mut self, records: &dyn Records) -> Result<(), Damage> {
        loop {
            let first = row_key(self.last_run_id + 1, 0);
            let end = row_key(u64::MAX / 2, 0);
            let mut found = None;
            records.scan(TableId::Index, &first, Some(&end), &mut |key, _| {
                found = key.first_chunk::<8>().map(|id| big_endian(id));
                ControlFlow::Break(())
            })?;
            let Some(id) = found else { return Ok(()) };
            self.last_run_id = id;
            if self.manifest.runs.iter().all(|run| run.id != id) {
                self.obsolete.push(id);
            }
        }
    }

    /// The index in `obsolete` of a run that is no longer read.
    fn deletable(&self) -> Option<usize> {
        let is_read = |id: &u64| {
            self.published.iter().any(|(_, runs)| runs.contains(id))
                || self.purge.as_ref().is_some_and(|purge| purge.reads(*id))
        };
        self.obsolete.iter().position(|id| !is_read(id))
    }

    fn step_delete(
        &mut self,
        records: &dyn Records,
        size_bytes: usize,
        step: &mut IndexStep,
    ) -> Result<(), Damage> {
        // A step deletes as much as a step writes. Otherwise space would return slower than it goes.
        let mut left =
            size_bytes.max(self.options.commit_size_bytes).saturating_mul(self.backlog_factor());
        while left > 0
            && let Some(at) = self.deletable()
        {
            let first = row_key(self.obsolete[at], 0);
            let end = row_key(self.obsolete[at] + 1, 0);
            records.scan(TableId::Index, &first, Some(&end), &mut |key, row| {
                let key = Bytes::copy_from_slice(key);
                step.ops.push(TableOp::Delete { table: TableId::Index, key });
                left = left.saturating_sub(row.len().max(1));
                if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            // A scan that ends within the allowance has reached the run's last row.
            if left > 0 {
                self.obsolete.remove(at);
            }
        }
        Ok(())
    }
}

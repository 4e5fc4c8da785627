//! Maintains the key index with the [`Indexer`], and removes the records that compactions drop.
//!
//! Invariants:
//! - `MachineLane` receives a new list of the index's runs only after that list is durable;
//! - with a disk reserve, a write of the index starts only if it fits;
//! - a removal waits for space only while the table is pinned, when it cannot free any.

use kvraft_base::{DiskError, DiskErrorKind, Index, Instant, Position, TableId, TableOp};
use kvraft_kv::{
    CompactedRecords, IndexContext, IndexRequest, IndexStatus, IndexStep, IndexWork, Indexer,
    RemovalQueue, StateError,
};
use kvraft_store::{TableError, is_record_damage};

use crate::{
    budget::Purpose,
    lanes::table::{WRITE_RETRY_INTERVAL, repair::Repair, storage::Storage},
    messages::{Fatal, LaneOutput, MachineIn},
};

#[derive(Debug)]
pub(super) struct IndexUpkeep {
    indexer: Indexer,
    removing: RemovalQueue,
    /// The step that waits for space, and when to retry it.
    postponed: Option<(IndexStep, Instant)>,
    /// When to retry a removal that waits for a backup or snapshot to end.
    removal_retry_at: Option<Instant>,
    /// Whether a defragmentation waits until all dead entries are dropped.
    pub(super) is_defragmenting: bool,
}

impl IndexUpkeep {
    pub(super) fn new(applied: Position) -> Self {
        let indexer = Indexer::from_table(applied);
        let removing = RemovalQueue::from_table(applied);
        Self { indexer, removing, postponed: None, removal_retry_at: None, is_defragmenting: false }
    }

    pub(super) fn indexer(&self) -> &Indexer {
        &self.indexer
    }

    pub(super) fn removing(&self) -> &RemovalQueue {
        &self.removing
    }

    pub(super) fn on_removed(&mut self, now: Instant, removed: CompactedRecords) {
        self.removing.add(now, removed);
    }

    pub(super) fn on_request(&mut self, now: Instant, request: IndexRequest) {
        self.indexer.on_request(now, request);
    }

    /// Whether the table may still have records that were compacted by entries up to `upto`.
    pub(super) fn has_compacted(&self, upto: Index) -> bool {
        self.removing.has_any(upto) || self.indexer.has_compacted(upto)
    }

    pub(super) fn deadline(&self) -> Instant {
        let step_at = self.postponed.as_ref().map_or(Instant::NEVER, |(_, retry_at)| *retry_at);
        step_at.min(self.removal_retry_at.unwrap_or(Instant::NEVER))
    }

    pub(super) fn is_removal_due(&self, storage: &Storage, now: Instant) -> bool {
        match self.removal_retry_at {
            Some(retry_at) => retry_at <= now,
            None => self.removing.is_due(now, storage.checkpointed()),
        }
    }

    pub(super) fn status(&self, storage: &Storage) -> IndexStatus {
        let status = self.indexer.status();
        let is_lacking = |needed: &u64| *needed > room_bytes(storage, IndexWork::Optional);
        IndexStatus { needed_bytes: status.needed_bytes.filter(is_lacking), ..status }
    }

    pub(super) fn has_work(&self, storage: &Storage, repair: &Repair, now: Instant) -> bool {
        if let Some((_, retry_at)) = self.postponed {
            return retry_at <= now;
        }
        !repair.blocks_index()
            && self.indexer.has_work(self.context(storage, now, &|work| room_bytes(storage, work)))
    }

    /// The result of dropping the entries that were purged up to `purged`, once it is known.
    pub(super) fn reclaimed(
        &self,
        storage: &Storage,
        now: Instant,
        purged: i64,
    ) -> Option<Result<(), DiskError>> {
        let result = self
            .indexer
            .reclaimed(purged, self.context(storage, now, &|work| room_bytes(storage, work)))?;
        Some(result.map_err(|needed_bytes| DiskError {
            kind: DiskErrorKind::Full,
            operation: "merge",
            path: "table".to_owned(),
            detail: format!(
                "no space to merge the key index: its copy takes up to {needed_bytes} bytes, and \
                 must fit twice"
            ),
        }))
    }

    fn context<'a>(
        &self,
        storage: &Storage,
        now: Instant,
        room_bytes: &'a dyn Fn(IndexWork) -> u64,
    ) -> IndexContext<'a> {
        // Dead entries count towards the quota, so they must go before they make puts fail.
        let dead_bytes_max =
            if self.is_defragmenting { 0 } else { storage.quota_left_bytes().unwrap_or(0) };
        let checkpointed = storage.checkpointed();
        let is_removing = !self.removing.is_empty();
        IndexContext { now, checkpointed, is_removing, room_bytes, dead_bytes_max }
    }

    /// Removes about `size_bytes` of compacted records, or fewer if their copied pages may not fit.
    pub(super) fn remove(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        size_bytes: usize,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let checkpointed = storage.checkpointed();
        let budget = storage.tight_budget(0);
        let is_short = budget.is_some_and(|it| !it.fits(Purpose::Reclaim, it.removal_bytes_max()));
        if is_short && storage.table.is_pinned() {
            self.removal_retry_at = Some(now + WRITE_RETRY_INTERVAL);
            return Ok(());
        }
        self.removal_retry_at = None;
        let mut limit =
            budget.map(|budget| (storage.table.copied_pages(), budget.removal_bytes_max()));
        let mut next = || {
            if limit.as_ref().is_some_and(|(copied, bytes_max)| copied.size_bytes() > *bytes_max) {
                return None;
            }
            let key = self.removing.next_key(now, checkpointed)?;
            if let Some((copied, _)) = &mut limit {
                copied.add(TableId::Records, &key);
            }
            Some(key)
        };
        storage.table.remove(TableId::Records, &mut next, size_bytes)?;
        storage.release_view(out);
        storage.on_written(now, out)
    }

    /// Runs one step of the indexer.
    pub(super) fn run(
        &mut self,
        storage: &mut Storage,
        repair: &mut Repair,
        now: Instant,
        size_bytes: usize,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let room_bytes = &|work| room_bytes(storage, work);
        let context = self.context(storage, now, room_bytes);
        let reader = storage.table.reader();
        let step = match self.postponed.take() {
            Some((step, _)) => Ok(step),
            None => {
                self.indexer.step(&reader.view().map_err(TableError::from)?, context, size_bytes)
            }
        };
        let is_blocked = matches!(&step, Err(StateError::Damage(it)) if is_record_damage(it));
        repair.on_index_step(is_blocked);
        let IndexStep { ops, update, removed, is_merge } = match step {
            Ok(step) if fits(storage, &step)? => step,
            Ok(step) => {
                self.postponed = Some((step, now + WRITE_RETRY_INTERVAL));
                return release_retained_pages(storage, now, out);
            }
            // The table has noted the damaged record for repair. This step is retried afterwards.
            Err(_) if is_blocked => return Ok(()),
            Err(StateError::Damage(damage)) => {
                // Mark the table as damaged so that the next start rebuilds it. Startup reads
                // little of the index, so it might not detect this damage itself.
                reader.mark_damaged(&damage);
                return Err(TableError::from(damage).into());
            }
            Err(unsupported) => return Err(unsupported.into()),
        };
        if !ops.is_empty() {
            let before_bytes = storage.table.space().in_use_bytes;
            storage.table.write_rows(&ops)?;
            if is_merge {
                let after_bytes = storage.table.space().in_use_bytes;
                storage.merge_bytes =
                    (storage.merge_bytes + after_bytes).saturating_sub(before_bytes);
            }
            storage.release_view(out);
            storage.on_written(now, out)?;
        }
        if !self.indexer.has_temporary_rows() {
            storage.merge_bytes = 0;
            storage.report_space(out);
        }
        out.extend(update.map(|update| LaneOutput::Machine(MachineIn::Indexed(Box::new(update)))));
        if let Some(removed) = removed {
            self.removing.add(now, removed);
        }
        Ok(())
    }
}

/// Frees the pages that a finished backup or snapshot retained. redb does so only in a commit.
fn release_retained_pages(
    storage: &mut Storage,
    now: Instant,
    out: &mut Vec<LaneOutput>,
) -> Result<(), Fatal> {
    let table = &storage.table;
    if table.is_pinned() || !table.has_retained_pages() || !storage.admit_commit(0)? {
        return Ok(());
    }
    storage.table.write_rows(&[])?;
    storage.release_view(out);
    storage.on_written(now, out)
}

/// Whether a step fits. One that reuses free pages still needs a margin, because a page that was
/// never written is not allocated on disk.
fn fits(storage: &Storage, step: &IndexStep) -> Result<bool, TableError> {
    let puts = step.ops.iter().filter(|op| matches!(op, TableOp::Put { .. }));
    // A row may fill only half of its pages, and the free pages are only an estimate.
    let size_bytes = 2 * puts.map(TableOp::size_bytes).sum::<usize>() as u64;
    let table = &storage.table;
    let free_bytes = if table.has_retained_pages() { 0 } else { table.file_space().free_bytes() };
    let growth_bytes = size_bytes.saturating_sub(free_bytes / 2);
    Ok(step.ops.is_empty() || storage.admit_commit(growth_bytes.min(step.pages_bytes()))?)
}

/// The space for `work`, on the disk and in the table's file.
fn room_bytes(storage: &Storage, work: IndexWork) -> u64 {
    let budget = storage.budget();
    let for_puts = budget.available(Purpose::Put);
    let on_disk = match work {
        IndexWork::Flush => budget.available(Purpose::Deletion),
        // Only a rewrite returns the merge's space to the disk, and it copies the output again.
        IndexWork::Reclaim => for_puts.max(budget.available(Purpose::Reclaim) / 2),
        IndexWork::Optional => for_puts,
    };
    if !budget.has_free_pages {
        return on_disk;
    }
    let in_file = budget.spare_pages_bytes(storage.table.file_space());
    on_disk.saturating_add(in_file.unwrap_or(0))
}

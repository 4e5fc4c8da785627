//! Runs the [`Indexer`](kvraft_kv::Indexer) on the lane's table.
//!
//! Invariant: `MachineLane` receives a new list of the key index's sorted runs only after that list
//! is durable.

use kvraft_base::{Disk, DiskError, DiskErrorKind, Instant};
use kvraft_kv::{IndexContext, IndexStatus, IndexStep, StateError};
use kvraft_store::{Options, Table, TableError, is_record_damage};

use super::{TableLane, has_room, postponed::RETRY_INTERVAL, quota_left_bytes};
use crate::messages::{Fatal, LaneOutput, MachineIn};

impl TableLane {
    /// The size and progress of the key index on disk.
    #[must_use]
    pub fn index_status(&self) -> IndexStatus {
        let status = self.indexer.status();
        let is_lacking = |needed: &u64| {
            *needed > room_bytes(&*self.disk, &self.options, &self.table, self.set_aside_bytes)
        };
        IndexStatus { needed_bytes: status.needed_bytes.filter(is_lacking), ..status }
    }

    pub(super) fn has_index_work(&self, now: Instant) -> bool {
        if let Some((_, retry_at)) = self.postponed.index_step {
            return retry_at <= now;
        }
        if self.repair.is_index_blocked && self.has_damaged_records() {
            return false;
        }
        let room_bytes =
            &|| room_bytes(&*self.disk, &self.options, &self.table, self.set_aside_bytes);
        self.indexer.has_work(self.index_context(now, room_bytes))
    }

    /// The result of dropping the entries that were purged up to `purged`, once it is known.
    pub(super) fn index_reclaimed(
        &self,
        now: Instant,
        purged: i64,
    ) -> Option<Result<(), DiskError>> {
        let room_bytes =
            &|| room_bytes(&*self.disk, &self.options, &self.table, self.set_aside_bytes);
        let result = self.indexer.reclaimed(purged, self.index_context(now, room_bytes))?;
        Some(result.map_err(|needed_bytes| DiskError {
            kind: DiskErrorKind::Full,
            operation: "merge",
            path: "table".to_owned(),
            detail: format!(
                "no space to merge the key index: up to {needed_bytes} bytes beyond the disk \
                 reserve are needed"
            ),
        }))
    }

    fn index_context<'a>(&self, now: Instant, room_bytes: &'a dyn Fn() -> u64) -> IndexContext<'a> {
        // Dead entries count towards the quota, so they must go before they make puts fail.
        let left_bytes = quota_left_bytes(&self.options, &self.table, self.merge_bytes);
        let dead_bytes_max =
            left_bytes.filter(|_| !self.defragmentation.is_merging_index()).unwrap_or(0);
        let (checkpointed, is_removing) = (self.checkpointed(), !self.removing.is_empty());
        IndexContext { now, checkpointed, is_removing, room_bytes, dead_bytes_max }
    }

    pub(super) fn run_index_slice(
        &mut self,
        now: Instant,
        size_bytes: usize,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let room_bytes =
            &|| room_bytes(&*self.disk, &self.options, &self.table, self.set_aside_bytes);
        let context = self.index_context(now, room_bytes);
        let reader = self.table.reader();
        let step = match self.postponed.index_step.take() {
            Some((step, _)) => Ok(step),
            None => {
                self.indexer.step(&reader.view().map_err(TableError::from)?, context, size_bytes)
            }
        };
        self.repair.is_index_blocked =
            matches!(&step, Err(StateError::Damage(it)) if is_record_damage(it));
        let IndexStep { ops, update, removed, is_merge } = match step {
            Ok(step) if self.fits_index_step(&step)? => step,
            Ok(step) => {
                self.postponed.index_step = Some((step, now + RETRY_INTERVAL));
                return Ok(());
            }
            // The table has noted the damaged record for repair. This step is retried afterwards.
            Err(_) if self.repair.is_index_blocked => return Ok(()),
            Err(StateError::Damage(damage)) => {
                // Mark the table as damaged so that the next start rebuilds it. Startup reads
                // little of the index, so it might not detect this damage itself.
                reader.mark_damaged(&damage);
                return Err(TableError::from(damage).into());
            }
            Err(unsupported) => return Err(unsupported.into()),
        };
        if !ops.is_empty() {
            let before_bytes = self.table.space().in_use_bytes;
            self.table.write_rows(&ops)?;
            if is_merge {
                let after_bytes = self.table.space().in_use_bytes;
                self.merge_bytes = (self.merge_bytes + after_bytes).saturating_sub(before_bytes);
            }
            // `Checkpointed` makes `MachineLane` drop its view of the table, which frees the pages
            // of deleted rows.
            out.push(LaneOutput::Machine(MachineIn::Checkpointed(self.table.applied())));
            self.on_table_written(now, out)?;
        }
        if !self.indexer.has_temporary_rows() {
            self.merge_bytes = 0;
            self.report_space(out);
        }
        out.extend(update.map(|update| LaneOutput::Machine(MachineIn::Indexed(Box::new(update)))));
        if let Some(removed) = removed {
            self.removing.add(now, removed);
        }
        Ok(())
    }
}

/// The free space beyond the reserve and the space for deletions, on the disk and in the table's
/// file. It is positive whenever puts may use that file, so index flushes do not stop before puts.
fn room_bytes(disk: &dyn Disk, options: &Options, table: &Table, set_aside_bytes: u64) -> u64 {
    let on_disk = disk.free_bytes().unwrap_or(u64::MAX).saturating_sub(options.reserve_size_bytes);
    // A merge that used the file's own reserve would be abandoned, and then planned again.
    let spare = table.file_space().free_bytes().saturating_sub(options.reserve_size_bytes);
    let in_file = if has_room(options, table) { spare.max(1) } else { 0 };
    on_disk.saturating_sub(set_aside_bytes).saturating_add(in_file)
}

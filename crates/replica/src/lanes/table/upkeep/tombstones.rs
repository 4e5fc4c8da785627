//! Exempts the tombstones of the compacted revision from the quota: see [`RetainedTombstones`].

use kvraft_base::{Index, Instant};
use kvraft_kv::{RetainedTombstones, StateError, WorkBudget};
use kvraft_store::is_record_damage;

use super::index::IndexUpkeep;
use crate::{
    lanes::table::{WRITE_RETRY_INTERVAL, storage::Storage},
    messages::{Fatal, LaneOutput},
};

#[derive(Debug, Default)]
pub(super) struct TombstoneUpkeep {
    /// The log index of the last compaction, or 0 if it predates the opening of the table.
    compaction: Index,
    measurement: RetainedTombstones,
    is_measured: bool,
    not_before: Instant,
}

impl TombstoneUpkeep {
    pub(super) fn on_compaction(&mut self, at: Index) {
        *self = Self { compaction: at.max(self.compaction), ..Self::default() };
    }

    /// The previous measurement stays in force until its tombstones have left the table.
    pub(super) fn is_due(&self, storage: &Storage, index: &IndexUpkeep, now: Instant) -> bool {
        storage.options.quota_size_bytes > 0
            && !self.is_measured
            && self.not_before <= now
            && self.compaction <= storage.checkpointed()
            && !index.has_compacted(self.compaction)
            && !index.indexer().has_temporary_rows()
    }

    pub(super) fn run(
        &mut self,
        storage: &mut Storage,
        index: &IndexUpkeep,
        now: Instant,
        size_bytes: usize,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let table = &storage.table;
        let budget = &mut WorkBudget::of_bytes(size_bytes);
        let space_of = |key: &[u8], size_bytes| table.record_space(key, size_bytes);
        match self.measurement.measure(&table.reader().view()?, &space_of, budget) {
            // The table has noted the damaged record for repair.
            Err(StateError::Damage(damage)) if is_record_damage(&damage) => {
                self.not_before = now + WRITE_RETRY_INTERVAL
            }
            result => self.is_measured = result?,
        }
        if self.is_measured {
            // Once the records are in segments, the table's file holds little but the index.
            let has_only_index = table.has_segments() && !table.is_migrating();
            let index_bytes = if has_only_index {
                table.file_space().in_use_bytes
            } else {
                index.indexer().status().size_bytes
            };
            storage.tombstones_bytes = self.measurement.size_bytes(index_bytes);
            storage.report_space(out);
        }
        Ok(())
    }
}

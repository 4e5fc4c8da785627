//! Measures the tombstones of the compacted revision, in slices.
//!
//! As in etcd, a compaction keeps them for watchers. Only a compaction after a further write drops
//! them, so a quota that counted them could stay exceeded forever. With long keys, a table can thus
//! reach about twice its quota.

use std::ops::ControlFlow;

use kvraft_base::{Records, TableId};

use crate::types::{
    disk_cost,
    meta::Meta,
    rev_key::RevKey,
    span::successor,
    version::{StateError, Versions},
    work_budget::WorkBudget,
};

/// One measurement of a table's retained tombstones.
#[derive(Debug, Default)]
pub struct RetainedTombstones {
    /// The compacted revision, and the row at which the measurement continues.
    cursor: Option<(i64, Vec<u8>)>,
    records_bytes: u64,
    index_bytes_max: u64,
}

impl RetainedTombstones {
    /// Continues measuring, and returns true when it is done. `space_of` returns the space of a
    /// record with this row key and size.
    ///
    /// # Errors
    /// [`StateError`] if a row cannot be read. The call can be repeated.
    pub fn measure(
        &mut self,
        records: &dyn Records,
        space_of: &dyn Fn(&[u8], usize) -> u64,
        budget: &mut WorkBudget,
    ) -> Result<bool, StateError> {
        let first_row = |main| RevKey { main, sub: 0, tombstone: false }.encode();
        let (revision, next) = match &mut self.cursor {
            Some(cursor) => cursor,
            none => {
                let meta = Meta::load(records, Versions::OF_BUILD)?.unwrap_or(Meta::FRESH);
                let revision = meta.compacted.max(0);
                none.insert((revision, first_row(revision).to_vec()))
            }
        };
        let first = next.clone();
        let end = first_row(revision.saturating_add(1));
        let mut is_done = true;
        records.scan(TableId::Records, &first, Some(&end), &mut |row_key, row| {
            if RevKey::decode(row_key).is_ok_and(|it| it.tombstone) {
                self.records_bytes += space_of(row_key, row.len());
                // A tombstone holds little more than its key.
                self.index_bytes_max += disk_cost::index_entries(1, row.len() as u64);
            }
            *next = successor(row_key);
            budget.spend_put(row.len());
            is_done = !budget.is_spent();
            if is_done { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(is_done)
    }

    /// The space of the tombstones and their entries in an index that takes `index_bytes` in all.
    #[must_use]
    pub fn size_bytes(&self, index_bytes: u64) -> u64 {
        self.records_bytes + self.index_bytes_max.min(index_bytes)
    }
}

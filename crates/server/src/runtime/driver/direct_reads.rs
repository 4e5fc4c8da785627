//! Reads the pairs of large responses from the table on the blocking pool, off the core thread.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kvraft_base::{Damage, Records, RowVisitor, TableId};
use kvraft_kv::{PairBatch, StoredPairs};
use kvraft_store::{TableReader, TableView};
use parking_lot::Mutex;

use super::read_ahead::{in_parallel, part_size};
use crate::disk::page_cache;

/// The table that the state machine currently reads.
#[derive(Debug, Default)]
pub(super) struct DirectReads {
    /// `None` once the core has stopped, so that the table can be opened again.
    table: Mutex<Option<TableReader>>,
    /// Whether the last batch needed the disk. The next one is then read on several threads.
    is_cold: AtomicBool,
}

impl DirectReads {
    pub(super) fn set_table(&self, table: Option<TableReader>) {
        *self.table.lock() = table;
    }

    /// Calls [`PairBatch::read_stored`], which may block.
    pub(super) fn read(&self, batch: PairBatch) -> (StoredPairs, Option<PairBatch>) {
        let table = self.table.lock().clone();
        match table.and_then(|table| table.view().ok()) {
            Some(view) => batch.read_stored(&AdaptiveReads { view, is_cold: &self.is_cold }),
            // An empty table leaves all pairs to the core, which reports the cause.
            None => batch.read_stored(&kvraft_base::MemoryTable::default()),
        }
    }
}

/// A view that spreads a bulk read over several threads after a page cache miss.
struct AdaptiveReads<'a> {
    view: TableView,
    is_cold: &'a AtomicBool,
}

impl Records for AdaptiveReads<'_> {
    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        self.view.read(table, key)
    }

    fn scan(
        &self,
        table: TableId,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        self.view.scan(table, first, end, visit)
    }

    fn read_unverified(&self, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        let is_cold = self.is_cold.load(Ordering::Relaxed);
        let parts = keys.chunks(if is_cold { part_size(keys.len()) } else { usize::MAX });
        let parts =
            in_parallel(parts, |keys| (self.view.read_unverified(keys), page_cache::take_miss()));
        self.is_cold.store(parts.iter().any(|(_, has_missed)| *has_missed), Ordering::Relaxed);
        parts.into_iter().flat_map(|(rows, _)| rows).collect()
    }
}

//! Reads the pairs of large responses from the table on the blocking pool, off the core thread.
//!
//! A response is in key order, so its records are scattered over the segments. While reads miss the
//! page cache, each batch therefore first requests all records of the next one from the system. The
//! disk loads them concurrently while this batch is sent, and they take no memory of the process.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
};

use bytes::Bytes;
use kvraft_base::MemoryTable;
use kvraft_kv::{PairBatch, StoredPairs};
use kvraft_store::{TableReader, TableView};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::read_ahead::{in_parallel, part_size};
use crate::{disk::page_cache, os::blocking::in_background};

/// The most batches that are read at once. Each occupies a thread of the blocking pool.
const READER_COUNT_MAX: usize = 8;

/// The number of batches that prefetch after a miss. Successful prefetching hides further misses,
/// so it must not stop at the first batch that has none.
const PREFETCH_BATCH_COUNT: u32 = 256;

/// Most index rows are cached even if the records are not, so fewer do not justify a thread.
const LOOKUPS_PER_THREAD_MIN: usize = 16;

/// The table that the state machine currently reads.
#[derive(Debug)]
pub(super) struct DirectReads {
    /// `None` once the core has stopped, so that the table can be opened again.
    table: Mutex<Option<TableReader>>,
    /// The number of batches that will still prefetch. A lost update only shifts that end.
    prefetch_count: AtomicU32,
    /// Whether the last prefetch waited for index rows. The next one then uses several threads.
    is_index_cold: AtomicBool,
    readers: Arc<Semaphore>,
}

impl Default for DirectReads {
    fn default() -> Self {
        Self {
            table: Mutex::default(),
            prefetch_count: AtomicU32::default(),
            is_index_cold: AtomicBool::default(),
            readers: Arc::new(Semaphore::new(READER_COUNT_MAX)),
        }
    }
}

impl DirectReads {
    pub(super) fn set_table(&self, table: Option<TableReader>) {
        *self.table.lock() = table;
    }

    /// Reads a batch on the blocking pool, in order of arrival.
    pub(super) async fn read_in_background(
        self: Arc<Self>,
        batch: PairBatch,
    ) -> (StoredPairs, Option<PairBatch>) {
        if batch.has_events() {
            // Only the core can read events, so this call does not block.
            return batch.read_stored(&MemoryTable::default());
        }
        // The closure owns the permit, because it keeps running if the caller is cancelled.
        let permit = Arc::clone(&self.readers).acquire_owned().await;
        in_background(move || {
            let _permit = permit;
            self.read(batch)
        })
        .await
    }

    /// Calls [`PairBatch::read_stored`], which may block.
    fn read(&self, batch: PairBatch) -> (StoredPairs, Option<PairBatch>) {
        let table = self.table.lock().clone();
        let Some(view) = table.and_then(|table| table.view().ok()) else {
            // An empty table leaves all pairs to the core, which reports the cause.
            return batch.read_stored(&MemoryTable::default());
        };
        if let Some(left) = self.prefetch_count.load(Relaxed).checked_sub(1) {
            self.prefetch_count.store(left, Relaxed);
            self.prefetch(&view, &batch.prefetch_keys());
        }
        let read = batch.read_stored(&view);
        if page_cache::take_miss() {
            self.prefetch_count.store(PREFETCH_BATCH_COUNT, Relaxed);
        }
        read
    }

    fn prefetch(&self, view: &TableView, keys: &[Bytes]) {
        let keys_per_thread = match self.is_index_cold.load(Relaxed) {
            true => part_size(keys.len()).max(LOOKUPS_PER_THREAD_MIN),
            false => usize::MAX,
        };
        let misses = in_parallel(keys.chunks(keys_per_thread), |keys| {
            // The core reports the damage when the response needs these records.
            view.prefetch_records(keys).ok();
            page_cache::take_miss()
        });
        self.is_index_cold.store(misses.contains(&true), Relaxed);
    }
}

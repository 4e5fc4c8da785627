//! Turns changes in revision order into rows in key order, in bounded memory.
//!
//! The rows are in a temporary file without a name, so it disappears even if the process is killed.
//! A restore would instead hold every leased key in memory. The cost of sorting is that the whole
//! backup is read, even for one key.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use redb::{
    Database, ReadableDatabase as _, ReadableTable as _, TableDefinition, backends::FileBackend,
};

use super::KeyRange;
use crate::file::TEMPORARY_FAILED;

const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");

const CACHE_SIZE_BYTES: usize = 8 << 20;

/// Changes are written in sorted batches of this size, which touch fewer pages.
const BATCH_SIZE_BYTES: usize = 16 << 20;

/// The memory of a pending change besides its key and row.
const CHANGE_SIZE_BYTES: usize = 128;

/// Collects the latest row of each key.
pub(crate) struct LatestRows {
    rows: SortedRows,
    batch: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    batch_size_bytes: usize,
}

/// The latest row of each key that was not deleted.
#[derive(Debug)]
pub(crate) struct SortedRows {
    database: Database,
    size_bytes: u64,
}

impl LatestRows {
    pub(crate) fn new() -> Result<Self> {
        let file = tempfile::tempfile().context(TEMPORARY_FAILED)?;
        let backend = FileBackend::new(file);
        let database =
            Database::builder().set_cache_size(CACHE_SIZE_BYTES).create_with_backend(backend);
        let rows = SortedRows { database: database.context(TEMPORARY_FAILED)?, size_bytes: 0 };
        Ok(Self { rows, batch: BTreeMap::new(), batch_size_bytes: 0 })
    }

    /// Replaces a key's row, or deletes it.
    pub(crate) fn set(&mut self, key: &[u8], row: Option<&[u8]>) -> Result<()> {
        self.batch_size_bytes += key.len() + row.map_or(0, <[u8]>::len) + CHANGE_SIZE_BYTES;
        self.batch.insert(key.to_vec(), row.map(<[u8]>::to_vec));
        if self.batch_size_bytes >= BATCH_SIZE_BYTES {
            self.flush().context(TEMPORARY_FAILED)?;
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Result<SortedRows> {
        self.flush().context(TEMPORARY_FAILED)?;
        Ok(self.rows)
    }

    fn flush(&mut self) -> Result<()> {
        let transaction = self.rows.database.begin_write()?;
        let mut table = transaction.open_table(ROWS)?;
        for (key, row) in std::mem::take(&mut self.batch) {
            let size_of = |row: &[u8]| (key.len() + row.len()) as u64;
            let replaced = match &row {
                Some(row) => table.insert(&key[..], &row[..])?,
                None => table.remove(&key[..])?,
            };
            self.rows.size_bytes += row.as_deref().map_or(0, size_of);
            self.rows.size_bytes -= replaced.map_or(0, |row| size_of(row.value()));
        }
        drop(table);
        self.batch_size_bytes = 0;
        Ok(transaction.commit()?)
    }
}

/// A callback that receives a key and its row, and returns whether to continue.
type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<bool> + 'a;

impl SortedRows {
    /// The size of all keys and rows.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Visits the rows of a range in key order.
    pub(crate) fn scan(&self, range: &KeyRange, visit: &mut Visitor<'_>) -> Result<()> {
        let table = self.database.begin_read()?.open_table(ROWS)?;
        for entry in table.range(&range.first[..]..)? {
            let (key, row) = entry?;
            if !range.contains(key.value()) || !visit(key.value(), row.value())? {
                break;
            }
        }
        Ok(())
    }
}

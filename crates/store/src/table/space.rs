//! Tracks a table's size on disk, and the part of it that the rows use.
//!
//! redb never moves a row, so the file does not shrink after deletions. Deciding whether to rewrite
//! it requires knowing how much space that would reclaim, which redb can report only by reading
//! every row.
//!
//! The space in use is an estimate that is stored with every commit. It assumes full pages, as if
//! rows were inserted in key order and shared each page with rows of the same size.
//!
//! Invariant: the estimate is stored with the applied position at which it was taken. Earlier
//! builds do not update it, so the rows are recounted if the position differs.

use std::ops::ControlFlow;

use kvraft_base::{Damage, Position, Reader, Writer};
use redb::{ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};

use super::{Definition, Store, changes::RowTable, view::TableView};

/// Disk usage in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// The size of the files.
    pub size_bytes: u64,
    /// The approximate space that the rows use.
    pub in_use_bytes: u64,
}

impl Space {
    /// The approximate space that a defragmentation would reclaim.
    #[must_use]
    pub fn free_bytes(self) -> u64 {
        self.size_bytes.saturating_sub(self.in_use_bytes)
    }
}

/// The estimated space that a table's rows use, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RowSpace(pub(super) u64);

impl RowSpace {
    pub(super) fn add(&mut self, key: &[u8], value_size: usize) {
        self.0 += row_space(key.len() + value_size);
    }

    pub(super) fn remove(&mut self, key: &[u8], value_size: usize) {
        self.0 = self.0.saturating_sub(row_space(key.len() + value_size));
    }

    /// Stores the estimate in the transaction that changed it.
    pub(super) fn record(
        self,
        transaction: &WriteTransaction,
        applied: Position,
    ) -> Result<(), redb::Error> {
        let mut writer = Writer::new();
        applied.encode(&mut writer);
        writer.u64(self.0);
        transaction.open_table(SPACE)?.insert(ESTIMATE_KEY, writer.as_slice())?;
        Ok(())
    }

    /// Loads the stored estimate, or counts the rows if it is missing or stale.
    pub(super) fn of(store: &std::sync::Arc<Store>, applied: Position) -> Result<Self, Damage> {
        match recorded(store).map_err(|error| store.fault(&error))? {
            Some((at, space)) if at == applied => Ok(space),
            Some(_) | None => Self::count(&TableView::begin(std::sync::Arc::clone(store))?),
        }
    }

    fn count(view: &TableView) -> Result<Self, Damage> {
        let mut space = Self::default();
        for table in RowTable::all() {
            view.scan_rows(table, &[], None, &mut |key, value| {
                space.add(key, value.len());
                ControlFlow::Continue(())
            })?;
        }
        Ok(space)
    }
}

fn recorded(store: &Store) -> Result<Option<(Position, RowSpace)>, redb::Error> {
    let table = match store.database.begin_read()?.open_table(SPACE) {
        Ok(table) => table,
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let Some(value) = table.get(ESTIMATE_KEY)? else { return Ok(None) };
    let mut reader = Reader::new(bytes::Bytes::copy_from_slice(value.value()));
    // A value in another format was written by another build, so the rows are recounted.
    let read = Position::decode(&mut reader).and_then(|at| Ok((at, reader.u64("row space")?)));
    Ok(read.ok().map(|(at, bytes)| (at, RowSpace(bytes))))
}

/// Estimated space for a row of `size` bytes. A row that exceeds a page gets its own allocation,
/// rounded up to a power-of-two number of pages. When rows are inserted in order, as records and
/// copied rows are, each page is filled before the next.
pub(super) fn row_space(size: usize) -> u64 {
    let size = (size + ROW_OVERHEAD_BYTES) as u64;
    match (PAGE_BYTES - PAGE_OVERHEAD_BYTES) / size {
        0 => PAGE_BYTES * (size + PAGE_OVERHEAD_BYTES).div_ceil(PAGE_BYTES).next_power_of_two(),
        most => PAGE_BYTES / most,
    }
}

/// A redb table that is local to this file. It is not part of the state or of any snapshot.
const SPACE: Definition = TableDefinition::new("space");
/// The key of the estimate. Earlier builds stored an estimate up to twice as high under "rows", so
/// that key is not reused.
const ESTIMATE_KEY: &[u8] = b"need";
/// Size of a redb page.
pub(super) const PAGE_BYTES: u64 = super::sums::BLOCK_SIZE;
const PAGE_OVERHEAD_BYTES: u64 = 4;
/// Size of a row's key and value lengths.
const ROW_OVERHEAD_BYTES: usize = 8;

//! A consistent view of one committed table state, for many reads.
//!
//! Opening a read transaction and a table costs more than the read itself, and a view pays that
//! cost only once. Later commits are not visible in it.
//!
//! redb retains the pages of a live view, so the holder must drop it at every checkpoint, or the
//! file grows.

use std::{
    fmt,
    ops::Bound,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use kvraft_base::{Damage, Records, RowVisitor, TableId};
use redb::{ReadOnlyTable, ReadTransaction, ReadableDatabase};

use super::{Store, definition};

type Rows = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// One committed state of the table. It keeps the file open, like [`super::TableReader`].
pub struct TableView {
    transaction: ReadTransaction,
    /// Opened lazily, and ordered like [`TableId::ALL`]. Uses `OnceLock` because the server shares
    /// a view with the prefetch threads.
    tables: [OnceLock<Rows>; TableId::ALL.len()],
    store: Arc<Store>,
}

impl fmt::Debug for TableView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TableView").field("store", &self.store).finish_non_exhaustive()
    }
}

impl TableView {
    pub(super) fn begin(store: Arc<Store>) -> Result<Self, Damage> {
        let transaction = store.database.begin_read().map_err(|error| store.fault(&error))?;
        Ok(Self { transaction, tables: Default::default(), store })
    }

    fn rows(&self, table: TableId) -> Result<&Rows, Damage> {
        let cell = &self.tables[table as usize];
        if let Some(rows) = cell.get() {
            return Ok(rows);
        }
        let opened = self.transaction.open_table(definition(table));
        let opened = opened.map_err(|error| self.store.fault(&error))?;
        Ok(cell.get_or_init(|| opened))
    }
}

impl Records for TableView {
    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        let found = self.rows(table)?.get(key).map_err(|error| self.store.fault(&error))?;
        Ok(found.map(|value| Bytes::copy_from_slice(value.value())))
    }

    fn scan(
        &self,
        table: TableId,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        scan(&self.store, self.rows(table)?, first, end, visit)
    }
}

/// Each call opens its own transaction.
impl Records for Store {
    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        let read = || -> Result<_, redb::Error> {
            let rows = self.database.begin_read()?.open_table(definition(table))?;
            Ok(rows.get(key)?.map(|value| Bytes::copy_from_slice(value.value())))
        };
        read().map_err(|error| self.fault(&error))
    }

    fn scan(
        &self,
        table: TableId,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        let transaction = self.database.begin_read().map_err(|error| self.fault(&error))?;
        let rows = transaction.open_table(definition(table)).map_err(|error| self.fault(&error))?;
        scan(self, &rows, first, end, visit)
    }
}

fn scan(
    store: &Store,
    rows: &Rows,
    first: &[u8],
    end: Option<&[u8]>,
    visit: &mut RowVisitor<'_>,
) -> Result<(), Damage> {
    if end.is_some_and(|end| end <= first) {
        return Ok(());
    }
    let fault = |error: redb::StorageError| store.fault(&error);
    let bounds = (Bound::Included(first), end.map_or(Bound::Unbounded, Bound::Excluded));
    for row in rows.range::<&[u8]>(bounds).map_err(fault)? {
        let (key, value) = row.map_err(fault)?;
        if visit(key.value(), value.value()).is_break() {
            break;
        }
    }
    Ok(())
}

//! A consistent view of one committed table state, for many reads.
//!
//! Opening a read transaction and a table costs more than the read itself, and a view pays that
//! cost only once. Later commits are not visible in it.
//!
//! A live view retains its redb pages and segment files, so the holder must drop it at every
//! checkpoint, or disk usage grows.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use kvraft_base::{CheckedRowVisitor, Damage, Records, RowVisitor, TableId};
use redb::{
    AccessGuard, ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable,
    ReadableTableMetadata,
};

use super::{Store, changes::RowTable, records::SegmentView};

type Rows = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// A key or value, borrowed from its page.
pub(super) type Field<'a> = AccessGuard<'a, &'static [u8]>;

/// One committed state of the table. It keeps the file open, like [`super::TableReader`].
pub struct TableView {
    transaction: ReadTransaction,
    /// Opened lazily, and ordered like [`RowTable::all`]. A table that was never written does not
    /// exist. Uses `OnceLock` because the server shares a view with the prefetch threads.
    tables: [OnceLock<Option<Rows>>; RowTable::COUNT],
    segments: Option<SegmentView>,
    store: Arc<Store>,
    /// Declared last, so that it outlives the transaction.
    _pin: Option<Arc<()>>,
}

impl fmt::Debug for TableView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TableView").field("store", &self.store).finish_non_exhaustive()
    }
}

impl TableView {
    pub(super) fn begin(store: Arc<Store>) -> Result<Self, Damage> {
        let files = store.segments.files();
        let transaction = store.database.begin_read();
        let segments = files.clone();
        drop(files);
        let transaction = transaction.map_err(|error| store.fault(&error))?;
        let segments = segments.map(SegmentView::new);
        Ok(Self { transaction, tables: Default::default(), segments, store, _pin: None })
    }

    pub(super) fn with_pin(self, pin: Arc<()>) -> Self {
        Self { _pin: Some(pin), ..self }
    }

    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    /// The segments, or `None` if no record was ever appended to one.
    pub(super) fn segments(&self) -> Option<&SegmentView> {
        self.segments.as_ref()
    }

    fn rows(&self, table: RowTable) -> Result<Option<&Rows>, Damage> {
        let cell = &self.tables[table.number()];
        if let Some(rows) = cell.get() {
            return Ok(rows.as_ref());
        }
        let opened = match self.transaction.open_table(table.definition()) {
            Ok(rows) => Some(rows),
            Err(redb::TableError::TableDoesNotExist(_)) => None,
            Err(error) => return Err(self.store.fault(&error)),
        };
        Ok(cell.get_or_init(|| opened).as_ref())
    }

    /// Runs `read` on a table. A table that does not exist yields the default.
    fn with_rows<'a, T: Default>(
        &'a self,
        table: RowTable,
        read: impl FnOnce(&'a Rows) -> Result<T, redb::StorageError>,
    ) -> Result<T, Damage> {
        let result = self.rows(table)?.map(read).transpose();
        Ok(result.map_err(|error| self.store.fault(&error))?.unwrap_or_default())
    }

    pub(super) fn get(&self, table: RowTable, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        self.with_rows(table, |rows| Ok(rows.get(key)?.as_ref().map(copy)))
    }

    pub(super) fn value_size(&self, table: RowTable, key: &[u8]) -> Result<Option<usize>, Damage> {
        self.with_rows(table, |rows| Ok(rows.get(key)?.map(|value| value.value().len())))
    }

    pub(super) fn last_key(&self, table: RowTable) -> Result<Option<Bytes>, Damage> {
        self.with_rows(table, |rows| Ok(rows.last()?.map(|(key, _)| copy(&key))))
    }

    pub(super) fn row_count(&self, table: RowTable) -> Result<u64, Damage> {
        self.with_rows(table, ReadableTableMetadata::len)
    }

    /// Iterates over the rows from the key `first` on.
    pub(super) fn range(
        &self,
        table: RowTable,
        first: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Field<'_>, Field<'_>), Damage>> + use<'_>, Damage>
    {
        let mut rows = self.with_rows(table, |rows| rows.range(first..).map(Some))?;
        let next = std::iter::from_fn(move || rows.as_mut()?.next());
        Ok(next.map(|row| row.map_err(|error| self.store.fault(&error))))
    }

    pub(super) fn scan_rows(
        &self,
        table: RowTable,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        for row in self.range(table, first)? {
            let (key, value) = row?;
            let key = key.value();
            if end.is_some_and(|end| end <= key) || visit(key, value.value()).is_break() {
                break;
            }
        }
        Ok(())
    }
}

fn copy(field: &AccessGuard<'_, &'static [u8]>) -> Bytes {
    Bytes::copy_from_slice(field.value())
}

impl Records for TableView {
    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        if table == TableId::Records {
            return self.read_record(key);
        }
        self.get(RowTable::State(table), key)
    }

    fn scan(
        &self,
        table: TableId,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        if table == TableId::Records && self.segments.is_some() {
            return self.scan_records(first, end, visit);
        }
        self.scan_rows(RowTable::State(table), first, end, visit)
    }

    fn scan_past_damage(
        &self,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut CheckedRowVisitor<'_>,
    ) -> Result<(), Damage> {
        self.scan_checked_records(first, end, visit)
    }

    fn read_unverified(&self, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        self.read_records(keys)
    }
}

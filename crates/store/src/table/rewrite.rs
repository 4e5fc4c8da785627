//! Online defragmentation: copies the table's own file while it stays in use, which returns the
//! space of deleted rows to the file system. The copy refers to the same record segments.
//!
//! redb's own compaction blocks all readers and runs in one step, regardless of the table's size.
//!
//! Rows are copied in order, one slice at a time. Concurrent commits are also applied to the range
//! already copied, so no catch-up phase is needed.
//!
//! Invariants:
//! - the copy has exactly the table's rows that sort before its cursor;
//! - the row with the applied position is in the last table to be copied;
//! - the copy replaces the table by one rename, once it is complete and synced. Until then every
//!   commit is durable in the table, and a crash leaves a file that recovery removes. At the rename
//!   both files have the same contents, so a crash may leave either.

use std::ops::ControlFlow;

use bytes::Bytes;
use kvraft_base::{Damage, Disk, TableId};
use redb::{ReadableDatabase, ReadableTableMetadata};

use super::{
    Store, TABLE_TEMP_PATH, Table, TableView, apply,
    changes::{RowChange, RowTable},
    records::successor,
    space::RowSpace,
    temp::{begin_temp, close_temp, publish_temp, remove_temp},
};
use crate::{error::TableError, options::Options};

/// A table copy in progress.
#[derive(Debug)]
pub struct Rewrite {
    disk: Box<dyn Disk>,
    /// The database that receives the copy. `None` once the copy is complete and closed.
    store: Option<Store>,
    /// The first row not yet copied.
    next: Cursor,
    space: RowSpace,
    /// Bytes committed to the table since the last call of `copy_slice`.
    committed_bytes: usize,
}

/// A cursor over all rows: an index into [`order`], and a key in that table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Cursor {
    table: usize,
    key: Bytes,
}

impl Rewrite {
    /// Starts a copy, removing the leftovers of an earlier one.
    ///
    /// # Errors
    /// [`TableError::Damage`] when the disk fails.
    pub fn begin(disk: &dyn Disk) -> Result<Self, TableError> {
        Ok(Self {
            disk: disk.handle(),
            store: Some(begin_temp(disk, TABLE_TEMP_PATH)?),
            next: Cursor { table: 0, key: Bytes::new() },
            space: RowSpace::default(),
            committed_bytes: 0,
        })
    }

    /// Keeps the copy up to date, by applying the changes that affect rows already copied. Must be
    /// called with [`Table::take_changes`] after every write to the table.
    ///
    /// # Errors
    /// [`TableError`], after which the copy is unusable.
    pub fn follow(&mut self, mut changes: Vec<RowChange>) -> Result<(), TableError> {
        self.committed_bytes += changes.iter().map(RowChange::size_in_memory).sum::<usize>();
        changes.retain(|change| place(change) < (self.next.table, &self.next.key[..]));
        self.write(&changes)
    }

    /// Copies about `size_bytes` of further rows, but at least one row. Returns `true` once the
    /// copy is complete and durable. [`Rewrite::install`] must then be called before any further
    /// commit.
    ///
    /// # Errors
    /// [`TableError`], after which the copy is unusable.
    ///
    /// # Panics
    /// When the copy was already complete.
    pub fn copy_slice(&mut self, table: &Table, size_bytes: usize) -> Result<bool, TableError> {
        // Copy more bytes than were committed since the previous call, so that the rewrite outpaces
        // new writes and terminates.
        let size = size_bytes.max(2 * std::mem::take(&mut self.committed_bytes));
        let (ops, next) = rows_from(&table.reader().view()?, self.next.clone(), size)?;
        self.write(&ops)?;
        self.next = next;
        if self.next.table < RowTable::COUNT {
            return Ok(false);
        }
        let store = self.store.take().expect("the copy is not complete yet");
        let applied = store.applied()?;
        assert_eq!(applied, table.applied(), "the copy must be at the table's position");
        check_row_counts(&store, &table.reader().view()?)?;
        store.blocks.bind(table.binding());
        store.write(|transaction| self.space.record(transaction, applied))?;
        close_temp(&*self.disk, store)?;
        Ok(true)
    }

    fn write(&mut self, ops: &[RowChange]) -> Result<(), TableError> {
        if ops.is_empty() {
            return Ok(());
        }
        let store = self.store.as_ref().expect("a complete copy must not be modified");
        Ok(store.write(|transaction| apply(transaction, ops, &mut self.space))?)
    }

    /// Replaces the table with the copy, and opens it through `disk`, which must be the same
    /// directory. Existing readers keep reading the old table and do not see later commits. The old
    /// file occupies space until its last reader is dropped.
    ///
    /// # Errors
    /// [`TableError`]. The process must then exit, and recovery finds either the old or the new
    /// table.
    ///
    /// # Panics
    /// When the copy is incomplete.
    pub fn install(self, disk: &dyn Disk, options: &Options) -> Result<Table, TableError> {
        assert!(self.store.is_none(), "only a complete copy can be installed");
        publish_temp(disk)?;
        Table::open(disk, options)
    }

    /// Discards the copy.
    ///
    /// # Errors
    /// [`TableError::Damage`] when the disk fails.
    pub fn abandon(self) -> Result<(), TableError> {
        let Self { disk, store, .. } = self;
        drop(store);
        remove_temp(&*disk, TABLE_TEMP_PATH)
    }
}

/// Checks that the complete copy has as many rows as the original, which reads no row. A difference
/// is an error instead of a panic, because a lost write to either file can cause it.
fn check_row_counts(copy: &Store, original: &TableView) -> Result<(), Damage> {
    let transaction = copy.database.begin_read().map_err(|error| copy.fault(&error))?;
    for table in RowTable::all() {
        let count = match transaction.open_table(table.definition()) {
            Ok(rows) => rows.len().map_err(|error| copy.fault(&error))?,
            Err(redb::TableError::TableDoesNotExist(_)) => 0,
            Err(error) => return Err(copy.fault(&error)),
        };
        let expected = original.row_count(table)?;
        if count != expected {
            return Err(copy.fault(&format!("{table:?} has {count} rows instead of {expected}")));
        }
    }
    Ok(())
}

/// Reads about `size_bytes` of rows starting at `next`, and returns them with the next cursor.
fn rows_from(
    rows: &TableView,
    mut next: Cursor,
    size_bytes: usize,
) -> Result<(Vec<RowChange>, Cursor), TableError> {
    let mut ops = Vec::new();
    let mut read_bytes = 0;
    while let Some(table) = order().nth(next.table) {
        let mut last = None;
        rows.scan_rows(table, &next.key, None, &mut |key, value| {
            let key = Bytes::copy_from_slice(key);
            let value = Bytes::copy_from_slice(value);
            last = Some(key.clone());
            let op = RowChange::put(table, key, value);
            read_bytes += op.size_in_memory();
            ops.push(op);
            if size_bytes <= read_bytes {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;
        if size_bytes <= read_bytes
            && let Some(last) = last
        {
            next.key = successor(&last);
            return Ok((ops, next));
        }
        next = Cursor { table: next.table + 1, key: Bytes::new() };
    }
    Ok((ops, next))
}

/// The position of a changed row in the copy order.
fn place(change: &RowChange) -> (usize, &[u8]) {
    let place = order().position(|table| table == change.table);
    (place.expect("`order` yields every table"), &change.key)
}

/// The copy order. `Meta` is last, so that an incomplete copy has no applied position.
fn order() -> impl Iterator<Item = RowTable> {
    const META: RowTable = RowTable::State(TableId::Meta);
    RowTable::all().filter(|table| *table != META).chain([META])
}

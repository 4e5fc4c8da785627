//! Online defragmentation: copies the table to a new file while it stays in use, which returns the
//! space of deleted rows to the file system.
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
use kvraft_base::{Disk, Records, TableId, TableOp};

use super::{
    Store, Table, apply, begin_temp, changes::table_of, close_temp, publish_temp, remove_temp,
    size_in_memory, space::RowSpace,
};
use crate::{Options, TableError};

/// A table copy in progress.
#[derive(Debug)]
pub struct Rewrite {
    disk: Box<dyn Disk>,
    /// `None` once the copy is complete and closed.
    store: Option<Store>,
    /// The first row not yet copied.
    next: Cursor,
    space: RowSpace,
    /// Bytes committed to the table since the last call of `copy_slice`.
    committed_bytes: usize,
}

/// A cursor over all rows: an index into [`ORDER`], and a key in that table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Cursor {
    table: usize,
    key: Vec<u8>,
}

impl Rewrite {
    /// Starts a copy, removing the leftovers of an earlier one.
    ///
    /// # Errors
    /// [`TableError::Damage`] when the disk fails.
    pub fn begin(disk: &dyn Disk) -> Result<Self, TableError> {
        Ok(Self {
            disk: disk.handle(),
            store: Some(begin_temp(disk)?),
            next: Cursor { table: 0, key: Vec::new() },
            space: RowSpace::default(),
            committed_bytes: 0,
        })
    }

    /// Keeps the copy up to date after `ops` were committed to the table, by applying those that
    /// affect rows already copied.
    ///
    /// # Errors
    /// [`TableError`], after which the copy is unusable.
    pub fn follow(&mut self, ops: &[TableOp]) -> Result<(), TableError> {
        self.committed_bytes += ops.iter().map(size_in_memory).sum::<usize>();
        let is_copied = |op: &&TableOp| place(op) < (self.next.table, &self.next.key[..]);
        let ops: Vec<TableOp> = ops.iter().filter(is_copied).cloned().collect();
        self.write(&ops)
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
        if self.next.table < ORDER.len() {
            return Ok(false);
        }
        let store = self.store.take().expect("the copy is not complete yet");
        let applied = store.applied()?;
        assert_eq!(applied, table.applied(), "the copy must be at the table's position");
        store.write(|transaction| self.space.record(transaction, applied))?;
        close_temp(&*self.disk, store)?;
        Ok(true)
    }

    fn write(&mut self, ops: &[TableOp]) -> Result<(), TableError> {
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
        remove_temp(&*disk)
    }
}

/// Reads about `size_bytes` of rows starting at `next`, and returns them with the next cursor.
fn rows_from(
    rows: &dyn Records,
    mut next: Cursor,
    size_bytes: usize,
) -> Result<(Vec<TableOp>, Cursor), TableError> {
    let (mut ops, mut read_bytes) = (Vec::new(), 0);
    while let Some(&table) = ORDER.get(next.table) {
        let mut last = None;
        rows.scan(table, &next.key, None, &mut |key, value| {
            let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            last = Some(key.clone());
            let op = TableOp::Put { table, key, value };
            read_bytes += size_in_memory(&op);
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
            // The smallest key greater than `last`.
            next.key = [&last[..], &[0]].concat();
            return Ok((ops, next));
        }
        next = Cursor { table: next.table + 1, key: Vec::new() };
    }
    Ok((ops, next))
}

/// The position of an op's row in the copy order.
fn place(op: &TableOp) -> (usize, &[u8]) {
    let (TableOp::Put { key, .. } | TableOp::Delete { key, .. }) = op;
    let place = ORDER.iter().position(|table| *table == table_of(op));
    (place.expect("ORDER holds every table"), key)
}

/// The copy order. `Meta` is last, so that an incomplete copy has no applied position.
const ORDER: [TableId; TableId::ALL.len()] =
    [TableId::Records, TableId::Sessions, TableId::Leases, TableId::Auth, TableId::Meta];

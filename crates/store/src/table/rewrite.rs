//! A table written anew beside itself, while it goes on being used: so the room of what was removed
//! goes back to the file system.
//!
//! Why not redb's own compaction: it lets nobody read, and is one piece of work, however large the
//! table is.
//!
//! The rows are copied in order, a slice at a time. What is committed to the table meanwhile is
//! done in the copy, too, as far as it has come, so that nothing has to be made up for at the end.
//!
//! Invariants:
//! - up to where the copy has come, it has the rows of the table, and none beyond;
//! - the row that says up to where the table is applied is in the last table that is copied;
//! - the copy becomes the table by one rename, whole and synced. Until then every commit is durable
//!   in the table, and a crash leaves a file that recovery removes; afterwards both have been the
//!   same, so that it does not matter which of them a crash leaves.

use std::ops::ControlFlow;

use bytes::Bytes;
use kvraft_base::{Disk, Records, TableId, TableOp};

use super::{
    Store, Table, apply, begin_temp, changes::table_of, close_temp, name_temp, remove_temp,
    size_in_memory, space::RowSpace,
};
use crate::{Options, TableError};

/// A copy of a table in the making.
#[derive(Debug)]
pub struct Rewrite {
    disk: Box<dyn Disk>,
    /// None once it is closed, whole.
    store: Option<Store>,
    /// The first row that is missing.
    next: Next,
    space: RowSpace,
    /// Committed to the table since the last slice.
    committed_bytes: usize,
}

/// A place among all rows: a table by its number in [`ORDER`], and a key in it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Next {
    table: usize,
    key: Vec<u8>,
}

impl Rewrite {
    /// Begins a copy; what was left of another is removed.
    ///
    /// # Errors
    /// [`TableError::Damage`] when the disk fails.
    pub fn begin(disk: &dyn Disk) -> Result<Self, TableError> {
        Ok(Self {
            disk: disk.handle(),
            store: Some(begin_temp(disk)?),
            next: Next { table: 0, key: Vec::new() },
            space: RowSpace::default(),
            committed_bytes: 0,
        })
    }

    /// Does in the copy what was committed to the table, as far as it has come.
    ///
    /// # Errors
    /// [`TableError`]; then the copy is of no further use.
    pub fn follow(&mut self, ops: &[TableOp]) -> Result<(), TableError> {
        self.committed_bytes += ops.iter().map(size_in_memory).sum::<usize>();
        let is_copied = |op: &&TableOp| place(op) < (self.next.table, &self.next.key[..]);
        let ops: Vec<TableOp> = ops.iter().filter(is_copied).cloned().collect();
        self.write(&ops)
    }

    /// Copies the next slice, of about `size_bytes` but at least a row. True: the copy is whole and
    /// on the disk, and [`Rewrite::install`] must follow before anything else is committed.
    ///
    /// # Errors
    /// [`TableError`]; then the copy is of no further use.
    ///
    /// # Panics
    /// When it was whole already.
    pub fn copy_slice(&mut self, table: &Table, size_bytes: usize) -> Result<bool, TableError> {
        // Always more than what is committed between two slices: so it ends.
        let size = size_bytes.max(2 * std::mem::take(&mut self.committed_bytes));
        let (ops, next) = rows_from(&table.reader().view()?, self.next.clone(), size)?;
        self.write(&ops)?;
        self.next = next;
        if self.next.table < ORDER.len() {
            return Ok(false);
        }
        let store = self.store.take().expect("a copy is made once");
        let applied = store.applied()?;
        assert_eq!(applied, table.applied(), "the copy is of the same position");
        store.write(|transaction| self.space.record(transaction, applied))?;
        close_temp(&*self.disk, store)?;
        Ok(true)
    }

    fn write(&mut self, ops: &[TableOp]) -> Result<(), TableError> {
        if ops.is_empty() {
            return Ok(());
        }
        let store = self.store.as_ref().expect("a copy that is whole is installed");
        Ok(store.write(|transaction| apply(transaction, ops, &mut self.space))?)
    }

    /// Makes the copy the table, and opens it through `disk`, the same directory. Readers of the
    /// one before go on reading that: what is committed from now on is not in it, and its file
    /// takes room until the last has gone.
    ///
    /// # Errors
    /// [`TableError`]; then the process must end, and recovery finds the one or the other.
    ///
    /// # Panics
    /// When the copy is not whole.
    pub fn install(self, disk: &dyn Disk, options: &Options) -> Result<Table, TableError> {
        assert!(self.store.is_none(), "only a whole copy takes the table's place");
        name_temp(disk)?;
        Table::open(disk, options)
    }

    /// Gives the copy up.
    ///
    /// # Errors
    /// [`TableError::Damage`] when the disk fails.
    pub fn abandon(self) -> Result<(), TableError> {
        let Self { disk, store, .. } = self;
        drop(store);
        remove_temp(&*disk)
    }
}

/// Rows from `next` on, of about `size_bytes`, and what comes after them.
fn rows_from(
    rows: &dyn Records,
    mut next: Next,
    size_bytes: usize,
) -> Result<(Vec<TableOp>, Next), TableError> {
    let (mut ops, mut gathered) = (Vec::new(), 0);
    while let Some(&table) = ORDER.get(next.table) {
        let mut last = None;
        rows.scan(table, &next.key, None, &mut |key, value| {
            let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            last = Some(key.clone());
            let op = TableOp::Put { table, key, value };
            gathered += size_in_memory(&op);
            ops.push(op);
            if size_bytes <= gathered { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if size_bytes <= gathered
            && let Some(last) = last
        {
            // The least key that is greater.
            next.key = [&last[..], &[0]].concat();
            return Ok((ops, next));
        }
        next = Next { table: next.table + 1, key: Vec::new() };
    }
    Ok((ops, next))
}

/// Where the row of an op is in the order in which they are copied.
fn place(op: &TableOp) -> (usize, &[u8]) {
    let (TableOp::Put { key, .. } | TableOp::Delete { key, .. }) = op;
    let place = ORDER.iter().position(|table| *table == table_of(op));
    (place.expect("ORDER holds every table"), key)
}

/// The table with the applied position is the last: a copy that is not whole has none.
const ORDER: [TableId; TableId::ALL.len()] =
    [TableId::Records, TableId::Sessions, TableId::Leases, TableId::Auth, TableId::Meta];

//! Applies puts and deletes in a redb transaction.

use std::{iter::Peekable, ops::Bound};

use kvraft_base::{TableId, TableOp};
use redb::{CursorError, Table, WriteTransaction};

use super::{
    definition,
    space::{PAGE_BYTES, RowSpace},
};

/// The minimum size of new rows for a bulk append with a cursor. Fewer rows are inserted one by
/// one: each bulk append may leave two pages half full, so many small ones would waste half of the
/// table.
const APPEND_SIZE_BYTES_MIN: usize = 64 << 10;

/// Applies `ops` and updates the estimate of the space that the rows use.
pub(super) fn apply(
    transaction: &WriteTransaction,
    ops: &[TableOp],
    space: &mut RowSpace,
) -> Result<(), redb::Error> {
    for table in TableId::ALL {
        let mut ops = ops.iter().filter(|op| table_of(op) == table).peekable();
        if ops.peek().is_none() {
            continue;
        }
        let mut rows = transaction.open_table(definition(table))?;
        let small_rows = ops.clone().map_while(small_row);
        let size_bytes: usize = small_rows.map(|(key, value)| key.len() + value.len()).sum();
        if size_bytes >= APPEND_SIZE_BYTES_MIN {
            append(&mut rows, &mut ops, space)?;
        }
        for op in ops {
            let (key, before) = match op {
                TableOp::Put { key, value, .. } => {
                    space.add(key, value.len());
                    (key, rows.insert(&key[..], &value[..])?)
                }
                TableOp::Delete { key, .. } => (key, rows.remove(&key[..])?),
            };
            if let Some(before) = before {
                space.remove(key, before.value().len());
            }
        }
    }
    Ok(())
}

/// Appends small rows from `ops` while each key sorts after the table's last key, which is the case
/// for new records. redb then builds whole pages instead of searching the tree for each row.
fn append<'a>(
    rows: &mut Table<'_, &'static [u8], &'static [u8]>,
    ops: &mut Peekable<impl Iterator<Item = &'a TableOp>>,
    space: &mut RowSpace,
) -> Result<(), redb::Error> {
    let mut end = rows.upper_bound_mut(Bound::<&[u8]>::Unbounded)?;
    while let Some((key, value)) = ops.peek().copied().and_then(small_row) {
        match end.insert_before(key, value) {
            Ok(()) => space.add(key, value.len()),
            Err(CursorError::UnorderedKey) => break,
            Err(error) => return Err(error.into()),
        }
        ops.next();
    }
    Ok(end.close()?)
}

/// Returns the key and value if `op` is a put whose value is smaller than a page. Larger values are
/// not bulk-appended, because the cursor would copy them twice.
fn small_row(op: &TableOp) -> Option<(&[u8], &[u8])> {
    match op {
        TableOp::Put { key, value, .. } if (value.len() as u64) < PAGE_BYTES => Some((key, value)),
        TableOp::Put { .. } | TableOp::Delete { .. } => None,
    }
}

pub(super) fn table_of(op: &TableOp) -> TableId {
    match op {
        TableOp::Put { table, .. } | TableOp::Delete { table, .. } => *table,
    }
}

//! The redb tables of a table's file, and changes to their rows.

use std::{iter::Peekable, ops::Bound};

use bytes::Bytes;
use kvraft_base::{TableId, TableOp};
use redb::{CursorError, Table, TableDefinition, WriteTransaction};

use super::{
    Definition, definition,
    space::{PAGE_BYTES, RowSpace},
};

/// The minimum size of new rows for a bulk append with a cursor. Fewer rows are inserted one by
/// one: each bulk append may leave two pages half full, so many small ones would waste half of the
/// table.
const APPEND_SIZE_BYTES_MIN: usize = 64 << 10;

/// A redb table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowTable {
    /// Rows of the state machine. Records that are in segments have no row here.
    State(TableId),
    /// The index of the record segments.
    Blocks,
    /// The list of the record segments.
    Segments,
}

impl RowTable {
    pub(super) const COUNT: usize = TableId::ALL.len() + 2;

    pub(super) fn all() -> impl Iterator<Item = Self> {
        TableId::ALL.into_iter().map(Self::State).chain([Self::Blocks, Self::Segments])
    }

    /// The position in [`RowTable::all`].
    pub(super) fn number(self) -> usize {
        match self {
            Self::State(table) => table as usize,
            Self::Blocks => Self::COUNT - 2,
            Self::Segments => Self::COUNT - 1,
        }
    }

    pub(super) fn definition(self) -> Definition {
        match self {
            Self::State(table) => definition(table),
            Self::Blocks => TableDefinition::new("record blocks"),
            Self::Segments => TableDefinition::new("record segments"),
        }
    }
}

/// A change to one row of the table's own file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowChange {
    pub(super) table: RowTable,
    pub(super) key: Bytes,
    /// `None` deletes the row.
    pub(super) value: Option<Bytes>,
}

impl RowChange {
    pub(super) fn put(table: RowTable, key: Bytes, value: Bytes) -> Self {
        Self { table, key, value: Some(value) }
    }

    pub(super) fn delete(table: RowTable, key: Bytes) -> Self {
        Self { table, key, value: None }
    }

    /// Approximate memory use in bytes.
    pub(super) fn size_in_memory(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len) + size_of::<Self>()
    }
}

impl From<&TableOp> for RowChange {
    fn from(op: &TableOp) -> Self {
        match op.clone() {
            TableOp::Put { table, key, value } => Self::put(RowTable::State(table), key, value),
            TableOp::Delete { table, key } => Self::delete(RowTable::State(table), key),
        }
    }
}

/// Applies `changes` and updates the estimate of the space that the rows use.
pub(super) fn apply(
    transaction: &WriteTransaction,
    changes: &[RowChange],
    space: &mut RowSpace,
) -> Result<(), redb::Error> {
    for table in RowTable::all() {
        let mut changes = changes.iter().filter(|change| change.table == table).peekable();
        if changes.peek().is_none() {
            continue;
        }
        let mut rows = transaction.open_table(table.definition())?;
        let small_rows = changes.clone().map_while(small_row);
        let size_bytes: usize = small_rows.map(|(key, value)| key.len() + value.len()).sum();
        if size_bytes >= APPEND_SIZE_BYTES_MIN {
            append(&mut rows, &mut changes, space)?;
        }
        for RowChange { key, value, .. } in changes {
            let before = match value {
                Some(value) => {
                    space.add(key, value.len());
                    rows.insert(&key[..], &value[..])?
                }
                None => rows.remove(&key[..])?,
            };
            if let Some(before) = before {
                space.remove(key, before.value().len());
            }
        }
    }
    Ok(())
}

/// Appends small rows while each key sorts after the table's last key, which is the case for new
/// records and blocks. redb then builds whole pages instead of searching the tree for each row.
fn append<'a>(
    rows: &mut Table<'_, &'static [u8], &'static [u8]>,
    changes: &mut Peekable<impl Iterator<Item = &'a RowChange>>,
    space: &mut RowSpace,
) -> Result<(), redb::Error> {
    let mut end = rows.upper_bound_mut(Bound::<&[u8]>::Unbounded)?;
    while let Some((key, value)) = changes.peek().copied().and_then(small_row) {
        match end.insert_before(key, value) {
            Ok(()) => space.add(key, value.len()),
            Err(CursorError::UnorderedKey) => break,
            Err(error) => return Err(error.into()),
        }
        changes.next();
    }
    Ok(end.close()?)
}

/// Returns the key and value of a put whose value is smaller than a page. Larger values are not
/// bulk-appended, because the cursor would copy them twice.
fn small_row(change: &RowChange) -> Option<(&[u8], &[u8])> {
    let value = change.value.as_deref().filter(|value| (value.len() as u64) < PAGE_BYTES)?;
    Some((&change.key, value))
}

pub(super) fn table_of(op: &TableOp) -> TableId {
    match op {
        TableOp::Put { table, .. } | TableOp::Delete { table, .. } => *table,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use redb::{Database, ReadableTable as _, backends::InMemoryBackend};

    use super::*;

    const TABLE: RowTable = RowTable::Blocks;
    const ROW_COUNT: u32 = 400;

    fn key(number: u32) -> Bytes {
        Bytes::copy_from_slice(&number.to_be_bytes())
    }

    /// The value differs with the size, so that a replaced row is recognized.
    fn put(number: u32, size_bytes: usize) -> RowChange {
        RowChange::put(TABLE, key(number), key(number).repeat(size_bytes / 4).into())
    }

    #[test]
    fn bulk_append_gives_the_rows_and_space_of_single_changes() {
        let database = Database::builder().create_with_backend(InMemoryBackend::new()).unwrap();
        let mut model = BTreeMap::new();
        let mut space = RowSpace::default();
        let mut first = 0;
        for position in [ROW_COUNT, 300, 1, 0] {
            for kind in 0..4 {
                let mut changes: Vec<_> =
                    (first..first + ROW_COUNT).map(|it| put(it, 256)).collect();
                let previous = (first + position).saturating_sub(1);
                let interruption = match kind {
                    0 => put(previous, 8),
                    1 => put(0, 12),
                    2 => put(first + position, 8 << 10),
                    _ => RowChange::delete(TABLE, key(previous)),
                };
                changes.insert(position as usize, interruption);
                first += ROW_COUNT;

                let transaction = database.begin_write().unwrap();
                apply(&transaction, &changes, &mut space).unwrap();
                for RowChange { key, value, .. } in changes {
                    match value {
                        Some(value) => model.insert(key.to_vec(), value.to_vec()),
                        None => model.remove(&key[..]),
                    };
                }
                assert!(rows_of(&transaction) == model, "change {kind} at {position}");
                let mut expected = RowSpace::default();
                model.iter().for_each(|(key, value)| expected.add(key, value.len()));
                assert_eq!(space, expected, "change {kind} at {position}");
                transaction.commit().unwrap();
            }
        }
    }

    fn rows_of(transaction: &WriteTransaction) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let table = transaction.open_table(TABLE.definition()).unwrap();
        let rows = table.iter().unwrap().map(Result::unwrap);
        rows.map(|(key, value)| (key.value().to_vec(), value.value().to_vec())).collect()
    }
}

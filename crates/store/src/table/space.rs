//! How much room a table takes, and how much of that its rows need.
//!
//! Why: redb never moves a row, so that a file from which much was removed stays as large as it
//! was. Who decides whether to write it anew must know what that would give back, and redb says so
//! only after it has read every row.
//!
//! The rows' need is an estimate, kept with every commit: as if every row had come after the one
//! before it, and were as large.
//!
//! Invariant: the sum says at which applied position it was taken. An earlier build writes none;
//! where the position is another one, the rows are counted.

use std::ops::ControlFlow;

use kvraft_base::{Damage, Position, Reader, Records, TableId, Writer};
use redb::{ReadableDatabase, TableDefinition, WriteTransaction};

use super::{Definition, Store, view::TableView};

/// Room on the disk, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// What the table's file takes.
    pub size_bytes: u64,
    /// What the rows in it need, about.
    pub in_use_bytes: u64,
}

impl Space {
    /// What would come back if the table were written anew, about.
    #[must_use]
    pub fn free_bytes(self) -> u64 {
        self.size_bytes.saturating_sub(self.in_use_bytes)
    }
}

/// What the rows of a table need, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RowSpace(pub(super) u64);

impl RowSpace {
    pub(super) fn add(&mut self, key: &[u8], value_size: usize) {
        self.0 += row_space(key.len() + value_size);
    }

    pub(super) fn remove(&mut self, key: &[u8], value_size: usize) {
        self.0 = self.0.saturating_sub(row_space(key.len() + value_size));
    }

    /// Writes it down with the change that has led to it.
    pub(super) fn record(
        self,
        transaction: &WriteTransaction,
        applied: Position,
    ) -> Result<(), redb::Error> {
        let mut writer = Writer::new();
        applied.encode(&mut writer);
        writer.u64(self.0);
        transaction.open_table(SPACE)?.insert(NEED, writer.as_slice())?;
        Ok(())
    }

    /// Finds it, or counts the rows.
    pub(super) fn of(store: &std::sync::Arc<Store>, applied: Position) -> Result<Self, Damage> {
        match recorded(store).map_err(|error| store.fault(&error))? {
            Some((at, space)) if at == applied => Ok(space),
            Some(_) | None => Self::count(&TableView::begin(std::sync::Arc::clone(store))?),
        }
    }

    fn count(view: &TableView) -> Result<Self, Damage> {
        let mut space = Self::default();
        for table in TableId::ALL {
            view.scan(table, &[], None, &mut |key, value| {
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
    let Some(value) = table.get(NEED)? else { return Ok(None) };
    let mut reader = Reader::new(bytes::Bytes::copy_from_slice(value.value()));
    // Of another form it was written by another build, and the rows are counted.
    let read = Position::decode(&mut reader).and_then(|at| Ok((at, reader.u64("row space")?)));
    Ok(read.ok().map(|(at, bytes)| (at, RowSpace(bytes))))
}

/// What a row of `size` bytes takes. A page that is larger than others is so by a power of two, and
/// holds one row. Where rows come in order, as records do and those of a copy, a page is full before
/// the next one begins.
fn row_space(size: usize) -> u64 {
    let size = (size + ROW_OVERHEAD_BYTES) as u64;
    match (PAGE_BYTES - PAGE_OVERHEAD_BYTES) / size {
        0 => PAGE_BYTES * (size + PAGE_OVERHEAD_BYTES).div_ceil(PAGE_BYTES).next_power_of_two(),
        most => PAGE_BYTES / most,
    }
}

/// Beside the tables of the state: it is this file's alone, and in no snapshot.
const SPACE: Definition = TableDefinition::new("space");
/// Not "rows": there earlier builds have left an estimate that is up to twice as high.
const NEED: &[u8] = b"need";
/// redb's page.
pub(super) const PAGE_BYTES: u64 = super::sums::BLOCK_SIZE;
const PAGE_OVERHEAD_BYTES: u64 = 4;
/// The lengths of key and value.
const ROW_OVERHEAD_BYTES: usize = 8;

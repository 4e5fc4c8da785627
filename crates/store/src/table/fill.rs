//! Populates a new table with rows, next to the existing table, if any.

use kvraft_base::{Damage, Disk, Position, TableOp};

use super::{Store, apply, begin_temp, close_temp, publish_temp, size_in_memory, space::RowSpace};
use crate::TableError;

/// A new table that is built in a temporary file and then renamed into place.
#[derive(Debug)]
pub(crate) struct TableBuilder {
    pub(super) disk: Box<dyn Disk>,
    pub(super) store: Store,
    space: RowSpace,
    pending: Vec<TableOp>,
    pending_bytes: usize,
}

impl TableBuilder {
    /// Creates an empty table, removing the leftovers of an earlier attempt.
    pub(crate) fn begin(disk: &dyn Disk) -> Result<Self, TableError> {
        Ok(Self {
            disk: disk.handle(),
            store: begin_temp(disk)?,
            space: RowSpace::default(),
            pending: Vec::new(),
            pending_bytes: 0,
        })
    }

    pub(crate) fn add(&mut self, row: TableOp) -> Result<(), TableError> {
        let size_bytes = size_in_memory(&row);
        if self.buffer([row], size_bytes) >= BATCH_BYTES { Ok(self.flush(None)?) } else { Ok(()) }
    }

    /// Buffers rows of `size_bytes` until the next [`TableBuilder::flush`]. Returns the total bytes
    /// buffered.
    pub(super) fn buffer(
        &mut self,
        rows: impl IntoIterator<Item = TableOp>,
        size_bytes: usize,
    ) -> usize {
        self.pending.extend(rows);
        self.pending_bytes += size_bytes;
        self.pending_bytes
    }

    /// Installs the file as the table. Its rows must be at `position`.
    pub(crate) fn finish(mut self, position: Position) -> Result<(), TableError> {
        self.flush(Some(position))?;
        assert_eq!(self.store.applied()?, position, "the rows must record this position");
        close_temp(&*self.disk, self.store)?;
        publish_temp(&*self.disk)
    }

    /// Commits the buffered rows. If `position` is given, also stores the space estimate for it.
    pub(super) fn flush(&mut self, position: Option<Position>) -> Result<(), Damage> {
        let ops = std::mem::take(&mut self.pending);
        self.pending_bytes = 0;
        self.store.write(|transaction| {
            apply(transaction, &ops, &mut self.space)?;
            position.map_or(Ok(()), |position| self.space.record(transaction, position))
        })
    }
}

/// Bytes of rows written per transaction. Bounds memory use.
const BATCH_BYTES: usize = 32 * 1024 * 1024;

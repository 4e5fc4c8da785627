//! Populates a new table with rows, next to the existing table, if any.

use kvraft_base::{Disk, Position, TableId, TableOp};

use super::{
    Table,
    records::{SegmentStream, files},
    temp::{begin_temp, close_temp, publish_temp},
};
use crate::{
    directory::binding::Binding,
    error::{TableError, found},
    options::Options,
};

/// A new table that is built in a temporary file and then renamed into place. Its record segments
/// are created under their final names, but are unused until the table that lists them is
/// installed.
#[derive(Debug)]
pub(crate) struct TableBuilder {
    pub(super) table: Table,
    /// The uncommitted records that are already in a file. They precede `pending`.
    stream: Option<SegmentStream>,
    pending: Vec<TableOp>,
    pending_bytes: usize,
}

impl TableBuilder {
    /// Creates an empty table, removing the leftovers of an earlier attempt.
    pub(crate) fn begin(
        disk: &dyn Disk,
        path: &str,
        options: &Options,
    ) -> Result<Self, TableError> {
        Ok(Self::extend(Table::new(begin_temp(disk, path)?, options)))
    }

    pub(super) fn extend(table: Table) -> Self {
        Self { table, stream: None, pending: Vec::new(), pending_bytes: 0 }
    }

    /// Sets the table's owner, from the next [`TableBuilder::flush`] on.
    pub(crate) fn bind(&self, binding: Option<Binding>) {
        self.table.store.blocks.bind(binding);
    }

    /// See [`Table::enable_segments`].
    pub(crate) fn enable_segments(&mut self) -> Result<(), TableError> {
        Ok(self.table.enable_segments()?)
    }

    pub(crate) fn add(&mut self, row: TableOp) -> Result<(), TableError> {
        if self.stream(std::slice::from_ref(&row), Position::ZERO)? > 0 {
            return Ok(());
        }
        let size_bytes = row.size_bytes() + size_of::<TableOp>();
        if self.buffer([row], size_bytes) >= BATCH_BYTES {
            self.flush(Position::ZERO)?;
        }
        Ok(())
    }

    /// Writes the first of `rows` directly to segments, as far as they are records that follow all
    /// earlier ones. Returns their number.
    pub(super) fn stream(
        &mut self,
        rows: &[TableOp],
        position: Position,
    ) -> Result<usize, TableError> {
        if !self.pending.is_empty() {
            return Ok(0);
        }
        let mut count = 0;
        while let Some(TableOp::Put { table: TableId::Records, key, value }) = rows.get(count) {
            if !self.stream.as_ref().is_some_and(|stream| stream.accepts(key)) {
                self.commit_stream(position)?;
                self.stream = SegmentStream::begin(&self.table, key)?;
            }
            let Some(stream) = &mut self.stream else { break };
            if let Err(error) = stream.append(key, value) {
                // A segment with a partly written record must never be committed.
                self.stream = None;
                return Err(error.into());
            }
            count += 1;
        }
        Ok(count)
    }

    fn commit_stream(&mut self, position: Position) -> Result<(), TableError> {
        let Some(stream) = self.stream.take() else { return Ok(()) };
        self.table.write(position, |table| stream.finish(table))?;
        drop(self.table.take_changes());
        Ok(())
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

    /// Installs the file as the table. The applied position stored in its rows must be `position`.
    pub(crate) fn finish(mut self, position: Position) -> Result<(), TableError> {
        self.flush(position)?;
        assert_eq!(
            self.table.store.applied()?,
            position,
            "the applied position in the rows must equal `position`"
        );
        let disk = self.table.store.disk.handle();
        self.close()?;
        publish_temp(&*disk)
    }

    /// Commits the buffered rows, and stores the space estimate for `position`.
    pub(super) fn flush(&mut self, position: Position) -> Result<(), TableError> {
        self.commit_stream(position)?;
        let ops = std::mem::take(&mut self.pending);
        self.pending_bytes = 0;
        self.table.write(position, |table| table.plan_ops(|| ops.iter()))?;
        drop(self.table.take_changes());
        Ok(())
    }

    /// Closes and syncs the temporary file.
    pub(super) fn close(self) -> Result<(), TableError> {
        let store = self.table.into_store();
        close_temp(&*store.disk.handle(), store)
    }

    /// The files to remove if the table is not installed.
    pub(super) fn leftovers(&self) -> Leftovers {
        let files = self.table.store.segments.files().clone().unwrap_or_default();
        let segments = files.keys().copied().collect();
        let store = &self.table.store;
        Leftovers { disk: store.disk.handle(), path: store.blocks.path().to_owned(), segments }
    }
}

/// The files of an unfinished table.
pub(super) struct Leftovers {
    pub(super) disk: Box<dyn Disk>,
    pub(super) path: String,
    segments: Vec<u64>,
}

impl Leftovers {
    pub(super) fn remove(self) -> Result<(), TableError> {
        found(self.disk.remove(&self.path))?;
        // Make the table's removal durable before removing its segments, so that a crash cannot
        // leave a table whose segments are missing. This also frees its space.
        self.disk.sync_dir("")?;
        Ok(files::remove(&*self.disk, &self.segments)?)
    }
}

/// Bytes of rows written per transaction. Bounds memory use.
const BATCH_BYTES: usize = 4 * 1024 * 1024;

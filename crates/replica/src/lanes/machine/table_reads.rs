//! The machine's table reads, which can be recorded and replayed.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::VecDeque,
};

use bytes::Bytes;
use kvraft_base::{CheckedRowVisitor, Damage, Records, RowVisitor, TableId};
use kvraft_store::{TableReader, TableView};

/// The result of one table read.
pub(crate) type Row = Option<Bytes>;

/// Reads rows from the table. While the flight recorder is on, it also retains the results.
#[derive(Debug)]
pub(crate) struct TableReads {
    source: Source,
    is_recording: Cell<bool>,
    recorded: RefCell<Vec<Row>>,
}

#[derive(Debug)]
enum Source {
    /// A view of the table, opened on the first read after a checkpoint. Newer changes are only in
    /// memory.
    Table(TableReader, OnceCell<Box<TableView>>),
    /// The recorded rows, in order.
    Replay(RefCell<VecDeque<Row>>),
}

impl TableReads {
    pub(crate) fn new(reader: TableReader) -> Self {
        Self::of(Source::Table(reader, OnceCell::new()))
    }

    /// Creates a reader without a table. [`TableReads::replay`] supplies the results of its reads.
    pub(crate) fn for_replay() -> Self {
        Self::of(Source::Replay(RefCell::default()))
    }

    fn of(source: Source) -> Self {
        Self { source, is_recording: Cell::new(false), recorded: RefCell::default() }
    }

    /// Switches to another table and returns the old one.
    pub(crate) fn replace(&mut self, reader: TableReader) -> Option<TableReader> {
        let new = Source::Table(reader, OnceCell::new());
        match std::mem::replace(&mut self.source, new) {
            Source::Table(old, _) => Some(old),
            Source::Replay(_) => None,
        }
    }

    /// The table, or `None` in a replay.
    pub(crate) fn reader(&self) -> Option<&TableReader> {
        match &self.source {
            Source::Table(reader, _) => Some(reader),
            Source::Replay(_) => None,
        }
    }

    /// The view used for reads, or `None` in a replay.
    pub(crate) fn view(&self) -> Result<Option<&TableView>, Damage> {
        match &self.source {
            Source::Table(reader, view) => view_of(reader, view).map(Some),
            Source::Replay(_) => Ok(None),
        }
    }

    /// Drops the view of the table, so that the next read opens a newer one. Needed once a
    /// checkpoint has moved changes from memory to the table.
    pub(crate) fn refresh(&mut self) {
        if let Source::Table(_, view) = &mut self.source {
            *view = OnceCell::new();
        }
    }

    pub(crate) fn set_recording(&self, on: bool) {
        self.is_recording.set(on);
    }

    pub(crate) fn take_recorded(&mut self) -> Vec<Row> {
        std::mem::take(self.recorded.get_mut())
    }

    /// Supplies the results of the next reads in a replay.
    pub(crate) fn replay(&mut self, rows: Vec<Row>) {
        if let Source::Replay(expected) = &mut self.source {
            *expected.get_mut() = rows.into();
        }
    }

    pub(crate) fn unread_count(&self) -> usize {
        match &self.source {
            Source::Table(..) => 0,
            Source::Replay(rows) => rows.borrow().len(),
        }
    }

    fn find(&self, table: TableId, key: &[u8]) -> Result<Row, Damage> {
        match &self.source {
            Source::Table(reader, view) => view_of(reader, view)?.read(table, key),
            Source::Replay(rows) => rows.borrow_mut().pop_front().ok_or_else(unrecorded),
        }
    }
}

fn view_of<'a>(
    reader: &TableReader,
    view: &'a OnceCell<Box<TableView>>,
) -> Result<&'a TableView, Damage> {
    if let Some(view) = view.get() {
        return Ok(view);
    }
    let opened = Box::new(reader.view()?);
    Ok(view.get_or_init(|| opened))
}

fn unrecorded() -> Damage {
    Damage::Lost {
        what: "recording".into(),
        detail: "a row that the replay reads was not recorded".into(),
    }
}

impl Records for TableReads {
    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        let row = self.find(table, key)?;
        if self.is_recording.get() {
            self.recorded.borrow_mut().push(row.clone());
        }
        Ok(row)
    }

    fn scan(
        &self,
        table: TableId,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        match &self.source {
            Source::Table(reader, view) => view_of(reader, view)?.scan(table, first, end, visit),
            // Applying an entry never scans.
            Source::Replay(_) => Err(unrecorded()),
        }
    }

    fn scan_past_damage(
        &self,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut CheckedRowVisitor<'_>,
    ) -> Result<(), Damage> {
        self.view()?.ok_or_else(unrecorded)?.scan_past_damage(first, end, visit)
    }
}

//! Snapshots: exports a table as a stream of numbered, checksummed chunks, and imports it again.
//!
//! Chunk layout: magic, number, first and last flags; position and configuration (first chunk
//! only); row count, then table, key and value of each row; total row count and checksum over the
//! rows of all chunks (last chunk only); CRC-32C of the chunk, seeded with its number. Rows are
//! ordered by table and key, so servers with the same rows produce the same stream.
//!
//! A table with record segments first sends the row [`SEGMENTS_KEY`], so that the receiver can write
//! segments too. It cannot wait for the cluster version, whose row follows the records. Such a
//! transfer can [resume](super::resume): records that the receiver holds are then sent with the
//! table id [`HELD_RECORD`], and with their checksum as the value.
//!
//! Invariants: an import is invisible until [`Import::install`], and an interrupted one leaves a
//! file that recovery removes, unless it can resume.

use std::ops::ControlFlow;

use bytes::Bytes;
use kvraft_base::{
    Damage, DecodeError, Disk, META_APPLIED, Members, Position, Reader, Records, TableId, TableOp,
    Writer, checksum_seeded, limits::FRAME_SIZE_BYTES_MAX,
};

use super::{
    TABLE_TEMP_PATH, Table, TableBuilder, TableView,
    resume::{Held, PARTIAL_PATH, Row, open_partial},
    temp::publish,
};
use crate::{
    directory::install::write_marker,
    directory::replacement::Replacement,
    error::{ImportError, TableError},
    options::Options,
};

/// The source of an outgoing snapshot: a consistent view of the table.
#[derive(Debug)]
pub struct Export {
    view: TableView,
    /// The receiver already has the records with keys below this key, so their values are omitted.
    held_end: Vec<u8>,
    next: Option<Cursor>,
    encoder: Encoder,
}

/// The position of the next row: in `table`, at the key `first` or later.
#[derive(Clone, Debug)]
struct Cursor {
    table: usize,
    first: Vec<u8>,
}

impl Export {
    pub(super) fn begin(table: &Table) -> Result<Self, TableError> {
        // Commits need `&mut Table`, so these reads all see the same state.
        let view = table.pinned_view()?;
        let encoder = Encoder {
            has_segments: table.has_segments(),
            position: table.store.applied()?,
            members: table.store.members()?,
            number: 0,
            row_count: 0,
            rows_sum: 0,
        };
        let next = Some(Cursor { table: 0, first: Vec::new() });
        Ok(Self { view, held_end: Vec::new(), next, encoder })
    }

    /// The last entry whose effects are in the snapshot.
    #[must_use]
    pub fn position(&self) -> Position {
        self.encoder.position
    }

    /// The configuration at the snapshot's position, or `None` for the bootstrap configuration.
    #[must_use]
    pub fn members(&self) -> Option<&Members> {
        self.encoder.members.as_ref()
    }

    /// Stops sending the values of records that the receiver already has: those whose keys start
    /// with a big-endian number below `end`. The receiver gets `end` from [`Import::held_end`].
    pub fn omit_held(&mut self, end: u64) {
        if self.encoder.has_segments {
            self.held_end = end.to_be_bytes().to_vec();
        }
    }

    /// Passes the next chunks to `emit`, until it breaks or the snapshot ends. Each has about
    /// `size_bytes`, but at least one row. The chunks of one call share one scan, and so its large
    /// reads, but their contents do not depend on where the calls end.
    ///
    /// # Errors
    /// [`TableError::Damage`]. The next call continues after the last emitted chunk.
    pub fn read_chunks(
        &mut self,
        size_bytes: usize,
        emit: &mut dyn FnMut(Bytes) -> ControlFlow<()>,
    ) -> Result<(), TableError> {
        let Self { view, held_end, next, encoder } = self;
        let Some(cursor) = next.clone() else { return Ok(()) };
        let capacity = size_bytes.min(FRAME_SIZE_BYTES_MAX);
        let mut chunk = encoder.begin(0);
        let flow = scan_from(view, cursor, held_end, &mut |table, tag, key, value| {
            // A chunk takes at least one row, so that a large row cannot stall the transfer.
            if chunk.count > 0 && chunk.rows().len() + key.len() + value.len() > size_bytes {
                *next = Some(Cursor { table, first: key.to_vec() });
                emit(encoder.finish(std::mem::take(&mut chunk), false))?;
            }
            if chunk.count == 0 {
                // Allocate for a large row too, because growing would double the buffer.
                chunk = encoder.begin(capacity.max(key.len() + value.len()));
            }
            chunk.push(tag, key, value);
            ControlFlow::Continue(())
        })?;
        if flow.is_continue() {
            *next = None;
            _ = emit(encoder.finish(chunk, true));
        }
        Ok(())
    }
}

/// Receives a row's [`Cursor::table`], its table id in the chunk, its key and its value.
type ExportVisitor<'a> = dyn FnMut(usize, u8, &[u8], &[u8]) -> ControlFlow<()> + 'a;

/// Visits the rows of all tables from `cursor` on, and returns whether `visit` has stopped that.
fn scan_from(
    view: &TableView,
    mut cursor: Cursor,
    held_end: &[u8],
    visit: &mut ExportVisitor<'_>,
) -> Result<ControlFlow<()>, Damage> {
    let mut flow = ControlFlow::Continue(());
    // The receiver has kept these records, so checksums suffice to confirm them.
    if cursor.table == TableId::Records as usize && cursor.first.as_slice() < held_end {
        view.scan_checksums(&cursor.first, held_end, &mut |key, checksum| {
            flow = visit(cursor.table, HELD_RECORD, key, &checksum.to_le_bytes());
            flow
        })?;
        cursor.first = held_end.to_vec();
    }
    while flow.is_continue()
        && let Some(&table) = TableId::ALL.get(cursor.table)
    {
        view.scan(table, &cursor.first, None, &mut |key, value| {
            flow = visit(cursor.table, table as u8, key, value);
            flow
        })?;
        cursor = Cursor { table: cursor.table + 1, first: Vec::new() };
    }
    Ok(flow)
}

/// Writes the fields around the rows of each chunk.
#[derive(Debug)]
struct Encoder {
    has_segments: bool,
    position: Position,
    members: Option<Members>,
    /// The number of the next chunk.
    number: u32,
    row_count: u64,
    rows_sum: u32,
}

/// A chunk that can take more rows. Its last flag and its row count are not written yet.
#[derive(Default)]
struct OpenChunk {
    writer: Writer,
    rows_at: usize,
    count: u32,
}

impl OpenChunk {
    fn push(&mut self, tag: u8, key: &[u8], value: &[u8]) {
        self.writer.u8(tag).bytes(key).bytes(value);
        self.count += 1;
    }

    fn rows(&self) -> &[u8] {
        &self.writer.as_slice()[self.rows_at..]
    }
}

impl Encoder {
    fn begin(&self, capacity: usize) -> OpenChunk {
        let mut writer = Writer::with_capacity(capacity + CHUNK_OVERHEAD_BYTES);
        let is_first = self.number == 0;
        writer.u32(CHUNK_MAGIC).u32(self.number).bool(is_first).bool(false);
        if is_first {
            let members = self.members.as_ref().map(Members::encode).unwrap_or_default();
            self.position.encode(&mut writer);
            writer.bytes(&members);
        }
        writer.u32(0);
        let mut chunk = OpenChunk { rows_at: writer.len(), writer, count: 0 };
        if is_first && self.has_segments {
            chunk.push(TableId::Meta as u8, SEGMENTS_KEY, &[]);
        }
        chunk
    }

    fn finish(&mut self, chunk: OpenChunk, is_last: bool) -> Bytes {
        self.row_count += u64::from(chunk.count);
        // This checksum spans all chunks, so it detects a mix of chunks that are each intact.
        self.rows_sum = checksum_seeded(self.rows_sum.into(), chunk.rows());
        let OpenChunk { mut writer, rows_at, count } = chunk;
        writer.replace(rows_at - size_of::<u32>(), &count.to_le_bytes());
        if is_last {
            writer.replace(LAST_FLAG_OFFSET, &[1]);
            writer.u64(self.row_count).u32(self.rows_sum);
        }
        let sum = checksum_seeded(self.number.into(), writer.as_slice());
        writer.u32(sum);
        self.number += 1;
        writer.finish()
    }
}

/// An incoming snapshot, which is written to a temporary table.
#[derive(Debug)]
pub struct Import {
    fill: TableBuilder,
    held: Option<Held>,
    /// Buffered rows are committed once they have this many bytes.
    batch_bytes: usize,
    position: Position,
    members: Option<Members>,
    number: u32,
    complete: bool,
    row_count: u64,
    rows_sum: u32,
}

struct Chunk {
    number: u32,
    last: bool,
    head: Option<(Position, Option<Members>)>,
    decoded: Vec<Row>,
    rows: Bytes,
    totals: Option<(u64, u32)>,
}

impl Import {
    /// Starts receiving the snapshot at `position` into a temporary file. Removes any unfinished
    /// earlier import.
    ///
    /// # Errors
    /// [`TableError::Damage`] when the disk fails.
    pub fn begin(
        disk: &dyn Disk,
        options: &Options,
        position: Position,
    ) -> Result<Self, TableError> {
        Ok(Self::new(TableBuilder::begin(disk, TABLE_TEMP_PATH, options)?, options, position))
    }

    /// Starts receiving the snapshot whose first chunk is `first`, which must be pushed next. If
    /// the sender can resume transfers, the records from an earlier suspended or crashed import are
    /// kept. If it cannot, they are removed. `current` is the table that the snapshot is to
    /// replace.
    ///
    /// # Errors
    /// [`TableError::Damage`] when the disk fails.
    pub fn begin_or_resume(
        disk: &dyn Disk,
        options: &Options,
        current: &Table,
        (position, first): (Position, &Bytes),
    ) -> Result<Self, TableError> {
        let chunk = decode(first.clone()).ok();
        let can_resume =
            chunk.is_some_and(|chunk| chunk.decoded.first().is_some_and(is_segments_row));
        if can_resume && let Some((table, held)) = open_partial(disk, options, current)? {
            let fill = TableBuilder::extend(table);
            fill.bind(current.binding());
            return Ok(Self { held: Some(held), ..Self::new(fill, options, position) });
        }
        if let Some(proof) = Replacement::by_snapshot(position, current.applied().index) {
            current.remove_unlisted_segments(proof)?;
        }
        let path = if can_resume { PARTIAL_PATH } else { TABLE_TEMP_PATH };
        let fill = TableBuilder::begin(disk, path, options)?;
        fill.bind(current.binding());
        Ok(Self::new(fill, options, position))
    }

    fn new(fill: TableBuilder, options: &Options, position: Position) -> Self {
        let segment_bytes =
            usize::try_from(options.record_segment_size_bytes).unwrap_or(usize::MAX);
        Self {
            fill,
            held: None,
            batch_bytes: IMPORT_BATCH_BYTES.min(segment_bytes),
            position,
            members: None,
            number: 0,
            complete: false,
            row_count: 0,
            rows_sum: 0,
        }
    }

    /// Whether [`Import::suspend`] keeps the records.
    #[must_use]
    pub fn can_resume(&self) -> bool {
        self.fill.table.store.blocks.path() == PARTIAL_PATH
    }

    /// Returns how far the records kept from an earlier transfer reach, for the sender to pass to
    /// [`Export::omit_held`]. Returns `None` if none were kept, or the current transfer has passed
    /// them.
    #[must_use]
    pub fn held_end(&self) -> Option<u64> {
        Some(u64::from_be_bytes(*self.held.as_ref()?.last()?.first_chunk()?))
    }

    /// Ends the import, and keeps its records for the next one if it can. Returns whether it did.
    ///
    /// # Errors
    /// [`TableError::Damage`] when the disk fails.
    pub fn suspend(mut self) -> Result<bool, TableError> {
        if !self.can_resume() {
            return self.abandon().map(|()| false);
        }
        let flushed = self.fill.flush(self.position);
        let leftovers = self.fill.leftovers();
        match flushed.and_then(|()| self.fill.close()) {
            Err(TableError::Damage(Damage::Disk(error)))
                if !error.is_out_of_space() && !error.is_read_failure() =>
            {
                Err(error.into())
            }
            // Keeping the records only avoids a retransmission, so they can be dropped.
            Err(_) => leftovers.remove().map(|()| false),
            Ok(()) => Ok(true),
        }
    }

    /// The position of the snapshot being received.
    #[must_use]
    pub fn position(&self) -> Position {
        self.position
    }

    /// The snapshot's configuration, once the first chunk has arrived. `None` for the bootstrap
    /// configuration.
    #[must_use]
    pub fn members(&self) -> Option<&Members> {
        self.members.as_ref()
    }

    /// Whether the last chunk has arrived.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.complete
    }

    /// Verifies and adds the next chunk.
    ///
    /// # Errors
    /// [`ImportError`], after which the import is unusable.
    pub fn push(&mut self, chunk: Bytes) -> Result<(), ImportError> {
        let number = self.number;
        let order = |detail: String| ImportError::Order { number, detail };
        if self.complete {
            return Err(order("the snapshot is already complete".into()));
        }
        let mut chunk = decode(chunk).map_err(|error| ImportError::Chunk { number, error })?;
        if chunk.number != number {
            return Err(order(format!("received chunk {} instead", chunk.number)));
        }
        match chunk.head {
            Some((position, _)) if position != self.position => {
                return Err(order(format!("has position {position}, expected {}", self.position)));
            }
            Some((_, members)) => self.members = members,
            None => {}
        }
        self.row_count += chunk.decoded.len() as u64;
        self.rows_sum = checksum_seeded(self.rows_sum.into(), &chunk.rows);
        if chunk.totals.is_some_and(|totals| totals != (self.row_count, self.rows_sum)) {
            return Err(order("the totals do not match the received rows".into()));
        }
        self.number += 1;
        self.complete = chunk.last;
        // This row only announces the sender's layout, and is not part of the state.
        if number == 0 && chunk.decoded.first().is_some_and(is_segments_row) {
            chunk.decoded.remove(0);
            self.fill.enable_segments()?;
        }
        if let Some(held) = self.held.as_mut().filter(|held| held.last().is_some()) {
            held.reconcile(&mut self.fill.table, &mut chunk.decoded)?;
        }
        let ops = chunk.decoded.into_iter().map(|row| match row {
            Row::Full(op) => Ok(op),
            Row::Held { .. } => Err(order("omits a record that this server does not hold".into())),
        });
        let mut ops: Vec<TableOp> = ops.collect::<Result<_, _>>()?;
        let streamed_count = self.fill.stream(&ops, self.position)?;
        ops.drain(..streamed_count);
        // Count the whole chunk's size, because any one op keeps the chunk's buffer in memory.
        let size_bytes = if ops.is_empty() { 0 } else { chunk.rows.len() };
        if self.fill.buffer(ops, size_bytes) >= self.batch_bytes {
            self.fill.flush(self.position)?;
        }
        Ok(())
    }

    /// Discards the received data.
    ///
    /// # Errors
    /// [`TableError::Damage`] when the disk fails.
    pub fn abandon(self) -> Result<(), TableError> {
        let leftovers = self.fill.leftovers();
        drop(self);
        leftovers.remove()
    }

    /// The rows received so far, for validation. The view must be dropped before the install.
    ///
    /// # Errors
    /// [`Damage`] when the disk fails or is full.
    pub fn rows(&mut self) -> Result<TableView, Damage> {
        self.fill.flush(self.position).map_err(|error| match error {
            TableError::Damage(damage) => damage,
            other => Damage::Lost { what: "snapshot".into(), detail: other.to_string() },
        })?;
        self.fill.table.view()
    }

    /// Installs the snapshot as the table: syncs the file, writes the install marker, renames the
    /// file, and syncs the directory. The old table and its readers must have been dropped.
    /// Afterwards, open the new table with [`Table::open`], and call
    /// [`Table::remove_unlisted_segments`] and [`crate::Journal::reset`] to complete the install.
    ///
    /// # Errors
    /// [`ImportError::Incomplete`] when chunks are missing, and disk failures.
    pub fn install(self) -> Result<(), ImportError> {
        self.replace(true)
    }

    /// Installs a snapshot whose position is already durable in the journal. Only the table is
    /// replaced. The journal is kept, and needs no reset.
    ///
    /// # Errors
    /// The same as [`Import::install`].
    pub fn install_keeping_log(self) -> Result<(), ImportError> {
        self.replace(false)
    }

    fn replace(mut self, marked: bool) -> Result<(), ImportError> {
        let checked = self.check_complete();
        let leftovers = self.fill.leftovers();
        let fill = self.fill;
        let position = self.position;
        let replaced = checked.and_then(|()| {
            fill.close()?;
            if marked {
                write_marker(&*leftovers.disk, position)?;
            }
            Ok(publish(&*leftovers.disk, &leftovers.path)?)
        });
        replaced.inspect_err(|error| {
            if error.is_out_of_space() || matches!(error, ImportError::Incomplete { .. }) {
                // If this fails too, recovery removes the files.
                drop(leftovers.remove());
            }
        })
    }

    fn check_complete(&mut self) -> Result<(), ImportError> {
        if !self.complete {
            let detail = format!("ended before chunk {}", self.number);
            return Err(ImportError::Incomplete { detail });
        }
        self.fill.flush(self.position)?;
        let applied = self.fill.table.store.applied().map_err(TableError::from)?;
        if applied != self.position {
            let detail =
                format!("its rows have applied position {applied}, expected {}", self.position);
            return Err(ImportError::Incomplete { detail });
        }
        Ok(())
    }
}

fn is_segments_row(row: &Row) -> bool {
    matches!(row, Row::Full(TableOp::Put { table: TableId::Meta, key, .. }) if key == SEGMENTS_KEY)
}

fn decode(chunk: Bytes) -> Result<Chunk, DecodeError> {
    let mut reader = Reader::new(chunk.clone());
    let size = reader.remaining();
    if reader.u32("chunk magic")? != CHUNK_MAGIC {
        return Err(DecodeError::Unknown { what: "chunk magic", value: 0 });
    }
    let number = reader.u32("chunk number")?;
    let sum = Reader::new(chunk.slice(size.saturating_sub(4)..)).u32("chunk checksum")?;
    if sum != checksum_seeded(number.into(), &chunk[..size - 4]) {
        return Err(DecodeError::Checksum { what: "chunk" });
    }
    let first = reader.bool("chunk is first")?;
    let last = reader.bool("chunk is last")?;
    let head = if first { Some(decode_head(&mut reader)?) } else { None };
    let count = reader.count("chunk rows", ROW_OVERHEAD_BYTES)?;
    let rows_at = size - reader.remaining();
    let mut decoded = Vec::with_capacity(count);
    for _ in 0..count {
        let table = reader.u8("row table")?;
        let key = reader.bytes("row key")?;
        let value = reader.bytes("row value")?;
        decoded.push(match table {
            HELD_RECORD => Row::Held { key, checksum: Reader::new(value).u32("record checksum")? },
            _ => Row::Full(TableOp::Put { table: table_from_u8(table)?, key, value }),
        });
    }
    let rows = chunk.slice(rows_at..size - reader.remaining());
    let totals =
        if last { Some((reader.u64("total rows")?, reader.u32("total checksum")?)) } else { None };
    reader.u32("chunk checksum")?;
    reader.finish()?;
    Ok(Chunk { number, last, head, decoded, rows, totals })
}

fn decode_head(reader: &mut Reader) -> Result<(Position, Option<Members>), DecodeError> {
    let position = Position::decode(reader)?;
    let members = reader.bytes("snapshot members")?;
    let members = if members.is_empty() { None } else { Some(Members::decode(members)?) };
    Ok((position, members))
}

fn table_from_u8(byte: u8) -> Result<TableId, DecodeError> {
    let found = TableId::ALL.into_iter().find(|table| *table as u8 == byte);
    found.ok_or_else(|| DecodeError::Unknown { what: "row table", value: byte.into() })
}

/// The key in [`TableId::Meta`] of the row that announces that the sender uses record segments. The
/// row exists only in the snapshot stream, never in a table.
const SEGMENTS_KEY: &[u8] = b"segments";
/// In place of a table id, marks a record whose value is omitted.
const HELD_RECORD: u8 = 0x80;
const CHUNK_MAGIC: u32 = u32::from_le_bytes(*b"kvSN");
/// The last flag follows the magic, the number and the first flag.
const LAST_FLAG_OFFSET: usize = 4 + 4 + 1;
/// Upper bound on a chunk's size without its rows. Even a first chunk with a seven-member
/// configuration needs far less.
const CHUNK_OVERHEAD_BYTES: usize = 512;
/// Size of a row's table id and its key and value lengths.
const ROW_OVERHEAD_BYTES: usize = 1 + 4 + 4;
/// Bytes of rows written per import transaction. Bounds memory use and the stall caused by a
/// commit.
const IMPORT_BATCH_BYTES: usize = 8 * 1024 * 1024;
const _: () = assert!(META_APPLIED.len() == 7, "`META_APPLIED` is part of the snapshot format");

//! Reads records from segments. Every value is verified before it is returned.

use std::{
    ops::ControlFlow,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use kvraft_base::{
    CheckedRowVisitor, Damage, DamagedRow, DiskError, DiskErrorKind, DiskFile, RowVisitor, TableId,
    checksum,
};

use super::{
    STATE_KEY, State,
    block::{Block, Extent, Record, record_checksum},
    cache::Loaded,
    files::{self, Files},
    sequential::SequentialReader,
    undecodable,
};
use crate::table::{TableView, changes::RowTable, view::Field};

/// The redb table of the records that are stored as plain rows instead of in segments.
pub(super) const PLAIN: RowTable = RowTable::State(TableId::Records);

/// The segments as of one commit.
#[derive(Debug)]
pub(in crate::table) struct SegmentView {
    files: Arc<Files>,
    /// The decoded row that all segments share. It is read from redb on first use.
    state: OnceLock<State>,
}

impl SegmentView {
    pub(in crate::table) fn new(files: Arc<Files>) -> Self {
        Self { files, state: OnceLock::new() }
    }
}

/// A record whose value cannot be read from its segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedRecord {
    /// The record's key in [`TableId::Records`].
    pub key: Bytes,
    /// The size of the intact value.
    pub size_bytes: u32,
    /// The CRC-32C of the key and the intact value.
    pub checksum: u32,
    /// The segment file.
    pub(crate) path: String,
    /// The offset of the value in the file.
    pub(crate) offset: u64,
    /// Description of the damage.
    pub(crate) detail: String,
}

impl DamagedRecord {
    pub(super) fn new(block: &Block, record: &Record<'_>, detail: String) -> Self {
        Self {
            key: Bytes::copy_from_slice(record.key),
            size_bytes: u32::try_from(record.value.len()).expect("a block is below 4 GiB"),
            checksum: record.checksum,
            path: files::path(block.segment),
            offset: block.offset + record.value.start as u64,
            detail,
        }
    }

    /// Whether `value` is an intact copy of this record.
    #[must_use]
    pub fn matches(&self, value: &[u8]) -> bool {
        value.len() as u64 == u64::from(self.size_bytes)
            && record_checksum(&self.key, value) == self.checksum
    }
}

impl From<DamagedRecord> for Damage {
    fn from(record: DamagedRecord) -> Self {
        let what = format!("{} at offset {}", record.path, record.offset);
        Self::Lost { what, detail: record.detail }
    }
}

/// Whether `damage` is the error of reading a [`DamagedRecord`]. The table is still usable then.
#[must_use]
pub fn is_record_damage(damage: &Damage) -> bool {
    match damage {
        Damage::Lost { what, .. } => what.split_once('/').is_some_and(|(dir, _)| dir == files::DIR),
        Damage::Disk(error) => {
            error.kind == DiskErrorKind::Failed
                && error.operation == "read"
                && files::is_segment(&error.path)
        }
    }
}

/// Returns the outer error if the whole disk is gone. Any other read result, including a failure of
/// only this read, becomes the inner value.
pub(super) fn unless_severed(
    data: Result<Bytes, DiskError>,
) -> Result<Result<Bytes, DiskError>, DiskError> {
    match data {
        Err(error) if error.kind == DiskErrorKind::Severed => Err(error),
        data => Ok(data),
    }
}

/// Receives a record, or the reason why it is unreadable.
pub(super) type RecordVisitor<'a> =
    dyn FnMut(&[u8], Result<&[u8], Unreadable<'_>>) -> ControlFlow<()> + 'a;

/// The location of a record's value.
enum Place<'a> {
    Plain(&'a [u8]),
    Block(&'a Block, &'a Record<'a>),
}

/// A damaged record, and the disk's error if it reported one.
pub(super) struct Unreadable<'a> {
    pub(super) record: DamagedRecord,
    /// The part of the value that the file still has.
    remains: &'a [u8],
    error: Option<&'a DiskError>,
}

impl<'a> Unreadable<'a> {
    pub(super) fn new(
        block: &Block,
        record: &Record<'_>,
        data: &'a Result<Bytes, DiskError>,
    ) -> Self {
        let detail = match data {
            Ok(data) if record.value.end <= data.len() => "record checksum mismatch".to_owned(),
            Ok(_) => "the file is missing or truncated".to_owned(),
            Err(error) => error.to_string(),
        };
        let bytes = data.as_deref().unwrap_or_default();
        let remains = bytes.get(record.value.start..record.value.end.min(bytes.len()));
        Self {
            record: DamagedRecord::new(block, record, detail),
            remains: remains.unwrap_or_default(),
            error: data.as_ref().err(),
        }
    }
}

impl TableView {
    /// Returns the [`State`] that all segments share, or `None` if no record was ever appended to a
    /// segment.
    fn segment_state(&self) -> Result<Option<&State>, Damage> {
        let Some(segments) = self.segments() else { return Ok(None) };
        if let Some(state) = segments.state.get() {
            return Ok(Some(state));
        }
        let state = self.get(RowTable::Segments, STATE_KEY)?.map(State::decode).transpose();
        let state = state.map_err(|error| undecodable(self, &error))?.unwrap_or_default();
        Ok(Some(segments.state.get_or_init(|| state)))
    }

    /// Iterates over the blocks that can hold keys from `first` on, with their row keys.
    pub(super) fn blocks(
        &self,
        first: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Bytes, Block), Damage>> + use<'_>, Damage> {
        Ok(self.range(RowTable::Blocks, first)?.map(|row| {
            let (key, row) = row?;
            let block = Block::decode(key.value(), row.value());
            let block = block.ok_or_else(|| undecodable(self, &"malformed block row"))?;
            Ok((Bytes::copy_from_slice(key.value()), block))
        }))
    }

    /// Like [`Self::blocks`], but decodes only the locations.
    pub(super) fn extents(
        &self,
        first: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Field<'_>, Extent), Damage>> + use<'_>, Damage> {
        Ok(self.range(RowTable::Blocks, first)?.map(|row| {
            let (key, row) = row?;
            let extent = Extent::decode(&mut row.value());
            let extent = extent.ok_or_else(|| undecodable(self, &"malformed block row"))?;
            Ok((key, extent))
        }))
    }

    /// The file of a segment, unless it is missing.
    pub(super) fn segment_file(&self, segment: u64) -> Option<&dyn DiskFile> {
        Some(&**self.segments()?.files.get(&segment)?)
    }

    /// Reads the bytes of a block from its file. Returns fewer if the file is missing or truncated.
    pub(super) fn read_block(&self, block: &Block) -> Result<Bytes, DiskError> {
        self.read_extent(block.extent())
    }

    /// Like [`Self::read_block`], for any part of a segment.
    pub(super) fn read_extent(&self, extent: Extent) -> Result<Bytes, DiskError> {
        self.read_range(extent, |file, offset, size| file.read_vec(offset, size))
    }

    /// Like [`Self::read_extent`], but bypasses the system's page cache.
    pub(super) fn read_uncached(&self, extent: Extent) -> Result<Bytes, DiskError> {
        self.read_range(extent, |file, offset, size| file.read_uncached(offset, size))
    }

    fn read_range(
        &self,
        Extent { segment, offset, size }: Extent,
        read: impl Fn(&dyn DiskFile, u64, usize) -> Result<Vec<u8>, DiskError>,
    ) -> Result<Bytes, DiskError> {
        let Some(file) = self.segment_file(segment) else { return Ok(Bytes::new()) };
        let data = read(file, offset, size).or_else(|error| {
            match usize::try_from(file.size()?.saturating_sub(offset)) {
                Ok(0) => Ok(Vec::new()),
                Ok(rest) if rest < size => read(file, offset, rest),
                Ok(_) | Err(_) => Err(error),
            }
        });
        data.map(Bytes::from)
    }

    /// Reports a damaged record, and converts it to the error of the read that found it.
    fn report(&self, unreadable: Unreadable<'_>) -> Damage {
        self.store().segments.report(&unreadable.record);
        unreadable.error.map_or_else(|| unreadable.record.into(), |error| error.clone().into())
    }

    pub(in crate::table) fn read_record(&self, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        if let Some(state) = self.segment_state()?
            && key <= &state.boundary[..]
            && let Some(value) = self.read_from_block(key, state.epoch)?
        {
            return Ok(Some(value));
        }
        self.get(PLAIN, key)
    }

    fn read_from_block(&self, key: &[u8], epoch: u64) -> Result<Option<Bytes>, Damage> {
        let shared = &self.store().segments;
        let cached = shared.find(key);
        if let Some((loaded, _)) = cached.as_ref().filter(|(_, at)| *at == epoch)
            && let Some(record) = loaded.block.find(key)
            && let Some(value) = record.value_in(&loaded.data)
        {
            return Ok(Some(detach(&loaded.data, value)));
        }
        let Some((row_key, block)) = self.blocks(key)?.next().transpose()? else { return Ok(None) };
        let Some(record) = block.find(key) else { return Ok(None) };
        // Removing a record changes the block's index row but not the block's bytes, so cached
        // bytes from the same location can be reused.
        let is_same = |loaded: &Arc<Loaded>| {
            (loaded.block.segment, loaded.block.offset) == (block.segment, block.offset)
                && record.value_in(&loaded.data).is_some()
        };
        let data = match cached.map(|(loaded, _)| loaded).filter(is_same) {
            Some(loaded) => Ok(loaded.data.clone()),
            None => self.read_block(&block),
        };
        let found = data.as_ref().ok().and_then(|data| Some((data, record.value_in(data)?)));
        let Some((data, value)) = found else {
            return Err(self.report(Unreadable::new(&block, &record, &data)));
        };
        let value = detach(data, value);
        shared.insert(row_key, Loaded { block, data: data.clone() }, epoch);
        Ok(Some(value))
    }

    pub(in crate::table) fn scan_records(
        &self,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        let mut outcome = Ok(());
        self.visit_records(first, end, &mut |key, value| match value {
            Ok(value) => visit(key, value),
            Err(unreadable) => {
                outcome = Err(self.report(unreadable));
                ControlFlow::Break(())
            }
        })?;
        outcome
    }

    pub(in crate::table) fn scan_checked_records(
        &self,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut CheckedRowVisitor<'_>,
    ) -> Result<(), Damage> {
        self.visit_records(first, end, &mut |key, value| {
            visit(key, value.map_err(|unreadable| self.report_row(unreadable)))
        })
    }

    fn report_row(&self, unreadable: Unreadable<'_>) -> DamagedRow {
        let record = &unreadable.record;
        let mut remains = unreadable.remains.to_vec();
        remains.resize(record.size_bytes as usize, 0);
        // The stored CRC also covers the key, which has the same effect on all values of one size.
        let key_effect = record_checksum(&record.key, &remains) ^ checksum(&remains);
        let checksum = record.checksum ^ key_effect;
        DamagedRow { remains, checksum, damage: self.report(unreadable) }
    }

    /// An upper bound on the keys of the records, or `None` if there never was one.
    pub(in crate::table) fn last_record_key(&self) -> Result<Option<Bytes>, Damage> {
        Ok(self.last_key(PLAIN)?.max(self.last_key(RowTable::Blocks)?))
    }

    /// Visits the key and the value's size of every record, without reading any segment.
    ///
    /// # Errors
    /// [`Damage`] when the table is unreadable.
    pub fn scan_record_sizes(
        &self,
        visit: &mut dyn FnMut(&[u8], usize) -> ControlFlow<()>,
    ) -> Result<(), Damage> {
        self.walk(&[], None, &mut |key, place| match place {
            Place::Plain(value) => visit(key, value.len()),
            Place::Block(_, record) => visit(key, record.value.len()),
        })
    }

    /// Visits the keys and checksums of the records in `first..end`, without reading any segment.
    pub(in crate::table) fn scan_checksums(
        &self,
        first: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], u32) -> ControlFlow<()>,
    ) -> Result<(), Damage> {
        self.walk(first, Some(end), &mut |key, place| match place {
            Place::Plain(value) => visit(key, record_checksum(key, value)),
            Place::Block(_, record) => visit(key, record.checksum),
        })
    }

    /// Visits the records and their values. Bypasses the cache, so that a long scan does not evict
    /// the blocks that clients read.
    pub(super) fn visit_records(
        &self,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RecordVisitor<'_>,
    ) -> Result<(), Damage> {
        let mut reader = SequentialReader::new(self);
        let mut outcome = Ok(());
        let mut location = None;
        let mut data = Ok(Bytes::new());
        self.walk(first, end, &mut |key, place| match place {
            Place::Plain(value) => visit(key, Ok(value)),
            Place::Block(block, record) => {
                let current = Some(block.extent());
                if location != current {
                    location = current;
                    outcome = reader.advance(block, record.key);
                    if outcome.is_err() {
                        return ControlFlow::Break(());
                    }
                    data = reader.read(block);
                }
                let value = data.as_ref().ok().and_then(|data| record.value_in(data));
                visit(key, value.ok_or_else(|| Unreadable::new(block, record, &data)))
            }
        })?;
        outcome
    }

    /// Visits the records in blocks and the plain rows, merged in key order.
    fn walk(
        &self,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut impl FnMut(&[u8], Place<'_>) -> ControlFlow<()>,
    ) -> Result<(), Damage> {
        let is_past = |key: &[u8]| end.is_some_and(|end| end <= key);
        let mut plain = self.range(PLAIN, first)?;
        let mut next = plain.next().transpose()?;
        let blocks = if self.segments().is_some() { Some(self.blocks(first)?) } else { None };
        'blocks: for found in blocks.into_iter().flatten() {
            let (_, block) = found?;
            for record in block.records().skip_while(|record| record.key < first) {
                if is_past(record.key) {
                    break 'blocks;
                }
                while let Some((key, value)) = next.take_if(|(key, _)| key.value() < record.key) {
                    if visit(key.value(), Place::Plain(value.value())).is_break() {
                        return Ok(());
                    }
                    next = plain.next().transpose()?;
                }
                if visit(record.key, Place::Block(&block, &record)).is_break() {
                    return Ok(());
                }
            }
        }
        while let Some((key, value)) = next.take().filter(|(key, _)| !is_past(key.value())) {
            if visit(key.value(), Place::Plain(value.value())).is_break() {
                break;
            }
            next = plain.next().transpose()?;
        }
        Ok(())
    }
}

/// Returns a value that lies within `data`. A small value is copied, so that a response does not
/// retain much more memory than it accounts for.
fn detach(data: &Bytes, value: &[u8]) -> Bytes {
    if value.len() == data.len() { data.clone() } else { Bytes::copy_from_slice(value) }
}

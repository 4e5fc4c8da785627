//! Record segments: append-only files for the values of [`TableId::Records`].
//!
//! Records are immutable and arrive in key order, so they need no B-tree. Their values are appended
//! to the files `records/*.rec`, without any framing. redb remains the commit point, and holds:
//! - one row per [`block`] of about 4 KiB, with the key, location and checksum of each live record;
//! - one row per segment, with its durable length and its live bytes;
//! - one state row, whose presence enables segments. Builds that predate it cannot read them.
//!
//! The *boundary* is the greatest key that was ever appended. The records above it are the *tail*,
//! and are plain rows of redb. Small checkpoints add to the tail, which saves them a sync, until it
//! is worth an append. A table from an older build is all tail, and migrates by the same rule.
//!
//! Invariants:
//! - each record is either in a block or a plain row, never both;
//! - a commit refers only to segment bytes and file names that are already durable;
//! - an append starts on a fresh sector, so a torn write cannot damage committed bytes;
//! - a file is removed only after a durable commit has dropped it. Views keep it open;
//! - bytes beyond a recorded length and files that are not listed are never read;
//! - a damaged value or a missing file affects only its own records.
//!
//! [`TableId::Records`]: kvraft_base::TableId::Records

mod appender;
mod block;
mod bulk;
mod cache;
mod clean;
mod edit;
pub(crate) mod files;
mod read;
mod recount;
mod repair;
mod sequential;
mod stream;
mod write;

use std::{collections::BTreeMap, ops::ControlFlow};

use bytes::Bytes;
use kvraft_base::{Damage, DecodeError, Reader, Writer};

pub(super) use self::{
    block::record_checksum, cache::Shared, clean::Cleaning, edit::Plan, read::SegmentView,
    repair::salvage_block, stream::SegmentStream,
};
pub use self::{
    clean::CleaningGoal,
    read::{DamagedRecord, is_record_damage},
    repair::Verified,
};
use super::{
    TableView,
    changes::{RowChange, RowTable},
};
use crate::{error::TableError, options::Options};

/// Key of the state row in [`RowTable::Segments`]. All other keys there are segment numbers.
const STATE_KEY: &[u8] = b"state";
const FORMAT_VERSION: u32 = 1;

/// Size limits. They are derived from two options, so that tests can scale them together.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    /// The length at which a segment is full, so that no more blocks are appended to it.
    pub(super) segment_bytes: u64,
    /// The size of every write to a segment but the last. No page is thus written twice.
    write_bytes: usize,
}

impl Sizes {
    pub(super) fn new(options: &Options) -> Self {
        let segment_bytes = options.record_segment_size_bytes;
        Self { segment_bytes, write_bytes: options.record_buffer_size_bytes.max(1) }
    }

    /// The interval at which written pages are passed to the device: 1 MiB by default.
    fn portion_bytes(self) -> u64 {
        16 * self.write_bytes as u64
    }

    /// The interval at which an append that bypasses the cache waits for the device.
    fn uncached_backlog_bytes(self) -> u64 {
        8 * self.portion_bytes()
    }

    /// The largest read of a scan: 256 KiB by default. A larger one would leave the CPU's cache
    /// before it is verified.
    fn scan_bytes_max(self) -> usize {
        4 * self.write_bytes
    }

    /// The size from which a bulk read bypasses the cache: 2 KiB by default. A smaller value
    /// usually shares its block with others.
    fn direct_bytes_min(self) -> usize {
        self.write_bytes.div_ceil(32)
    }

    /// The maximum size of a block with more than one record.
    fn block_bytes(self) -> usize {
        usize::try_from(self.segment_bytes / 4).map_or(4096, |size| size.min(4096))
    }

    /// The alignment of an append. Many disks write whole sectors of 4 KiB, but that much padding
    /// would fill the tiny segments of tests.
    fn sector_bytes(self) -> u64 {
        if self.segment_bytes >= 1 << 20 { 4096 } else { 512 }
    }

    /// The size at which the tail (the newest records, which are still plain redb rows) is moved to
    /// a segment: 64 KiB by default.
    fn tail_bytes(self) -> u64 {
        (self.segment_bytes / 512).max(1)
    }
}

/// The committed state of one segment file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Segment {
    /// The durable length of the file, including padding.
    length: u64,
    /// The total size of all values that were appended.
    written_bytes: u64,
    live_bytes: u64,
    live_count: u64,
    /// `first` and `last` bound the index row keys of this segment's blocks. That key range may
    /// also contain blocks of other segments.
    first: Bytes,
    last: Bytes,
}

impl Segment {
    /// Counts a block that was appended, and returns its index row.
    fn add_block(&mut self, block: &block::Block, row_key: Bytes) -> RowChange {
        if self.last.is_empty() || row_key < self.first {
            self.first = row_key.clone();
        }
        self.last = row_key.clone().max(self.last.clone());
        self.length = block.offset + block.size as u64;
        self.written_bytes += block.size as u64;
        self.live_bytes += block.size as u64;
        self.live_count += block.record_count() as u64;
        let row = block.encode(&row_key);
        RowChange::put(RowTable::Blocks, row_key, row)
    }

    fn dead_bytes(&self) -> u64 {
        self.written_bytes.saturating_sub(self.live_bytes)
    }

    fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        writer.u64(self.length).u64(self.written_bytes).u64(self.live_bytes).u64(self.live_count);
        writer.bytes(&self.first).bytes(&self.last);
        writer.finish()
    }

    fn decode(key: &[u8], row: &[u8]) -> Result<(u64, Self), DecodeError> {
        let number = Reader::new(Bytes::copy_from_slice(key)).u64("segment number")?.swap_bytes();
        let mut reader = Reader::new(Bytes::copy_from_slice(row));
        let segment = Self {
            length: reader.u64("segment length")?,
            written_bytes: reader.u64("written bytes")?,
            live_bytes: reader.u64("live bytes")?,
            live_count: reader.u64("live records")?,
            first: reader.bytes("first key")?,
            last: reader.bytes("last key")?,
        };
        reader.finish()?;
        Ok((number, segment))
    }
}

/// Metadata that all segments share. It is stored in the row [`STATE_KEY`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct State {
    /// A counter that increases with every commit that changes or removes a block's index row.
    /// Appending new blocks does not change it.
    epoch: u64,
    /// Exceeds every segment number that this table has used.
    next_number: u64,
    /// The greatest key that was ever appended to a segment, or empty if there is none.
    boundary: Bytes,
}

impl State {
    fn to_change(&self) -> RowChange {
        let mut writer = Writer::new();
        writer.u32(FORMAT_VERSION).u64(self.epoch).u64(self.next_number).bytes(&self.boundary);
        RowChange::put(RowTable::Segments, Bytes::from_static(STATE_KEY), writer.finish())
    }

    fn decode(row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(row);
        reader.u32("segment format")?;
        let epoch = reader.u64("epoch")?;
        let next_number = reader.u64("next segment")?;
        Ok(Self { epoch, next_number, boundary: reader.bytes("boundary")? })
    }
}

/// The list of segments, which the table's writer keeps in memory. It mirrors the rows of
/// [`RowTable::Segments`].
#[derive(Clone, Debug, Default)]
pub(super) struct SegmentList {
    state: State,
    segments: BTreeMap<u64, Segment>,
    /// The segment that receives new records.
    head: Option<u64>,
    /// An upper bound on the size of the tail (the newest records, which are still plain redb
    /// rows). Once it reaches [`Sizes::tail_bytes`], it is no longer a bound, and the tail is being
    /// migrated to segments.
    tail_bytes: u64,
}

impl SegmentList {
    /// Loads the list. Returns `None` if the table does not use segments.
    pub(super) fn load(view: &TableView, sizes: Sizes) -> Result<Option<Self>, TableError> {
        let Some(row) = view.get(RowTable::Segments, STATE_KEY)? else { return Ok(None) };
        let format = Reader::new(row.clone()).u32("segment format");
        let format = format.map_err(|error| undecodable(view, &error))?;
        if format != FORMAT_VERSION {
            let path = files::DIR.into();
            let supported = FORMAT_VERSION;
            return Err(TableError::Format { path, format, supported });
        }
        let state = State::decode(row).map_err(|error| undecodable(view, &error))?;
        let mut rows = Vec::new();
        view.scan_rows(RowTable::Segments, &[], Some(STATE_KEY), &mut |key, row| {
            rows.push(Segment::decode(key, row));
            ControlFlow::Continue(())
        })?;
        let segments: Result<BTreeMap<_, _>, _> = rows.into_iter().collect();
        let segments = segments.map_err(|error| undecodable(view, &error))?;
        let head = segments.iter().max_by_key(|(_, it)| &it.last).map(|(number, _)| *number);
        let mut list = Self { state, segments, head, tail_bytes: 0 };
        list.measure_tail(view, sizes)?;
        Ok(Some(list))
    }

    /// The total length of the files, and the size of the live values in them.
    pub(super) fn space(&self) -> (u64, u64) {
        let add = |(size, live), it: &Segment| (size + it.length, live + it.live_bytes);
        self.segments.values().fold((0, 0), add)
    }

    /// The durable length of each file, by segment number.
    pub(super) fn lengths(&self) -> BTreeMap<u64, u64> {
        self.segments.iter().map(|(number, segment)| (*number, segment.length)).collect()
    }

    /// Whether a record was ever appended.
    pub(super) fn is_used(&self) -> bool {
        !self.state.boundary.is_empty()
    }
}

/// Reports a row that passed its checksum but cannot be decoded, as damage to the table.
fn undecodable(view: &TableView, error: &dyn std::fmt::Display) -> Damage {
    view.store().fault(&format_args!("invalid index of a record segment: {error}"))
}

/// The smallest key that is greater than `key`.
pub(super) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        options::Options,
        table::{Table, temp::begin_temp},
    };

    #[test]
    fn truncated_state_row_is_reported_as_damage() {
        let store = begin_temp(&kvraft_simdisk::SimDisk::default(), "table").unwrap();
        let mut table = Table::new(store, &Options::default());
        let change = RowChange::put(RowTable::Segments, STATE_KEY.into(), "\x01\0\0\0".into());
        table.commit_plan(table.applied, vec![change].into()).unwrap();
        let Err(TableError::Damage(damage)) = table.load() else { panic!("no damage") };
        assert!(damage.to_string().contains("invalid index of a record segment"), "{damage}");
    }
}

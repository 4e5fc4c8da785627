//! Writes the records of an incoming snapshot or a restore to a new segment as they arrive.
//!
//! An [`Edit`](super::edit::Edit) needs all values of its commit in memory. Here they go to the
//! file at once, so the disk works while more arrive, and a whole segment takes one commit.
//!
//! Invariants:
//! - the segment is unlisted until its bytes and its name are durable;
//! - its keys ascend, and exceed all keys of the table, which gets no other records meanwhile.

use std::sync::Arc;

use bytes::Bytes;
use kvraft_base::{Damage, DiskError, DiskFile};

use super::{
    Plan, Segment, Sizes,
    block::{Block, RECORD_COUNT_MAX, record_checksum},
    files,
};
use crate::table::{
    Table,
    changes::{RowChange, RowTable},
};

/// The size of every write but the last. No page is thus written twice.
const WRITE_BYTES: usize = 64 << 10;

/// The interval at which written pages are passed to the device, and leave the page cache.
const EVICTION_BYTES: u64 = 1 << 20;

/// The interval of waits for the device. It limits the backlog that a sync of the journal meets.
const WRITE_BACK_BYTES: u64 = 8 << 20;

/// A segment of tiny records ends early, once its index rows take this much memory.
const INDEX_BYTES_MAX: usize = 4 << 20;

/// A segment that no commit lists yet.
#[derive(Debug)]
pub(in crate::table) struct SegmentStream {
    sizes: Sizes,
    file: Arc<dyn DiskFile>,
    file_length: u64,
    /// The bytes that follow `file_length`.
    buffer: Vec<u8>,
    /// The counters of the complete blocks.
    segment: Segment,
    /// The index rows of the complete blocks.
    changes: Vec<RowChange>,
    index_bytes: usize,
    /// The block of the last record.
    block: Block,
}

impl SegmentStream {
    /// Creates a segment whose first record will be `key`. Returns `None` unless the table's newest
    /// record is in a segment, and precedes `key`.
    pub(in crate::table) fn begin(table: &Table, key: &[u8]) -> Result<Option<Self>, DiskError> {
        let Some(list) = &table.segments else { return Ok(None) };
        if !list.is_used() || list.tail_bytes > 0 || key <= &list.state.boundary[..] {
            return Ok(None);
        }
        let mut open = table.store.segments.files().clone().unwrap_or_default();
        let (number, file) =
            files::create(&*table.store.disk, list.state.next_number, open.is_empty())?;
        // An abandoned import removes the table's open files, which must include this one.
        Arc::make_mut(&mut open).insert(number, Arc::clone(&file));
        table.store.segments.publish(open);
        Ok(Some(Self {
            sizes: table.sizes,
            file,
            file_length: 0,
            buffer: Vec::with_capacity(WRITE_BYTES),
            segment: Segment::default(),
            changes: Vec::new(),
            index_bytes: 0,
            block: Block::new(number, 0),
        }))
    }

    /// Whether the segment has room for another record, and `key` follows its last one.
    pub(in crate::table) fn accepts(&self, key: &[u8]) -> bool {
        let length = self.segment.length + self.block.size as u64;
        let has_room = length < self.sizes.segment_bytes && self.index_bytes < INDEX_BYTES_MAX;
        has_room && self.block.records().next_back().is_none_or(|last| key > last.key)
    }

    /// Appends a record that the stream [accepts](Self::accepts).
    pub(in crate::table) fn append(&mut self, key: &[u8], value: &[u8]) -> Result<(), DiskError> {
        if self.block.size + value.len() > self.sizes.block_bytes()
            || self.block.record_count() == RECORD_COUNT_MAX
        {
            self.end_block();
        }
        self.block.push(key, value.len(), record_checksum(key, value));
        let mut rest = value;
        while let Some(piece) = rest.split_off(..WRITE_BYTES - self.buffer.len()) {
            self.buffer.extend_from_slice(piece);
            self.write_buffer()?;
        }
        self.buffer.extend_from_slice(rest);
        Ok(())
    }

    fn write_buffer(&mut self) -> Result<(), DiskError> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        self.file.write_at(self.file_length, &self.buffer)?;
        self.file_length += self.buffer.len() as u64;
        self.buffer.clear();
        // A full segment is about to be synced anyway.
        let is_full = self.file_length >= self.sizes.segment_bytes;
        if self.file_length.is_multiple_of(WRITE_BACK_BYTES) && !is_full {
            self.file.write_back()?;
        }
        if self.file_length.is_multiple_of(EVICTION_BYTES) {
            self.file.evict();
        }
        Ok(())
    }

    fn end_block(&mut self) {
        let Some(last) = self.block.records().next_back() else { return };
        let row_key = Bytes::copy_from_slice(last.key);
        self.segment.add_block(&self.block, &row_key);
        let row = self.block.encode(&row_key);
        let change = RowChange::put(RowTable::Blocks, row_key, row);
        self.index_bytes += change.size_in_memory();
        self.changes.push(change);
        self.block = Block::new(self.block.segment, self.segment.length);
    }

    /// Makes the segment durable, and plans the commit that lists it.
    pub(in crate::table) fn finish(mut self, table: &Table) -> Result<Plan, Damage> {
        self.end_block();
        self.write_buffer()?;
        self.file.sync()?;
        self.file.evict();
        table.store.disk.sync_dir(files::DIR)?;

        let Self { segment, mut changes, block, .. } = self;
        let number = block.segment;
        let mut list = table.segments.clone().unwrap_or_default();
        assert!(segment.first > list.state.boundary, "a new segment follows all other records");
        list.state.boundary = segment.last.clone();
        list.state.next_number = number + 1;
        list.head = Some(number);
        let row_key = Bytes::copy_from_slice(&number.to_be_bytes());
        changes.push(RowChange::put(RowTable::Segments, row_key, segment.encode()));
        changes.push(list.state.to_change());
        list.segments.insert(number, segment);
        let open = table.store.segments.files().clone().unwrap_or_default();
        Ok(Plan { segments: Some((list, open)), ..Plan::from(changes) })
    }
}

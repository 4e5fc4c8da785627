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
use kvraft_base::{Damage, DiskError};

use super::{
    Plan, Segment,
    appender::{Appender, Caching},
    block::record_checksum,
    files,
};
use crate::table::{
    Table,
    changes::{RowChange, RowTable},
};

/// A segment of tiny records ends early, once its index rows take this much memory.
const INDEX_BYTES_MAX: usize = 4 << 20;

/// A segment that no commit lists yet.
#[derive(Debug)]
pub(in crate::table) struct SegmentStream {
    output: Appender,
    /// The counters of the complete blocks.
    segment: Segment,
    /// The index rows of the complete blocks.
    changes: Vec<RowChange>,
    index_bytes: usize,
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
            output: Appender::new(table.sizes, Caching::Evict, number, file, 0),
            segment: Segment::default(),
            changes: Vec::new(),
            index_bytes: 0,
        }))
    }

    /// Whether the segment has room for another record, and `key` follows its last one.
    pub(in crate::table) fn accepts(&self, key: &[u8]) -> bool {
        let has_room = !self.output.is_segment_full() && self.index_bytes < INDEX_BYTES_MAX;
        has_room && self.output.last_key().is_none_or(|last| key > last)
    }

    /// Appends a record that the stream [accepts](Self::accepts).
    pub(in crate::table) fn append(&mut self, key: &[u8], value: &[u8]) -> Result<(), DiskError> {
        if self.output.is_block_full(value.len()) {
            self.end_block();
        }
        self.output.append(key, value, record_checksum(key, value))
    }

    fn end_block(&mut self) {
        let Some((row_key, block)) = self.output.end_block() else { return };
        let change = self.segment.add_block(&block, row_key);
        self.index_bytes += change.size_in_memory();
        self.changes.push(change);
    }

    /// Makes the segment durable, and plans the commit that lists it.
    pub(in crate::table) fn finish(mut self, table: &Table) -> Result<Plan, Damage> {
        self.end_block();
        let Self { output, segment, mut changes, .. } = self;
        let number = output.number();
        output.sync()?;
        table.store.disk.sync_dir(files::DIR)?;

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

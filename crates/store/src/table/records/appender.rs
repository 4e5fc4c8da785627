//! Appends values to a segment's file, and groups them into blocks.
//!
//! The journal shares the disk. A large append is therefore written back in portions, or the
//! journal's syncs would wait for all of it.

use std::sync::Arc;

use bytes::Bytes;
use kvraft_base::{DiskError, DiskFile};

use super::{
    Sizes,
    block::{Block, RECORD_COUNT_MAX},
};

/// Whether appended values stay in the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Caching {
    /// Clients are likely to read them soon. Each portion waits for the device.
    Keep,
    /// They belong to a whole table. Evicting a portion writes it while the next one arrives.
    Evict,
}

#[derive(Debug)]
pub(super) struct Appender {
    sizes: Sizes,
    caching: Caching,
    file: Arc<dyn DiskFile>,
    /// The file offset at which `buffer` begins.
    written_end: u64,
    buffer: Vec<u8>,
    /// The value of `written_end` at the last write-back.
    written_back_end: u64,
    /// The records since the last complete block.
    block: Block,
}

impl Appender {
    /// Continues the segment `number` at `offset`.
    pub(super) fn new(
        sizes: Sizes,
        caching: Caching,
        number: u64,
        file: Arc<dyn DiskFile>,
        offset: u64,
    ) -> Self {
        let buffer = Vec::with_capacity(sizes.write_bytes);
        let block = Block::new(number, offset);
        Self { sizes, caching, file, written_end: offset, buffer, written_back_end: offset, block }
    }

    pub(super) fn number(&self) -> u64 {
        self.block.segment
    }

    fn end(&self) -> u64 {
        self.written_end + self.buffer.len() as u64
    }

    pub(super) fn is_segment_full(&self) -> bool {
        self.end() >= self.sizes.segment_bytes
    }

    /// Whether the current block must end before a value of this size.
    pub(super) fn is_block_full(&self, size_bytes: usize) -> bool {
        self.block.size + size_bytes > self.sizes.block_bytes()
            || self.block.record_count() == RECORD_COUNT_MAX
    }

    /// The last key of the current block, unless that is empty.
    pub(super) fn last_key(&self) -> Option<&[u8]> {
        self.block.records().next_back().map(|record| record.key)
    }

    /// Completes the current block, and returns it with its row key, unless it is empty.
    pub(super) fn end_block(&mut self) -> Option<(Bytes, Block)> {
        let row_key = Bytes::copy_from_slice(self.last_key()?);
        let next = Block::new(self.number(), self.end());
        Some((row_key, std::mem::replace(&mut self.block, next)))
    }

    /// Adds a record to the current block. Keys must ascend.
    pub(super) fn append(
        &mut self,
        key: &[u8],
        value: &[u8],
        checksum: u32,
    ) -> Result<(), DiskError> {
        self.block.push(key, value.len(), checksum);
        let mut rest = value;
        while let Some(piece) = rest.split_off(..self.sizes.write_bytes - self.buffer.len()) {
            self.buffer.extend_from_slice(piece);
            self.write_buffer()?;
            self.write_back()?;
        }
        self.buffer.extend_from_slice(rest);
        Ok(())
    }

    fn write_buffer(&mut self) -> Result<(), DiskError> {
        if !self.buffer.is_empty() {
            self.file.write_at(self.written_end, &self.buffer)?;
            self.written_end = self.end();
            self.buffer.clear();
        }
        Ok(())
    }

    fn write_back(&mut self) -> Result<(), DiskError> {
        let dirty_bytes = self.written_end - self.written_back_end;
        let is_due = match self.caching {
            Caching::Keep => dirty_bytes >= self.sizes.portion_bytes(),
            // A full segment is about to be synced anyway.
            Caching::Evict => {
                dirty_bytes >= self.sizes.uncached_backlog_bytes() && !self.is_segment_full()
            }
        };
        if is_due {
            self.file.write_back()?;
            self.written_back_end = self.written_end;
        }
        if self.caching == Caching::Evict && dirty_bytes.is_multiple_of(self.sizes.portion_bytes())
        {
            self.file.evict();
        }
        Ok(())
    }

    /// Makes all appended values durable.
    pub(super) fn sync(mut self) -> Result<(), DiskError> {
        self.write_buffer()?;
        self.file.sync()?;
        if self.caching == Caching::Evict {
            self.file.evict();
        }
        Ok(())
    }
}

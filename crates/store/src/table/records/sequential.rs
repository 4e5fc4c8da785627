//! Reads the blocks of a scan, and joins adjacent ones into one read of their file.
//!
//! Invariants:
//! - a scan that stops early has read at most an eighth more than it has passed;
//! - an unreadable block does not affect its neighbours.

use bytes::Bytes;
use kvraft_base::{Damage, DiskError};

use super::block::{Block, Extent, GAP_BYTES_MAX};
use crate::table::TableView;

/// A read covers at most this fraction of the bytes that the scan has passed, or else one block.
const GROWTH_DIVISOR: usize = 8;

/// The gap that cleaning reads across. Its segments are old, and rarely in the page cache.
const SPARSE_GAP_BYTES_MAX: u64 = 64 << 10;

pub(super) struct SequentialReader<'a> {
    view: &'a TableView,
    /// The last read that covered several blocks.
    joined: Option<(Extent, Bytes)>,
    passed_bytes: usize,
    gap_bytes_max: u64,
}

impl<'a> SequentialReader<'a> {
    pub(super) fn new(view: &'a TableView) -> Self {
        Self { view, joined: None, passed_bytes: 0, gap_bytes_max: GAP_BYTES_MAX }
    }

    /// Creates a reader for `size_bytes` of the blocks in sparse segments. It starts with reads as
    /// large as if it had already passed them.
    pub(super) fn for_sparse(view: &'a TableView, size_bytes: usize) -> Self {
        Self { view, joined: None, passed_bytes: size_bytes, gap_bytes_max: SPARSE_GAP_BYTES_MAX }
    }

    /// Moves to the block that holds `key`, and buffers it if it can share a read with later ones.
    pub(super) fn advance(&mut self, block: &Block, key: &[u8]) -> Result<(), Damage> {
        let extent = block.extent();
        self.passed_bytes = self.passed_bytes.saturating_add(extent.size);
        if self.buffered(extent).is_some() {
            return Ok(());
        }
        self.joined = None;
        let whole = self.extend(extent, key)?;
        if whole != extent {
            match self.view.read_extent(whole) {
                Ok(data) => self.joined = Some((whole, data)),
                // Return to single blocks, whose errors show which of them are unreadable.
                Err(_) => self.passed_bytes = 0,
            }
        }
        Ok(())
    }

    /// Like [`TableView::read_block`], but uses the buffer.
    pub(super) fn read(&self, block: &Block) -> Result<Bytes, DiskError> {
        self.buffered(block.extent()).map_or_else(|| self.view.read_block(block), Ok)
    }

    fn buffered(&self, extent: Extent) -> Option<Bytes> {
        let (whole, data) = self.joined.as_ref()?;
        whole.slice(data, extent)
    }

    /// Extends the block that holds `key` over the blocks that follow it in its file.
    fn extend(&self, whole: Extent, key: &[u8]) -> Result<Extent, Damage> {
        let scan_bytes_max = self.view.store().sizes.scan_bytes_max();
        let size_max = (self.passed_bytes / GROWTH_DIVISOR).min(scan_bytes_max);
        if size_max / 2 <= whole.size {
            return Ok(whole);
        }
        // Skip the row of the block itself. The scan reports an unreadable row when it gets there.
        let rows = self.view.extents(key)?.map_while(Result::ok).skip(1);
        let following = rows.map(|(_, extent)| extent);
        Ok(whole.join(following, self.gap_bytes_max, size_max).0)
    }
}

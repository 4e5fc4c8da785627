//! Reads many records at once, for a caller that has its own checksums.
//!
//! Large values bypass the cache, so that a long list does not evict the blocks that other clients
//! read, and adjacent ones share one read of their file.

use std::sync::Arc;

use bytes::Bytes;
use kvraft_base::Damage;

use super::{
    block::{Block, Extent, joined_reads},
    cache::Loaded,
    read::PLAIN,
};
use crate::table::TableView;

/// Linux may cut a longer hint to the device's read-ahead size, which is 128 KiB by default.
const PREFETCH_SIZE_BYTES_MAX: usize = 128 << 10;

/// A value in memory, or the part of a segment that holds it.
enum Located {
    Value(Option<Bytes>),
    Extent(Extent),
}

impl TableView {
    /// Implements [`Records::read_unverified`](kvraft_base::Records::read_unverified).
    pub(in crate::table) fn read_records(&self, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        let mut values = vec![None; keys.len()];
        let mut extents = Vec::new();
        let mut locator = Locator { view: self, cached: None, blocks: None };
        for (at, key) in keys.iter().enumerate() {
            match locator.locate(key) {
                Ok(Located::Value(value)) => values[at] = value,
                Ok(Located::Extent(extent)) => extents.push((at, extent)),
                Err(_) => {}
            }
        }
        for (whole, adjacent) in joined_reads(&extents, |(_, extent)| *extent, usize::MAX) {
            let Ok(data) = self.read_extent(whole) else { continue };
            // A slice keeps the gaps in memory, which no response accounts for.
            let values_bytes: usize = adjacent.iter().map(|(_, extent)| extent.size).sum();
            let is_sparse = whole.size - values_bytes > values_bytes / 4;
            let detach =
                |value: Bytes| if is_sparse { Bytes::copy_from_slice(&value) } else { value };
            for (at, extent) in adjacent {
                values[*at] = whole.slice(&data, *extent).map(detach);
            }
        }
        values
    }

    /// Starts to load the records with these ascending keys into the system's page cache. Waits
    /// only for their index rows, and for the records that are plain rows.
    ///
    /// # Errors
    /// [`Damage`] when the table's own file is damaged.
    pub fn prefetch_records(&self, mut keys: &[Bytes]) -> Result<(), Damage> {
        let mut extents: Vec<Extent> = Vec::new();
        while let Some((key, rest)) = keys.split_first()
            && let Some((row_key, extent)) = self.extents(key)?.next().transpose()?
        {
            let shared_count = rest.iter().take_while(|key| &key[..] <= row_key.value()).count();
            keys = &rest[shared_count..];
            extents.push(extent);
        }
        for (whole, _) in joined_reads(&extents, |extent| *extent, PREFETCH_SIZE_BYTES_MAX) {
            if let Some(file) = self.segment_file(whole.segment) {
                file.prefetch(whole.offset, whole.size);
            }
        }
        // The keys after the last block are in the tail.
        keys.iter().try_for_each(|key| self.value_size(PLAIN, key).map(drop))
    }
}

type Blocks<'a> = Box<dyn Iterator<Item = Result<(Bytes, Block), Damage>> + 'a>;

/// Finds records. It remembers where the previous one was, because the next is usually close.
struct Locator<'a> {
    view: &'a TableView,
    cached: Option<Arc<Loaded>>,
    /// The index rows after the one that was read last.
    blocks: Option<Blocks<'a>>,
}

impl Locator<'_> {
    fn locate(&mut self, key: &[u8]) -> Result<Located, Damage> {
        if let Some(value) = self.cached_value(key) {
            return Ok(Located::Value(Some(value)));
        }
        // Keys often arrive in order, so trying the next block saves a search of the tree.
        let next = self.blocks.as_mut().and_then(Iterator::next).transpose()?;
        if let Some(extent) = next.and_then(|(_, block)| self.large_extent(&block, key)) {
            return Ok(Located::Extent(extent));
        }
        self.blocks = None;
        self.cached = self.view.store().segments.find(key).map(|(loaded, _)| loaded);
        if let Some(value) = self.cached_value(key) {
            return Ok(Located::Value(Some(value)));
        }
        let mut blocks = self.view.blocks(key)?;
        let found =
            blocks.next().transpose()?.and_then(|(_, block)| self.large_extent(&block, key));
        let Some(extent) = found else { return self.view.read_record(key).map(Located::Value) };
        self.blocks = Some(Box::new(blocks));
        Ok(Located::Extent(extent))
    }

    fn cached_value(&self, key: &[u8]) -> Option<Bytes> {
        let Loaded { block, data } = self.cached.as_deref()?;
        Some(Bytes::copy_from_slice(data.get(block.find(key)?.value)?))
    }

    /// The place of a value in its segment, if `block` has the key and the value is large.
    fn large_extent(&self, block: &Block, key: &[u8]) -> Option<Extent> {
        let size_min = self.view.store().sizes.direct_bytes_min();
        let value = block.find(key).filter(|it| it.value.len() >= size_min)?.value;
        let offset = block.offset + value.start as u64;
        Some(Extent { segment: block.segment, offset, size: value.len() })
    }
}

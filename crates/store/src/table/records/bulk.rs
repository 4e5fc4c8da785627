//! Reads many records at once, for a caller that has its own checksums.
//!
//! Large values bypass the cache, so that a long list does not evict the blocks that other clients
//! read, and adjacent ones share one read of their file.

use std::sync::Arc;

use bytes::Bytes;
use kvraft_base::Damage;

use super::{block::Block, cache::Loaded};
use crate::table::TableView;

/// A smaller value is read through the cache, because it usually shares its block with others.
const DIRECT_SIZE_BYTES_MIN: usize = 2048;

/// A value in memory, or the part of a segment that holds it.
enum Located {
    Value(Option<Bytes>),
    Extent(Block),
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
        for adjacent in extents.chunk_by(|(_, one), (_, next)| is_near(one, next)) {
            let first = &adjacent[0].1;
            let last = &adjacent[adjacent.len() - 1].1;
            let start_of = |extent: &Block| {
                usize::try_from(extent.offset - first.offset).expect("the gaps are small")
            };
            let mut whole = Block::new(first.segment, first.offset);
            whole.size = start_of(last) + last.size;
            let Ok(data) = self.read_block(&whole) else { continue };
            for (at, extent) in adjacent {
                let range = start_of(extent)..start_of(extent) + extent.size;
                values[*at] = (range.end <= data.len()).then(|| data.slice(range));
            }
        }
        values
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
        if let Some(extent) = next.and_then(|(_, block)| large_extent(&block, key)) {
            return Ok(Located::Extent(extent));
        }
        self.blocks = None;
        self.cached = self.view.store().segments.find(key).map(|(loaded, _)| loaded);
        if let Some(value) = self.cached_value(key) {
            return Ok(Located::Value(Some(value)));
        }
        let mut blocks = self.view.blocks(key)?;
        let found = blocks.next().transpose()?.and_then(|(_, block)| large_extent(&block, key));
        let Some(extent) = found else { return self.view.read_record(key).map(Located::Value) };
        self.blocks = Some(Box::new(blocks));
        Ok(Located::Extent(extent))
    }

    fn cached_value(&self, key: &[u8]) -> Option<Bytes> {
        let Loaded { block, data } = self.cached.as_deref()?;
        Some(Bytes::copy_from_slice(data.get(block.find(key)?.value)?))
    }
}

/// The place of a value in its segment, if `block` has the key and the value is large.
fn large_extent(block: &Block, key: &[u8]) -> Option<Block> {
    let value = block.find(key).filter(|it| it.value.len() >= DIRECT_SIZE_BYTES_MIN)?.value;
    let mut extent = Block::new(block.segment, block.offset + value.start as u64);
    extent.size = value.len();
    Some(extent)
}

/// Whether one read should cover both extents. The gap stays in memory with them, so it is limited
/// to a quarter of the second one.
fn is_near(one: &Block, next: &Block) -> bool {
    let gap = next.offset.checked_sub(one.offset + one.size as u64);
    one.segment == next.segment && gap.is_some_and(|gap| gap <= next.size as u64 / 4)
}

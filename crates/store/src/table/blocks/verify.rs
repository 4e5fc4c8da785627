//! Verifies the file `table` as stored on disk, bypassing the caches, and repairs it where an
//! intact copy is at hand.
//!
//! A block that fails its checksum is only a *suspect*: a crash leaves torn writes in free blocks.
//! It is damaged if the last commit references it.
//!
//! Invariants:
//! - verification runs between commits, on the writer's thread;
//! - a failed check never makes the table unusable, unlike a failed read by redb;
//! - a repair in place writes only the bytes that the block's checksum covers, so interrupting it
//!   is harmless.

use std::{collections::BTreeSet, ops::Range};

use kvraft_base::Damage;

use super::{BLOCK_BYTES, Blocks, block_sum};
use crate::{
    error::TableError,
    table::{
        Table, fault,
        pages::{self, DEPTH_MAX, Header, PageNumber},
        sums::{GROUP_BLOCKS, SECTOR_BYTES, Sums, block_count, physical_offset},
    },
};

/// The position and findings of one verification of the file `table`.
#[derive(Debug, Default)]
pub struct BlockScan {
    next: u64,
    suspects: BTreeSet<u64>,
}

/// The result of [`Table::resolve_blocks`].
#[derive(Debug, Default)]
pub struct BlockFindings {
    /// Damage that was repaired in place, from memory.
    pub repaired: Vec<Damage>,
    /// Damage to blocks in use that remains.
    pub damaged: Vec<Damage>,
    /// Whether redb's cache holds all of `damaged`, so that a [`crate::Rewrite`] would repair it.
    pub is_cached: bool,
}

impl Table {
    /// Verifies about `size_bytes` of the next blocks. Returns the bytes read, or `None` at the end
    /// of the file. [`Table::resolve_blocks`] then completes the verification.
    pub fn verify_blocks(&self, scan: &mut BlockScan, size_bytes: usize) -> Option<u64> {
        let blocks = &self.store.blocks;
        let stretch = blocks.next_stretch(scan.next, (size_bytes / BLOCK_BYTES).max(1) as u64)?;
        scan.next = stretch.end;
        scan.suspects.extend(blocks.mismatches(stretch.clone()));
        Some((stretch.end - stretch.start) * BLOCK_BYTES as u64)
    }

    /// Verifies the whole table, and returns the first damage.
    ///
    /// # Errors
    /// [`Damage`], also for a read error.
    pub fn verify_all(&self) -> Result<(), Damage> {
        let damaged =
            |what: &str| Damage::Lost { what: what.into(), detail: "wrong checksum".into() };
        if !self.has_intact_blocks() {
            return Err(damaged("table"));
        }
        let view = self.reader().view()?;
        let mut next = Some(bytes::Bytes::new());
        while let Some(first) = next {
            let verified = view.verify_records(&first, 1 << 20)?;
            if let Some(record) = verified.damaged.first() {
                return Err(damaged(&record.path));
            }
            next = verified.next;
        }
        Ok(())
    }

    /// Whether every block that is in use passes its checksum. Reads the whole file.
    pub(crate) fn has_intact_blocks(&self) -> bool {
        const STEP_BYTES: usize = 1 << 20;
        let mut scan = BlockScan::default();
        while self.verify_blocks(&mut scan, STEP_BYTES).is_some() {}
        self.store.blocks.in_use(&scan.suspects).is_empty()
    }

    /// Verifies the header and the stored checksums, and examines the suspect blocks of `scan`
    /// again. Blocks that are damaged remain in `scan`, so the call can be repeated, also after the
    /// table was replaced. `cache_size_bytes` is the size of the table's cache.
    ///
    /// # Errors
    /// The same as [`Table::commit`], if a repair fails.
    pub fn resolve_blocks(
        &mut self,
        scan: &mut BlockScan,
        cache_size_bytes: usize,
    ) -> Result<BlockFindings, TableError> {
        self.check_not_failed()?;
        let mut findings =
            BlockFindings { repaired: self.repair_metadata()?, ..Default::default() };
        let blocks = &self.store.blocks;
        let mut suspects = std::mem::take(&mut scan.suspects);
        suspects.retain(|block| !blocks.mismatches(*block..block + 1).is_empty());
        for block in blocks.in_use(&suspects) {
            let damage = blocks.lost(physical_offset(block), "block checksum mismatch");
            if blocks.restore_from_page_cache(block).map_err(|error| fault(blocks, &error))? {
                findings.repaired.push(damage);
            } else {
                scan.suspects.insert(block);
                findings.damaged.push(damage);
            }
        }
        // If the cache is much larger than the file, redb evicts nothing, so every block that it
        // has accessed is still cached.
        let fits = blocks.size_bytes() <= cache_size_bytes as u64 / 4;
        let state = blocks.lock();
        findings.is_cached = fits && scan.suspects.iter().all(|block| state.accessed.has(*block));
        Ok(findings)
    }

    /// Writes the header and the checksums again if their stored copies differ from those in
    /// memory. The stored copies are read only at startup, so without this repair the next start
    /// would find the damage and discard the table.
    fn repair_metadata(&self) -> Result<Vec<Damage>, TableError> {
        let blocks = &self.store.blocks;
        let mut damage = Vec::new();
        let header = blocks.file.read_uncached(0, SECTOR_BYTES);
        if !header.is_ok_and(|stored| stored == blocks.lock().header) {
            damage.push(blocks.lost(0, "header checksum mismatch"));
        }
        let group_count = block_count(blocks.len()).div_ceil(GROUP_BLOCKS);
        for group in 0..group_count {
            let (offset, size) = Sums::location(group);
            let stored = blocks.file.read_uncached(offset, size).unwrap_or_else(|_| vec![0; size]);
            if blocks.lock().sums.invalidate_mismatches(group, &stored) {
                damage.push(blocks.lost(offset, "the block checksums do not match the header"));
            }
        }
        if !damage.is_empty() {
            // An empty commit is enough to repair them, because every commit writes the header and
            // the invalidated checksums.
            self.store.write(|_| Ok(()))?;
        }
        Ok(damage)
    }
}

impl Blocks {
    /// The next blocks to verify, from `first` on: written, contiguous in the file, and at most
    /// `count_max`.
    fn next_stretch(&self, first: u64, count_max: u64) -> Option<Range<u64>> {
        let state = self.lock();
        let end = block_count(state.len);
        let is_written = |block: &u64| state.sums.get(*block) != 0;
        let first = (first..end).find(is_written)?;
        let end = end.min(first + count_max).min((first + 1).next_multiple_of(GROUP_BLOCKS));
        Some(first..(first..end).rfind(is_written)? + 1)
    }

    /// The blocks of a contiguous stretch that are unreadable or fail their checksum on the disk.
    fn mismatches(&self, stretch: Range<u64>) -> Vec<u64> {
        let size = stretch.clone().count() * BLOCK_BYTES;
        let bytes = self.file.read_uncached(physical_offset(stretch.start), size);
        let bytes = bytes.unwrap_or_default();
        let mut stored = bytes.as_chunks::<BLOCK_BYTES>().0.iter().map(|block| block.as_slice());
        stretch.filter(|block| !self.is_intact(*block, stored.next().unwrap_or_default())).collect()
    }

    /// Whether `bytes` match the block's checksum, or the block was never written.
    fn is_intact(&self, block: u64, bytes: &[u8]) -> bool {
        let state = self.lock();
        let sum = if block < block_count(state.len) { state.sums.get(block) } else { 0 };
        drop(state);
        sum == 0 || sum == block_sum(block, bytes)
    }

    /// Writes a block again if an ordinary read still returns it intact. Returns whether it did.
    fn restore_from_page_cache(&self, block: u64) -> std::io::Result<bool> {
        let offset = physical_offset(block);
        let bytes = self.file.read_vec(offset, BLOCK_BYTES).unwrap_or_default();
        if !self.is_intact(block, &bytes) {
            return Ok(false);
        }
        self.attempt(|blocks| {
            let _change = blocks.begin_change();
            blocks.file.write_at(offset, &bytes)?;
            blocks.sync_file()
        })?;
        Ok(true)
    }

    /// The subset of `suspects` that the last commit references. The search cannot descend through
    /// a damaged B-tree page, so it returns that page but misses its descendants.
    fn in_use(&self, suspects: &BTreeSet<u64>) -> BTreeSet<u64> {
        if suspects.is_empty() {
            return BTreeSet::new();
        }
        let Some(header) = self.parse_header() else { return BTreeSet::new() };
        let mut search = Search { blocks: self, header, suspects, found: BTreeSet::new() };
        for root in header.user_root.into_iter().chain(header.system_root) {
            search.visit_catalog(root, 0);
        }
        search.found
    }
}

/// A walk over the trees of one commit. It reads the branches, and only one leaf per table.
struct Search<'a> {
    blocks: &'a Blocks,
    header: Header,
    suspects: &'a BTreeSet<u64>,
    found: BTreeSet<u64>,
}

impl Search<'_> {
    /// Visits a page of a tree whose rows are table definitions.
    fn visit_catalog(&mut self, page: PageNumber, depth: usize) {
        self.mark(page);
        let Some(bytes) = self.read(page, depth) else { return };
        for child in pages::children(&bytes).unwrap_or_default() {
            self.visit_catalog(child, depth + 1);
        }
        for root in pages::rows(&bytes).filter_map(|(_, table)| pages::table_root(table)) {
            self.visit_table(root, 0, &mut None);
        }
    }

    /// Visits a page of a table. All its leaves are at `leaf_depth`, once that is known.
    fn visit_table(&mut self, page: PageNumber, depth: usize, leaf_depth: &mut Option<usize>) {
        self.mark(page);
        if *leaf_depth == Some(depth) {
            return;
        }
        let Some(bytes) = self.read(page, depth) else { return };
        match pages::children(&bytes) {
            Some(children) => {
                children.into_iter().for_each(|it| self.visit_table(it, depth + 1, leaf_depth));
            }
            None => *leaf_depth = Some(depth),
        }
    }

    fn mark(&mut self, page: PageNumber) {
        self.found.extend(self.suspects.range(self.header.blocks(page)));
    }

    fn read(&self, page: PageNumber, depth: usize) -> Option<Vec<u8>> {
        if depth > DEPTH_MAX { None } else { self.blocks.read_page(&self.header, page) }
    }
}

/// The blocks that redb has read or written since the file was opened, as a bit set.
#[derive(Debug, Default)]
pub(super) struct AccessedBlocks(Vec<u64>);

impl AccessedBlocks {
    /// Marks the blocks in the `size` bytes at logical `offset` as accessed.
    pub(super) fn add(&mut self, offset: u64, size: usize) {
        for block in (block_count(offset)..).take(size / BLOCK_BYTES) {
            let word = Self::word(block);
            if self.0.len() <= word {
                self.0.resize(word + 1, 0);
            }
            self.0[word] |= 1 << (block % 64);
        }
    }

    fn has(&self, block: u64) -> bool {
        self.0.get(Self::word(block)).is_some_and(|bits| bits & (1 << (block % 64)) != 0)
    }

    fn word(block: u64) -> usize {
        usize::try_from(block / 64).expect("a block number fits in usize")
    }
}

//! Block checksums of a table: their location in the file, and which copies are current.
//!
//! A matching checksum does not prove that a block belongs to the current commit: the writes of
//! both may have been lost, or another commit may have reused the block with a new checksum. The
//! *seal* in the header detects both cases. It records the write number of the newest current
//! checksum sectors, and the sum of the digests of all current ones.
//!
//! Each checksum sector has two copies, and each copy records its write number. The current copy is
//! the newest one whose number does not exceed the seal's. An update goes to the other copy, with a
//! number above the seal's, and takes effect once the next seal is durable. Until then, everything
//! that the seal covers is unchanged, regardless of which later writes survive a crash.
//!
//! Invariants:
//! - a copy that a header covers is not overwritten until a newer header is durable;
//! - a seal covers only durable copies;
//! - seal numbers are never reused: after a crash, numbering continues above every number found.

use std::collections::BTreeSet;

use kvraft_base::{DiskError, DiskFile, checksum_seeded};

/// Size of a block in bytes: redb's page.
pub(super) const BLOCK_SIZE: u64 = 4096;
/// Blocks per group: as many as one page of checksums covers. Each group stores that page twice.
pub(super) const GROUP_BLOCKS: u64 = (PAGE_SECTORS * SECTOR_SUMS) as u64;
pub(super) const SECTOR_BYTES: usize = 512;
const PAGE_SECTORS: usize = 8;
const COPY_COUNT: usize = 2;
/// The number of checksums in a sector, whose last 8 bytes hold its write number. Unit tests use a
/// small value, so that small tables have many groups.
const SECTOR_SUMS: usize = if cfg!(test) { 3 } else { (SECTOR_BYTES - 8) / 4 };

/// The header's summary of the checksums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Seal {
    /// The highest write number among the current copies of all checksum sectors.
    pub(super) number: u64,
    /// Sum of the digests of the current copies of all checksum sectors.
    pub(super) total: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// The checksum sector's current copy on disk is up to date.
    Unchanged,
    /// The checksum sector has changed in memory only.
    Unwritten,
    /// The changed checksum sector was written to the copy that is not current. No header covers it
    /// yet.
    Written,
}

#[derive(Clone, Debug)]
struct Sector {
    sums: [u32; SECTOR_SUMS],
    /// Which of this checksum sector's two on-disk copies is current.
    copy: usize,
    /// Digest of this sector's current copy, or 0 if the sector was never written.
    digest: u64,
    /// Digest of the pending update, which was written to the copy that is not current.
    next_digest: u64,
    change: Change,
}

/// All checksums of a table.
#[derive(Debug)]
pub(super) struct Sums {
    /// The checksum sectors, ordered by block group and by position within the group.
    sectors: Vec<Sector>,
    /// Indexes of the checksum sectors that have changed since the last call of `seal`.
    changed: BTreeSet<usize>,
    /// Number of blocks that have been written and therefore occupy disk space.
    written_count: u64,
    seal: Seal,
    /// The write number (a version counter) to store in the next checksum sectors written.
    number: u64,
    /// Whether all written sectors are durable.
    is_synced: bool,
}

impl Sums {
    pub(super) fn empty() -> Self {
        let sectors = Vec::new();
        let changed = BTreeSet::new();
        let seal = Seal::default();
        Self { sectors, changed, written_count: 0, seal, number: 1, is_synced: true }
    }

    /// Reads the checksums of `blocks` blocks. `seal` covers the groups of the first
    /// `sealed_blocks`. Returns `None` if the checksums do not match the seal.
    pub(super) fn read(
        file: &dyn DiskFile,
        blocks: u64,
        seal: Seal,
        sealed_blocks: u64,
    ) -> Result<Option<Self>, DiskError> {
        let mut sums = Self { seal, ..Self::empty() };
        let mut total = 0_u64;
        let mut newest = seal.number;
        for group in 0..blocks.div_ceil(GROUP_BLOCKS) {
            let limit = if group * GROUP_BLOCKS < sealed_blocks { seal.number } else { u64::MAX };
            let (offset, size) = Self::location(group);
            let pages = file.read_vec(offset, size)?;
            for place in 0..PAGE_SECTORS {
                let copies = StoredCopy::both(&pages, place);
                let sector = sums.select_copy(copies, limit);
                total = total.wrapping_add(sector.digest);
                sums.written_count += sector.written_count();
                sums.sectors.push(sector);
                newest = copies.iter().map(|copy| copy.number).fold(newest, u64::max);
            }
        }
        sums.number = newest.saturating_add(1);
        Ok((total == seal.total && newest < u64::MAX).then_some(sums))
    }

    /// Loads the next checksum sector from the newest of its on-disk copies whose write number is
    /// at most `limit`.
    fn select_copy(&mut self, copies: [StoredCopy<'_>; COPY_COUNT], limit: u64) -> Sector {
        let index = self.sectors.len();
        let found = newest_copy(&copies, limit);
        let mut sector = Sector::never_written();
        if let Some(copy) = found {
            sector.copy = copy;
            sector.sums = copies[copy].sums();
            if limit < u64::MAX {
                sector.digest = digest(index, copies[copy].bytes);
            }
        }
        // An interrupted commit may have left a copy with a higher write number than the header's
        // checksum summary (the seal). Overwrite that copy, because a later seal would otherwise
        // make it current. Also rewrite sectors beyond the length that the seal covers.
        let is_open = copies.iter().any(|copy| self.seal.number < copy.number);
        if is_open || (found.is_some() && limit == u64::MAX) {
            sector.change = Change::Unwritten;
            self.changed.insert(index);
        }
        sector
    }

    /// The file offset and size of a group's two pages of checksums.
    pub(super) fn location(group: u64) -> (u64, usize) {
        (group_offset(group), COPY_COUNT * PAGE_SECTORS * SECTOR_BYTES)
    }

    /// Marks the checksum sectors of a group as unwritten if [`Sums::read`] would load other
    /// contents from `pages`. Returns whether there were any.
    pub(super) fn invalidate_mismatches(&mut self, group: u64, pages: &[u8]) -> bool {
        let (first, _) = place(group * GROUP_BLOCKS);
        let changed_count = self.changed.len();
        for (index, sector) in self.sectors.iter_mut().enumerate().skip(first).take(PAGE_SECTORS) {
            let copies = StoredCopy::both(pages, index - first);
            let found = newest_copy(&copies, self.seal.number);
            let stored = found.map_or(0, |copy| digest(index, copies[copy].bytes));
            if sector.change == Change::Unchanged && stored != sector.digest {
                sector.change = Change::Unwritten;
                self.changed.insert(index);
            }
        }
        self.changed.len() > changed_count
    }

    /// The checksum of a block; 0 means never written.
    pub(super) fn get(&self, block: u64) -> u32 {
        let (index, slot) = place(block);
        self.sectors[index].sums[slot]
    }

    pub(super) fn set(&mut self, block: u64, sum: u32) {
        let (index, slot) = place(block);
        let sector = &mut self.sectors[index];
        if sector.sums[slot] != sum {
            self.written_count -= u64::from(sector.sums[slot] != 0);
            self.written_count += u64::from(sum != 0);
            sector.sums[slot] = sum;
            sector.change = Change::Unwritten;
            self.changed.insert(index);
        }
    }

    /// Drops the blocks from `blocks` on. If the file grows again, they count as never written.
    pub(super) fn truncate(&mut self, blocks: u64) {
        let group_end = blocks.next_multiple_of(GROUP_BLOCKS);
        (blocks..group_end).for_each(|block| self.set(block, 0));
        let (end, _) = place(group_end);
        for sector in self.sectors.drain(end.min(self.sectors.len())..) {
            self.written_count -= sector.written_count();
            self.seal.total = self.seal.total.wrapping_sub(sector.digest);
        }
        self.changed.split_off(&end);
    }

    /// Size of the file on disk in bytes, excluding blocks that were never written.
    pub(super) fn size_bytes(&self) -> u64 {
        let groups = self.sectors.len().div_ceil(PAGE_SECTORS) as u64;
        BLOCK_SIZE * (1 + self.written_count + COPY_COUNT as u64 * groups)
    }

    /// Grows to `blocks` blocks. The checksums of new groups are written even if they are zero.
    /// Otherwise a crash that undoes an earlier truncation could bring back stale checksum sectors,
    /// which would look current.
    pub(super) fn grow(&mut self, blocks: u64) {
        let (sectors, _) = place(blocks.next_multiple_of(GROUP_BLOCKS));
        self.changed.extend(self.sectors.len()..sectors);
        let unwritten = Sector { change: Change::Unwritten, ..Sector::never_written() };
        self.sectors.resize(sectors.max(self.sectors.len()), unwritten);
    }

    /// Whether any update has not been written to the file.
    pub(super) fn is_unwritten(&self) -> bool {
        self.changed.iter().any(|index| self.sectors[*index].change == Change::Unwritten)
    }

    /// Returns the unwritten checksum sectors and their file offsets, which the caller must write
    /// immediately. A header with the current seal must already be durable.
    pub(super) fn take_unwritten(&mut self) -> Vec<(u64, [u8; SECTOR_BYTES])> {
        let mut unwritten = Vec::new();
        for index in &self.changed {
            let sector = &mut self.sectors[*index];
            if sector.change != Change::Unwritten {
                continue;
            }
            let mut bytes = [0; SECTOR_BYTES];
            for (word, sum) in bytes.as_chunks_mut().0.iter_mut().zip(&sector.sums) {
                *word = sum.to_le_bytes();
            }
            bytes[SECTOR_BYTES - 8..].copy_from_slice(&self.number.to_le_bytes());
            unwritten.push((copy_offset(*index, 1 - sector.copy), bytes));
            sector.next_digest = digest(*index, &bytes);
            sector.change = Change::Written;
            self.is_synced = false;
        }
        unwritten
    }

    /// Records that all written sectors are durable.
    pub(super) fn on_synced(&mut self) {
        self.is_synced = true;
    }

    /// Whether all changes are durable.
    pub(super) fn is_durable(&self) -> bool {
        self.is_synced && !self.is_unwritten()
    }

    /// The checksum summary (`Seal`) in the most recently written header.
    pub(super) fn sealed(&self) -> Seal {
        self.seal
    }

    /// Updates the checksum summary (`Seal`) to cover all durable changes. Call this before writing
    /// a header.
    ///
    /// # Panics
    /// When a change is not yet durable.
    pub(super) fn seal(&mut self) {
        assert!(self.is_durable(), "a seal may cover only durable checksums");
        if self.changed.is_empty() {
            return;
        }
        for index in std::mem::take(&mut self.changed) {
            let sector = &mut self.sectors[index];
            let total = self.seal.total.wrapping_sub(sector.digest);
            self.seal.total = total.wrapping_add(sector.next_digest);
            sector.copy = 1 - sector.copy;
            sector.digest = sector.next_digest;
            sector.change = Change::Unchanged;
        }
        self.seal.number = self.number;
        self.number += 1;
    }
}

impl Sector {
    const fn never_written() -> Self {
        let sums = [0; SECTOR_SUMS];
        Self { sums, copy: 0, digest: 0, next_digest: 0, change: Change::Unchanged }
    }

    fn written_count(&self) -> u64 {
        self.sums.iter().filter(|sum| **sum != 0).count() as u64
    }
}

/// One copy of a checksum sector, as read from the file.
#[derive(Clone, Copy)]
struct StoredCopy<'a> {
    bytes: &'a [u8],
    number: u64,
}

impl<'a> StoredCopy<'a> {
    fn both(pages: &'a [u8], place: usize) -> [Self; COPY_COUNT] {
        std::array::from_fn(|copy| Self::of(pages, copy * PAGE_SECTORS + place))
    }

    fn of(pages: &'a [u8], sector: usize) -> Self {
        let bytes = &pages[sector * SECTOR_BYTES..][..SECTOR_BYTES];
        let number = bytes[SECTOR_BYTES - 8..].try_into().expect("the slice has 8 bytes");
        Self { bytes, number: u64::from_le_bytes(number) }
    }

    fn sums(&self) -> [u32; SECTOR_SUMS] {
        let word = |slot: usize| self.bytes[4 * slot..][..4].try_into().expect("4 bytes");
        std::array::from_fn(|slot| u32::from_le_bytes(word(slot)))
    }
}

/// The newest written copy whose write number is at most `limit`.
fn newest_copy(copies: &[StoredCopy<'_>; COPY_COUNT], limit: u64) -> Option<usize> {
    let is_eligible = |copy: &usize| (1..=limit).contains(&copies[*copy].number);
    (0..COPY_COUNT).filter(is_eligible).max_by_key(|copy| copies[*copy].number)
}

/// Reads both stored copies of a block's checksum. An unreadable one is 0.
pub(super) fn read_both_sums(file: &dyn DiskFile, block: u64) -> [u32; COPY_COUNT] {
    let (index, slot) = place(block);
    std::array::from_fn(|copy| {
        let mut word = [0; 4];
        let read = file.read_at(copy_offset(index, copy) + 4 * slot as u64, &mut word);
        read.map_or(0, |()| u32::from_le_bytes(word))
    })
}

fn digest(index: usize, bytes: &[u8]) -> u64 {
    checksum_seeded(index as u64, bytes).into()
}

/// The sector index and slot of a block's checksum.
fn place(block: u64) -> (usize, usize) {
    let block = usize::try_from(block).expect("a block number fits in usize");
    (block / SECTOR_SUMS, block % SECTOR_SUMS)
}

/// File offset of a group, which has one page per checksum copy, followed by its blocks.
pub(super) fn group_offset(group: u64) -> u64 {
    BLOCK_SIZE * (1 + group * (GROUP_BLOCKS + COPY_COUNT as u64))
}

fn copy_offset(index: usize, copy: usize) -> u64 {
    let in_group = copy * PAGE_SECTORS + index % PAGE_SECTORS;
    group_offset((index / PAGE_SECTORS) as u64) + (in_group * SECTOR_BYTES) as u64
}

pub(super) fn physical_offset(block: u64) -> u64 {
    let in_group = COPY_COUNT as u64 + block % GROUP_BLOCKS;
    group_offset(block / GROUP_BLOCKS) + BLOCK_SIZE * in_group
}

/// Number of blocks in a file of `len` logical bytes, excluding the header.
pub(super) fn block_count(len: u64) -> u64 {
    (len / BLOCK_SIZE).saturating_sub(1)
}

pub(super) fn physical_len(len: u64) -> u64 {
    if len == 0 {
        return 0;
    }
    let blocks = block_count(len);
    BLOCK_SIZE * (1 + blocks + COPY_COUNT as u64 * blocks.div_ceil(GROUP_BLOCKS))
}

/// The greatest logical length whose blocks and checksums fit into `size` bytes.
pub(super) fn logical_len(size: u64) -> u64 {
    let Some(pages) = (size / BLOCK_SIZE).checked_sub(1) else { return 0 };
    let group_pages = GROUP_BLOCKS + COPY_COUNT as u64;
    let last = (pages % group_pages).saturating_sub(COPY_COUNT as u64);
    BLOCK_SIZE * (1 + pages / group_pages * GROUP_BLOCKS + last)
}

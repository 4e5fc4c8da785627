//! A read-only parser for redb's B-tree pages (file format 3).
//!
//! redb rejects every operation after its first failed read. It can therefore neither report
//! whether a damaged block is in use, nor read past one. This module does both, from the raw pages.
//!
//! | structure | layout |
//! |---|---|
//! | header | magic, flags at 9, region geometry at 16, two 128-byte commit slots at 64 |
//! | commit slot | version, two presence flags at 1, the user tables' root at 8, redb's own at 40 |
//! | branch | kind, key count at 2, 16-byte checksums at 8, child pages, end offsets of keys, keys |
//! | leaf | kind, row count at 2, end offsets of keys and values at 4, then keys and values |
//! | table definition | presence flag at 9, root at 10 |
//!
//! Invariants:
//! - malformed input yields `None` or fewer rows, never a panic;
//! - a file whose intact header fails [`check_format`] is neither opened nor salvaged.

use std::ops::Range;

use super::sums::BLOCK_SIZE;
use crate::error::TableError;

/// The only file format of redb that this module can read.
const FORMAT_VERSION: u8 = 3;
const MAGIC: &[u8] = b"redb\x1a\n\xa9\r\n";
/// The offsets of the commit slots in the header. Each starts with its format version.
pub(super) const SLOT_OFFSETS: [usize; 2] = [64, 192];

const LEAF: u8 = 1;
const BRANCH: u8 = 2;

/// A bound on the depth of a tree. No real tree reaches it.
pub(super) const DEPTH_MAX: usize = 16;

/// redb's number of a page: its size order, region, and index within the region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PageNumber(u64);

/// The fields of redb's header that locate the pages of the last commit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    region_header_blocks: u64,
    region_data_blocks: u64,
    /// The root of the tree that maps table names to their definitions.
    pub(super) user_root: Option<PageNumber>,
    /// The root of the tree that lists redb's internal tables, which track free pages.
    pub(super) system_root: Option<PageNumber>,
}

impl Header {
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let slot = bytes.get(SLOT_OFFSETS[usize::from(bytes.get(9)? & 1)]..)?;
        Some(Self {
            region_header_blocks: u32::from_le_bytes(field(bytes, 16)?).into(),
            region_data_blocks: u32::from_le_bytes(field(bytes, 20)?).into(),
            user_root: optional_page(slot, 1, 8),
            system_root: optional_page(slot, 2, 40),
        })
    }

    /// The blocks that a page occupies. Block 0 is the first one after the header.
    pub(super) fn blocks(&self, PageNumber(number): PageNumber) -> Range<u64> {
        const FIELD_MASK: u64 = (1 << 20) - 1;
        let order = number >> 59;
        let index = number & (FIELD_MASK >> order);
        let region = (number >> 20) & FIELD_MASK;
        let region_start = region * (self.region_header_blocks + self.region_data_blocks);
        let first = region_start + self.region_header_blocks + (index << order);
        first..first + (1 << order)
    }
}

/// Rejects an intact header with another format version. redb would report it as corruption, and
/// the table would then be rebuilt. A header without the magic has no format yet.
pub(super) fn check_format(header: &[u8], path: &str) -> Result<(), TableError> {
    let mut versions = SLOT_OFFSETS.iter().filter_map(|at| header.get(*at).copied());
    match versions.find(|version| *version != FORMAT_VERSION) {
        Some(format) if header.starts_with(MAGIC) => Err(TableError::Format {
            path: format!("{path} (redb's pages)"),
            format: format.into(),
            supported: FORMAT_VERSION.into(),
        }),
        _ => Ok(()),
    }
}

/// The offset of a block in the file as redb sees it, without the pages of checksums.
pub(super) fn logical_offset(block: u64) -> u64 {
    (block + 1) * BLOCK_SIZE
}

/// The children of a branch page in key order, or `None` if it is not a branch.
pub(super) fn children(page: &[u8]) -> Option<Vec<PageNumber>> {
    let count = count_if(page, BRANCH)? + 1;
    let child = |at| field(page, 8 + 16 * count + 8 * at).map(u64::from_le_bytes).map(PageNumber);
    (0..count).map(child).collect()
}

/// The child that covers `key`, or `None` if the page is not a branch with keys of variable size.
pub(super) fn child_for_key(page: &[u8], key: &[u8]) -> Option<PageNumber> {
    let children = children(page)?;
    let (last, others) = children.split_last()?;
    let ends_offset = 8 + 24 * children.len();
    let mut start = ends_offset + 4 * others.len();
    for (at, child) in others.iter().enumerate() {
        let end = u32::from_le_bytes(field(page, ends_offset + 4 * at)?) as usize;
        if key <= page.get(start..end)? {
            return Some(*child);
        }
        start = end;
    }
    Some(*last)
}

/// The rows of a leaf page whose keys and values have variable sizes, in key order.
pub(super) fn rows(page: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let count = count_if(page, LEAF).unwrap_or(0);
    let end = move |at: usize| Some(u32::from_le_bytes(field(page, 4 + 4 * at)?) as usize);
    let item = move |at: usize| {
        let start = if at == 0 { 4 + 8 * count } else { end(at - 1)? };
        page.get(start..end(at)?)
    };
    (0..count).filter_map(move |at| item(at).zip(item(count + at)))
}

/// The root in a table definition, or `None` if the table is empty.
pub(super) fn table_root(definition: &[u8]) -> Option<PageNumber> {
    optional_page(definition, 9, 10)
}

fn count_if(page: &[u8], kind: u8) -> Option<usize> {
    let count = u16::from_le_bytes(field(page, 2)?);
    (page[0] == kind).then_some(count.into())
}

fn optional_page(bytes: &[u8], flag_at: usize, page_at: usize) -> Option<PageNumber> {
    let page = PageNumber(u64::from_le_bytes(field(bytes, page_at)?));
    (*bytes.get(flag_at)? != 0).then_some(page)
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

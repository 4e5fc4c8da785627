//! Reads the pages of a file `table` whose header, checksums or blocks may be damaged.

use bytes::Bytes;
use kvraft_base::DiskFile;

use super::{BLOCK_BYTES, block_sum};
use crate::table::{
    pages::{Header, PageNumber},
    sums::{SECTOR_BYTES, block_count, logical_len, physical_offset, read_both_sums},
};

/// An open file, and its header as found.
#[derive(Debug)]
pub(in crate::table) struct DamagedFile {
    file: Box<dyn DiskFile>,
    block_count: u64,
    pub(in crate::table) header: Header,
}

impl DamagedFile {
    /// Returns `None` if the header cannot be read.
    pub(in crate::table) fn open(file: Box<dyn DiskFile>) -> Option<Self> {
        let header = Header::parse(&file.read_vec(0, SECTOR_BYTES).ok()?)?;
        let block_count = block_count(logical_len(file.size().ok()?));
        Some(Self { file, block_count, header })
    }

    pub(in crate::table) fn block_count(&self) -> u64 {
        self.block_count
    }

    /// Returns a page with its unreadable blocks zeroed, and whether it is intact. Either copy of a
    /// block's checksum counts, because the header that selects the current one may be damaged.
    pub(in crate::table) fn read_page(&self, page: PageNumber) -> (Bytes, bool) {
        let blocks = self.header.blocks(page);
        if blocks.end > self.block_count {
            return (Bytes::new(), false);
        }
        let (mut bytes, mut is_intact) = (vec![0; blocks.clone().count() * BLOCK_BYTES], true);
        for (block, part) in blocks.zip(bytes.chunks_exact_mut(BLOCK_BYTES)) {
            let is_read = self.file.read_at(physical_offset(block), part).is_ok();
            is_intact &=
                is_read && read_both_sums(&*self.file, block).contains(&block_sum(block, part));
        }
        (bytes.into(), is_intact)
    }
}

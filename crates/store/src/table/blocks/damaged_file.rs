//! Reads the pages of a file `table` whose header, checksums or blocks may be damaged.

use bytes::Bytes;
use kvraft_base::DiskFile;

use super::{BLOCK_BYTES, binding, block_sum, is_header_intact};
use crate::{
    directory::binding::Binding,
    error::TableError,
    table::{
        pages::{self, Header, PageNumber},
        sums::{SECTOR_BYTES, block_count, logical_len, physical_offset, read_both_sums},
    },
};

/// An open file, and its header as found.
#[derive(Debug)]
pub(in crate::table) struct DamagedFile {
    file: Box<dyn DiskFile>,
    block_count: u64,
    pub(in crate::table) header: Header,
    pub(in crate::table) binding: Option<Binding>,
}

impl DamagedFile {
    /// Returns `None` if the header cannot be read. Fails if the pages have an unknown format.
    pub(in crate::table) fn open(
        file: Box<dyn DiskFile>,
        path: &str,
    ) -> Result<Option<Self>, TableError> {
        let mut sector = [0; SECTOR_BYTES];
        let Ok(size) = file.read_at(0, &mut sector).and_then(|()| file.size()) else {
            return Ok(None);
        };
        // In a damaged header, an unknown version is probably the damage.
        if is_header_intact(&sector) {
            pages::check_format(&sector, path)?;
        }
        let block_count = block_count(logical_len(size));
        let binding = binding::decode(&sector);
        Ok(Header::parse(&sector).map(|header| Self { file, block_count, header, binding }))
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
        let mut bytes = vec![0; blocks.clone().count() * BLOCK_BYTES];
        let mut is_intact = true;
        for (block, part) in blocks.zip(bytes.as_chunks_mut::<BLOCK_BYTES>().0) {
            let is_read = self.file.read_at(physical_offset(block), part).is_ok();
            is_intact &=
                is_read && read_both_sums(&*self.file, block).contains(&block_sum(block, part));
        }
        (bytes.into(), is_intact)
    }
}

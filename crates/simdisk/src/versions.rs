//! The intermediate contents and sizes of a file between two syncs. See
//! [`SimDisk::with_intermediate_versions`](super::SimDisk::with_intermediate_versions).

use std::collections::BTreeMap;

use kvraft_base::Prng;

use super::{
    SECTOR_SIZE_BYTES,
    pages::{PAGE_SIZE_BYTES, Page, Pages, content},
};

#[derive(Clone, Debug, Default)]
pub(super) struct Versions {
    /// Unsynced contents that the kernel may have written back, by page number.
    pub(super) pages: BTreeMap<usize, Vec<Option<Page>>>,
    /// The sizes before and after each explicit resize.
    pub(super) sizes: Vec<usize>,
}

impl Versions {
    pub(super) fn is_empty(&self) -> bool {
        self.pages.is_empty() && self.sizes.is_empty()
    }

    pub(super) fn add(&mut self, file: &Pages, page: usize) {
        self.pages.entry(page).or_default().push(file.page(page).cloned());
    }

    /// Reverts the file's size, and each sector, to a random earlier unsynced value, each with
    /// probability 1/2.
    pub(super) fn revert_some(&self, file: &mut Pages, prng: &mut Prng) {
        if let Some(size) = prng.pick(&self.sizes)
            && prng.chance(1, 2)
        {
            file.resize(*size);
        }
        for (page, versions) in &self.pages {
            for start in (0..PAGE_SIZE_BYTES).step_by(SECTOR_SIZE_BYTES) {
                let offset = page * PAGE_SIZE_BYTES + start;
                let size = file.size().saturating_sub(offset).min(SECTOR_SIZE_BYTES);
                if let Some(version) = prng.pick(versions)
                    && size > 0
                    && prng.chance(1, 2)
                {
                    file.write_at(offset, &content(version.as_ref())[start..start + size]);
                }
            }
        }
    }
}

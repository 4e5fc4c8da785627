//! Estimates the disk space for the pages that a commit copies.
//!
//! redb copies every page on the path to a changed row, so a change of a few bytes can take several
//! pages. Free pages do not lower the estimate: a reader may retain them, and redb may prefer a page
//! that was never written.
//!
//! The estimate omits the new rows, and the roots and metadata that any commit copies.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kvraft_base::TableId;
use redb::TableHandle as _;

use super::{
    Table,
    blocks::Blocks,
    changes::RowTable,
    pages::{self, DEPTH_MAX, Header, PageNumber},
    space::PAGE_BYTES,
};

/// A copied page may split, or be rebalanced with a sibling. Either yields two pages.
const COPIES_PER_PAGE: u64 = 2;

/// The pages that changing a set of rows would copy. It is valid until the table's next commit.
#[derive(Debug)]
pub struct CopiedPages {
    blocks: Arc<Blocks>,
    header: Option<Header>,
    /// The roots, ordered like [`RowTable::all`].
    roots: [Option<PageNumber>; RowTable::COUNT],
    /// The page last read for each table and depth. Sorted keys thus read each page once.
    paths: BTreeMap<(usize, usize), (PageNumber, Vec<u8>)>,
    counted: BTreeSet<PageNumber>,
    size_bytes: u64,
}

impl Table {
    /// Starts an estimate for the next commit. It reads pages without redb's cache.
    #[must_use]
    pub fn copied_pages(&self) -> CopiedPages {
        let blocks = Arc::clone(&self.store.blocks);
        let header = blocks.parse_header();
        let catalog = header.and_then(|header| blocks.read_page(&header, header.user_root?));
        let mut roots = [None; RowTable::COUNT];
        // The definitions of all tables fit in one page.
        for (name, definition) in pages::rows(&catalog.unwrap_or_default()) {
            let is_named = |table: &RowTable| table.definition().name().as_bytes() == name;
            if let Some(table) = RowTable::all().find(is_named) {
                roots[table.number()] = pages::table_root(definition);
            }
        }
        let paths = BTreeMap::new();
        CopiedPages { blocks, header, roots, paths, counted: BTreeSet::new(), size_bytes: 0 }
    }

    /// An upper bound on [`CopiedPages::size_bytes`] that reads nothing.
    #[must_use]
    pub fn copied_bytes_max(&self) -> u64 {
        COPIES_PER_PAGE * self.store.blocks.size_bytes()
    }
}

impl CopiedPages {
    /// Adds a row that the commit writes or deletes.
    pub fn add(&mut self, table: TableId, key: &[u8]) {
        self.add_path(RowTable::State(table), key);
        if table == TableId::Records {
            self.add_path(RowTable::Blocks, key);
        }
    }

    /// The space for the copies.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Counts the pages on the path to `key`. An unreadable page ends the path; the commit or the
    /// scrubber reports it.
    fn add_path(&mut self, table: RowTable, key: &[u8]) {
        let Some(header) = self.header else { return };
        let mut next = self.roots[table.number()];
        for depth in 0..DEPTH_MAX {
            let Some(number) = next else { return };
            let read = || (number, self.blocks.read_page(&header, number).unwrap_or_default());
            let cached = self.paths.entry((table.number(), depth)).or_insert_with(read);
            if cached.0 != number {
                *cached = read();
            }
            let page = &cached.1;
            if depth > 0 && self.counted.insert(number) {
                // redb never copies a large row that has a leaf to itself.
                let is_shared = pages::rows(page).nth(1).is_some();
                let page_bytes = if is_shared { page.len() as u64 } else { PAGE_BYTES };
                self.size_bytes += COPIES_PER_PAGE * page_bytes;
            }
            next = pages::child_for_key(page, key);
        }
    }
}

//! Undo records: the previous content of a file's changed sectors.
//!
//! A record keeps a page as it was before its first change, with a bitmap of the sectors changed
//! since.
//!
//! Invariants:
//! - records are sorted by page, there is at most one per page, and each has at least one bit set;
//! - a sector whose bit is clear has the same content in the record and in the file.

use super::{
    SECTOR_SIZE_BYTES,
    pages::{PAGE_SIZE_BYTES, Page, content, content_mut},
};

/// The number of sectors per page. An undo record has one bit for each.
pub(super) const PAGE_SECTORS: usize = PAGE_SIZE_BYTES / SECTOR_SIZE_BYTES;

const _: () = assert!(PAGE_SECTORS == u8::BITS as usize, "a byte has a bit for each sector");

/// The previous content of one page.
#[derive(Clone, Debug)]
pub(super) struct UndoRecord {
    pub(super) page: usize,
    /// A bitmap of the changed sectors. The lowest bit is the page's first sector.
    pub(super) sectors: u8,
    pub(super) old: Option<Page>,
}

impl UndoRecord {
    /// The sectors that have changed, in order, counted from the start of the file.
    pub(super) fn sectors(&self) -> impl Iterator<Item = usize> + use<> {
        let Self { page, sectors, .. } = *self;
        let is_set = move |bit: &usize| sectors & (1 << bit) != 0;
        (0..PAGE_SECTORS).filter(is_set).map(move |bit| page * PAGE_SECTORS + bit)
    }

    pub(super) fn old_sector(&self, sector: usize) -> &[u8] {
        let start = sector % PAGE_SECTORS * SECTOR_SIZE_BYTES;
        &content(self.old.as_ref())[start..start + SECTOR_SIZE_BYTES]
    }

    pub(super) fn old_sector_mut(&mut self, sector: usize) -> &mut [u8] {
        let start = sector % PAGE_SECTORS * SECTOR_SIZE_BYTES;
        &mut content_mut(&mut self.old)[start..start + SECTOR_SIZE_BYTES]
    }

    pub(super) fn clear_old(&mut self, sector: usize) {
        if self.old_sector(sector) != [0; SECTOR_SIZE_BYTES] {
            self.old_sector_mut(sector).fill(0);
        }
    }

    /// Whether `sector`, which must be in this record's page, has changed.
    pub(super) fn has(&self, sector: usize) -> bool {
        self.sectors & (1 << (sector % PAGE_SECTORS)) != 0
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct UndoRecords {
    records: Vec<UndoRecord>,
}

impl UndoRecords {
    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(super) fn has_page(&self, page: usize) -> bool {
        self.find(page).is_ok()
    }

    pub(super) fn clear(&mut self) {
        self.records.clear();
    }

    pub(super) fn records(&self) -> &[UndoRecord] {
        &self.records
    }

    /// Every sector that has changed, in order.
    pub(super) fn sectors(&self) -> impl Iterator<Item = usize> {
        self.records.iter().flat_map(UndoRecord::sectors)
    }

    pub(super) fn sector_count(&self) -> usize {
        self.records.iter().map(|record| record.sectors.count_ones() as usize).sum()
    }

    pub(super) fn last_sector(&self) -> Option<usize> {
        self.records.last().and_then(|record| record.sectors().last())
    }

    /// The previous content of a sector, if it has changed.
    pub(super) fn get(&self, sector: usize) -> Option<&[u8]> {
        let place = self.find(sector / PAGE_SECTORS).ok()?;
        let record = &self.records[place];
        record.has(sector).then(|| record.old_sector(sector))
    }

    /// The record of the page that contains `sector`.
    pub(super) fn record_mut(&mut self, sector: usize) -> Option<&mut UndoRecord> {
        let place = self.find(sector / PAGE_SECTORS).ok()?;
        self.records.get_mut(place)
    }

    /// Marks `sectors` of a page as changed; `present` is the page's current content. Returns the
    /// record and the newly marked sectors, if there are any.
    pub(super) fn add(
        &mut self,
        page: usize,
        sectors: u8,
        present: Option<&Page>,
    ) -> Option<(&mut UndoRecord, u8)> {
        let place = self.find(page).unwrap_or_else(|place| {
            self.records.insert(place, UndoRecord { page, sectors: 0, old: present.cloned() });
            place
        });
        let record = &mut self.records[place];
        let new = sectors & !record.sectors;
        record.sectors |= sectors;
        (new != 0).then_some((record, new))
    }

    /// Drops the records of sector `from` and all later ones. The file must read as zeroes there.
    pub(super) fn cut(&mut self, from: usize) {
        let page = from / PAGE_SECTORS;
        let bit = from % PAGE_SECTORS;
        if let Some(record) = self.record_mut(from) {
            record.sectors &= (1 << bit) - 1;
            (from..(page + 1) * PAGE_SECTORS).for_each(|sector| record.clear_old(sector));
        }
        self.records.retain(|record| record.page <= page && record.sectors != 0);
    }

    /// Removes and returns the records of pages in `first..after`.
    pub(super) fn take(&mut self, first: usize, after: usize) -> Vec<UndoRecord> {
        let place = |page| self.find(page).unwrap_or_else(|place| place);
        let range = place(first)..place(after);
        self.records.drain(range).collect()
    }

    /// Inserts records for pages that have none.
    pub(super) fn put(&mut self, records: Vec<UndoRecord>) {
        for record in records {
            let place = self.find(record.page).expect_err("a page has one record");
            self.records.insert(place, record);
        }
    }

    fn find(&self, page: usize) -> Result<usize, usize> {
        // Most changes are at the end of a file.
        match self.records.last() {
            Some(last) if last.page == page => Ok(self.records.len() - 1),
            Some(last) if last.page < page => Err(self.records.len()),
            _ => self.records.binary_search_by_key(&page, |record| record.page),
        }
    }
}

//! The content of one simulated file: the live bytes, and the durable bytes that a power loss may
//! restore.
//!
//! Only the live bytes are stored in full. Each page with sectors changed since the last sync also
//! has an undo record with its durable content, so the cost of a sync is proportional to the dirty
//! data. Unmodified pages are shared with all copies of the file.
//!
//! Invariant: a sector without an undo record has the same durable and live content, both padded
//! with zeroes to a whole sector.
//!
//! After a crash, a sector has its last synced content, its last written content, or a prefix of
//! one followed by a suffix of the other. Intermediate contents are modelled only on request.

use std::collections::BTreeSet;

use kvraft_base::Prng;

use super::{
    ContentLoss, CrashPolicy, SECTOR_SIZE_BYTES,
    pages::{PAGE_SIZE_BYTES, Pages},
    policy::{FilePlan, SectorOutcome},
    undo::{PAGE_SECTORS, UndoRecord, UndoRecords},
    versions::Versions,
};

/// One file's bytes. Sizes and offsets are in memory, hence `usize`.
#[derive(Clone, Debug, Default)]
pub(super) struct Image {
    /// The content that reads return.
    live: Pages,
    /// The size at the last sync, which a power loss may restore.
    durable_size: usize,
    /// Durable content of each sector changed since the last sync.
    undo: UndoRecords,
    /// The content that the last sync replaced, used to simulate a lost write.
    previous: UndoRecords,
    /// Corrupt sectors, until they are fully overwritten.
    damaged: BTreeSet<usize>,
    /// Unreadable sectors, until they are fully overwritten.
    unreadable: BTreeSet<usize>,
    /// Durable content of "falsely clean" sectors, which a failed sync marked clean without writing
    /// them. No sync writes them until their page is dirtied again. No page is both here and in
    /// `undo`.
    falsely_clean: UndoRecords,
    /// `None` unless the disk models intermediate versions.
    versions: Option<Box<Versions>>,
}

impl Image {
    pub(super) fn new(keeps_versions: bool) -> Self {
        Self { versions: keeps_versions.then(Box::default), ..Self::default() }
    }

    pub(super) fn size(&self) -> usize {
        self.live.size()
    }

    pub(super) fn read_at(&self, offset: usize, buffer: &mut [u8]) -> bool {
        self.live.read_at(offset, buffer)
    }

    pub(super) fn read_vec(&self, offset: usize, size: usize) -> Option<Vec<u8>> {
        self.live.read_vec(offset, size)
    }

    pub(super) fn write_at(&mut self, offset: usize, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let end = offset + bytes.len();
        let whole = offset.div_ceil(SECTOR_SIZE_BYTES)..end / SECTOR_SIZE_BYTES;
        self.damaged.retain(|sector| !whole.contains(sector));
        self.unreadable.retain(|sector| !whole.contains(sector));
        self.redirty(offset, end);
        self.record_versions(offset, end);
        self.record_undo(offset, end);
        self.live.write_at(offset, bytes);
    }

    pub(super) fn set_len(&mut self, size: usize) {
        if let Some(versions) = &mut self.versions
            && size != self.live.size()
        {
            versions.sizes.extend([self.live.size(), size]);
        }
        if size < self.size() {
            self.redirty(size, self.size());
            self.record_versions(size, self.size());
            self.record_undo(size, self.size().min(self.durable_size));
            // Beyond both the new size and the durable size, live and durable content are both
            // zero, so those sectors need no undo records.
            let clean = size.max(self.durable_size).div_ceil(SECTOR_SIZE_BYTES);
            self.undo.cut(clean);
            self.falsely_clean.cut(clean);
            let gone = size.div_ceil(SECTOR_SIZE_BYTES);
            let _cut = (self.damaged.split_off(&gone), self.unreadable.split_off(&gone));
        }
        // If the new size falls within a sector, the undo record preserves that sector's truncated
        // part.
        self.live.resize(size);
    }

    /// Makes the live content durable and returns the number of sectors written.
    pub(super) fn sync(&mut self) -> usize {
        let dirty_count = self.undo.sector_count();
        if dirty_count > 0 {
            std::mem::swap(&mut self.previous, &mut self.undo);
            self.undo.clear();
        }
        if let Some(versions) = &mut self.versions {
            **versions = Versions::default();
        }
        self.durable_size = self.size();
        dirty_count
    }

    /// Simulates a failed sync that still marks all pages clean: reads return the written data, the
    /// next sync does nothing, and a power loss discards the data.
    pub(super) fn mark_falsely_clean(&mut self) {
        self.falsely_clean.put(self.undo.take(0, usize::MAX));
    }

    /// Whether reads return content that no sync will make durable.
    pub(super) fn has_falsely_clean(&self) -> bool {
        !self.falsely_clean.is_empty()
    }

    /// Marks falsely clean pages in the range dirty again. A write dirties whole pages, so the next
    /// sync writes them in full.
    fn redirty(&mut self, from: usize, end: usize) {
        if !self.falsely_clean.is_empty() && from < end {
            let first = from / PAGE_SIZE_BYTES;
            let after = end.div_ceil(PAGE_SIZE_BYTES);
            self.undo.put(self.falsely_clean.take(first, after));
        }
    }

    pub(super) fn is_dirty(&self) -> bool {
        !self.undo.is_empty()
            || self.has_new_size()
            || self.versions.as_ref().is_some_and(|versions| !versions.is_empty())
    }

    /// Whether both images are fully synced and have the same content.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let is_settled = |image: &Self| {
            !image.is_dirty() && !image.has_falsely_clean() && !image.has_broken_sectors()
        };
        is_settled(self) && is_settled(other) && self.live.is_same(&other.live)
    }

    pub(super) fn has_new_size(&self) -> bool {
        self.durable_size != self.size()
    }

    /// Flips the bits of `mask` in the byte at `offset`, in both the live and the durable content,
    /// to simulate bit rot.
    pub(super) fn damage(&mut self, offset: usize, mask: u8) -> bool {
        let mut byte = [0];
        if !self.live.read_at(offset, &mut byte) {
            return false;
        }
        self.live.write_at(offset, &[byte[0] ^ mask]);
        let sector = offset / SECTOR_SIZE_BYTES;
        self.change_durable(sector, |old| old[offset % SECTOR_SIZE_BYTES] ^= mask);
        self.damaged.insert(sector);
        true
    }

    /// Simulates a misdirected write: copies sector `from` over the live and durable content of
    /// sector `to`. If the last sync wrote `from`, that sector reverts to its previous content.
    /// Returns false if nothing changed.
    pub(super) fn misdirect(&mut self, from: usize, to: usize) -> bool {
        let mut bytes = [0; SECTOR_SIZE_BYTES];
        if !self.live.read_at(from * SECTOR_SIZE_BYTES, &mut bytes) {
            return false;
        }
        let has_landed = self.replace(to, &bytes);
        self.lose_write(from) || has_landed
    }

    /// Silently undoes the last sync's write of this sector. Returns false if nothing changed.
    pub(super) fn lose_write(&mut self, sector: usize) -> bool {
        let Some(previous) = self.previous.get(sector) else { return false };
        let bytes = previous.try_into().expect("a whole sector");
        self.replace(sector, &bytes)
    }

    /// Durably removes this sector and all later ones. Returns false if there is no such sector.
    pub(super) fn truncate(&mut self, sector: usize, used_bytes: usize) -> bool {
        let size = sector * SECTOR_SIZE_BYTES;
        if size >= self.size() {
            return false;
        }
        self.set_len(size);
        self.sync();
        // No read reaches the removed sectors, so the last remaining one carries the damage.
        if size < used_bytes {
            self.damaged.insert(sector.saturating_sub(1));
        }
        true
    }

    /// Sectors that the last sync has written.
    pub(super) fn written_last(&self) -> impl Iterator<Item = usize> {
        self.previous.sectors()
    }

    fn replace(&mut self, sector: usize, bytes: &[u8; SECTOR_SIZE_BYTES]) -> bool {
        let mut present = [0; SECTOR_SIZE_BYTES];
        let start = sector * SECTOR_SIZE_BYTES;
        if !self.live.read_at(start, &mut present) || present == *bytes {
            return false;
        }
        self.live.write_at(start, bytes);
        self.change_durable(sector, |old| old.copy_from_slice(bytes));
        self.damaged.insert(sector);
        true
    }

    /// If the sector's page has an undo record, applies `change` to the sector's durable content in
    /// that record, whether or not the sector is dirty.
    fn change_durable(&mut self, sector: usize, change: impl FnOnce(&mut [u8])) {
        let falsely_clean =
            self.falsely_clean.record_mut(sector).filter(|record| !record.has(sector));
        if let Some(record) = self.undo.record_mut(sector).or(falsely_clean) {
            change(record.old_sector_mut(sector));
        }
    }

    pub(super) fn has_damage(&self) -> bool {
        !self.damaged.is_empty()
    }

    pub(super) fn has_damage_in(&self, sectors: std::ops::Range<usize>) -> bool {
        self.damaged.range(sectors).next().is_some()
    }

    pub(super) fn break_sector(&mut self, sector: usize) {
        self.unreadable.insert(sector);
    }

    pub(super) fn has_broken_sectors(&self) -> bool {
        !self.unreadable.is_empty()
    }

    pub(super) fn mend_sectors(&mut self) {
        self.unreadable.clear();
    }

    pub(super) fn is_readable(&self, offset: usize, size: usize) -> bool {
        let end = offset.saturating_add(size).div_ceil(SECTOR_SIZE_BYTES);
        self.unreadable.range(offset / SECTOR_SIZE_BYTES..end).next().is_none()
    }

    /// Simulates a power loss: applies `policy` to each dirty sector and to the size.
    pub(super) fn crash(&mut self, prng: &mut Prng, policy: CrashPolicy) {
        self.revert_falsely_clean();
        if !self.is_dirty() {
            return;
        }
        let undo = std::mem::take(&mut self.undo);
        let mut plan = policy.for_file(prng, undo.last_sector());
        let size = plan.size(prng, self.durable_size, self.size());
        self.live.resize(self.size().max(self.durable_size));
        for record in undo.records() {
            self.crash_page(prng, &mut plan, record);
        }
        self.live.resize(size);
        if let Some(versions) = self.versions.as_mut().map(std::mem::take)
            && matches!(policy.content, ContentLoss::Each { .. })
        {
            versions.revert_some(&mut self.live, prng);
        }
        self.durable_size = self.size();
        assert!(!self.is_dirty(), "after a crash, live and durable content are equal");
    }

    /// Keeps, loses or tears each dirty sector of one page.
    fn crash_page(&mut self, prng: &mut Prng, plan: &mut FilePlan, record: &UndoRecord) {
        let mut is_lost = true;
        let mut lost: [Option<usize>; PAGE_SECTORS] = [None; PAGE_SECTORS];
        for sector in record.sectors() {
            let from = match plan.outcome(prng, sector) {
                SectorOutcome::Kept => None,
                SectorOutcome::Lost => Some(0),
                SectorOutcome::Split { kept } => Some(kept),
            };
            is_lost &= from == Some(0);
            lost[sector % PAGE_SECTORS] = from;
        }
        if is_lost {
            self.live.set_page(record.page, record.old.clone());
            return;
        }
        for sector in record.sectors() {
            if let Some(from) = lost[sector % PAGE_SECTORS] {
                self.restore_sector(record, sector, from);
            }
        }
    }

    /// Restores a sector's old content from byte `from` on, up to the end of the file.
    fn restore_sector(&mut self, record: &UndoRecord, sector: usize, from: usize) {
        let start = sector * SECTOR_SIZE_BYTES;
        let end = self.size().saturating_sub(start).min(SECTOR_SIZE_BYTES);
        if from < end {
            self.live.write_at(start + from, &record.old_sector(sector)[from..end]);
        }
    }

    fn revert_falsely_clean(&mut self) {
        for record in self.falsely_clean.take(0, usize::MAX) {
            record.sectors().for_each(|sector| self.restore_sector(&record, sector, 0));
        }
    }

    /// If intermediate versions are modelled, records the current content of the dirty pages in the
    /// byte range `from..end`.
    fn record_versions(&mut self, from: usize, end: usize) {
        let Some(versions) = &mut self.versions else { return };
        let pages = from / PAGE_SIZE_BYTES..end.div_ceil(PAGE_SIZE_BYTES);
        for page in pages.filter(|page| self.undo.has_page(*page)) {
            versions.add(&self.live, page);
        }
    }

    /// Records the durable content of the sectors that `from..end` touches, where not yet done.
    fn record_undo(&mut self, from: usize, end: usize) {
        let mut sector = from / SECTOR_SIZE_BYTES;
        let after = end.div_ceil(SECTOR_SIZE_BYTES);
        let durable_count = self.durable_size.div_ceil(SECTOR_SIZE_BYTES);
        while sector < after {
            let page = sector / PAGE_SECTORS;
            let next = after.min((page + 1) * PAGE_SECTORS);
            let bits = u8::MAX >> (PAGE_SECTORS - (next - sector)) << (sector % PAGE_SECTORS);
            let added = self.undo.add(page, bits, self.live.page(page));
            if let Some((record, new)) = added.filter(|(record, _)| record.old.is_some()) {
                // A sector beyond the last synced size has no durable content, even if reads return
                // data. So record zeroes as the content that a crash restores.
                let beyond = durable_count.clamp(sector, next)..next;
                let is_new = |sector: &usize| new & (1 << (sector % PAGE_SECTORS)) != 0;
                beyond.filter(is_new).for_each(|sector| record.clear_old(sector));
            }
            sector = next;
        }
    }
}

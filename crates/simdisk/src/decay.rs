//! Silent and latent disk faults: bit flips, lost or misdirected writes, truncated files,
//! unreadable sectors and misdirected reads.
//!
//! These faults affect durable data. They are injected while the server is down, because a running
//! process would read from the page cache and not see them. The simulator restricts them so that
//! other servers always keep an intact copy of the data.
//!
//! Invariant: damage is tracked per sector, until the sector is fully overwritten or its file is
//! gone.

use std::{collections::BTreeMap, sync::Arc};

use super::{DiskState, File, SECTOR_SIZE_BYTES, SimDisk, image::Image, lock};

/// A file as it was before [`SimDisk::truncate`].
#[derive(Debug)]
pub struct IntactFile {
    path: String,
    image: Image,
}

impl SimDisk {
    /// Bit rot: flips the bits of `mask` in one byte, durably. False when there is no such byte.
    pub fn damage(&self, path: &str, offset: u64, mask: u8) -> bool {
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        self.change(path, |image| image.damage(offset, mask))
    }

    /// Misdirected write: moves the content of the sector at `from` to the one at `to`. Returns
    /// false if nothing changed.
    pub fn misdirect(&self, path: &str, from: u64, to: u64) -> bool {
        self.change(path, |image| image.misdirect(sector_of(from), sector_of(to)))
    }

    /// Lost write: undoes what the file's last sync wrote at `offset`. Returns false if nothing
    /// changed.
    pub fn lose_write(&self, path: &str, offset: u64) -> bool {
        self.change(path, |image| image.lose_write(sector_of(offset)))
    }

    /// Truncation: durably removes the sector at `offset` and all later ones. That is damage if it
    /// cuts into the first `used_bytes`, which may end with zeroes. Returns `None` if there is no
    /// such sector.
    pub fn truncate(&self, path: &str, offset: u64, used_bytes: usize) -> Option<IntactFile> {
        let image = lock(&self.state).image(path)?.clone();
        self.change(path, |image| image.truncate(sector_of(offset), used_bytes))
            .then(|| IntactFile { path: path.to_owned(), image })
    }

    /// Undoes a truncation, unless the file has been removed since.
    pub fn put_back(&self, IntactFile { path, image }: IntactFile) {
        self.change(&path, |current| {
            *current = image;
            true
        });
    }

    /// Misdirected read: the next read of the sector at `at` returns the content of the sector at
    /// `from`, once. Until then the file counts as damaged. Returns false if both sectors are
    /// equal.
    pub fn misread(&self, path: &str, at: u64, from: u64) -> bool {
        let mut state = lock(&self.state);
        let Some(id) = state.names.lookup(path) else { return false };
        state.file(id).plan_misread(sector_of(at), sector_of(from))
    }

    /// Makes the sector at `offset` unreadable until it is fully overwritten, or until
    /// [`SimDisk::mend_sectors`]. Returns false if there is no such file.
    pub fn break_sector(&self, path: &str, offset: u64) -> bool {
        self.change(path, |image| {
            image.break_sector(sector_of(offset));
            true
        })
    }

    /// Makes all sectors readable again.
    pub fn mend_sectors(&self) {
        lock(&self.state).mend_sectors();
    }

    /// Makes the `read_count`-th read from now fail, once.
    ///
    /// # Panics
    /// If `read_count` is 0.
    pub fn arm_read_failure(&self, read_count: u64) {
        assert!(read_count > 0, "the operation count must be at least 1");
        lock(&self.state).read_failure = Some(read_count);
    }

    /// Whether a failure of a sync, of a write and of a read is still pending, in this order.
    pub fn pending_failures(&self) -> [bool; 3] {
        let state = lock(&self.state);
        [state.sync_failure, state.write_failure, state.read_failure].map(|count| count.is_some())
    }

    /// Whether a read has failed since the last call.
    pub fn take_read_failure(&self) -> bool {
        std::mem::take(&mut lock(&self.state).has_read_failed)
    }

    /// Returns the offsets of the sectors that the file's last sync wrote.
    #[must_use]
    pub fn written_last(&self, path: &str) -> Vec<u64> {
        let state = lock(&self.state);
        let image = state.image(path);
        let sectors = image.into_iter().flat_map(Image::written_last);
        sectors.map(|sector| (sector * SECTOR_SIZE_BYTES) as u64).collect()
    }

    /// Whether the whole file is durable: it has neither dirty nor falsely clean pages.
    #[must_use]
    pub fn is_synced(&self, path: &str) -> bool {
        let state = lock(&self.state);
        state.image(path).is_some_and(|image| !image.is_dirty() && !image.has_falsely_clean())
    }

    /// Whether the file has corrupt content or a pending misdirected read.
    #[must_use]
    pub fn has_damage(&self, path: &str) -> bool {
        let state = lock(&self.state);
        let file = state.names.lookup(path).and_then(|id| state.files.get(&id));
        file.is_some_and(|file| file.image.has_damage() || !file.misreads.is_empty())
    }

    /// Whether the file has an unreadable sector.
    #[must_use]
    pub fn has_broken_sectors(&self, path: &str) -> bool {
        lock(&self.state).image(path).is_some_and(Image::has_broken_sectors)
    }

    /// Lists the paths of the files in a directory, at no cost in virtual time.
    pub fn peek_files(&self, dir: &str) -> Vec<String> {
        let names = lock(&self.state).names.list(dir);
        names.into_iter().map(|name| format!("{dir}/{name}")).collect()
    }

    /// Returns a file's size, at no cost in virtual time.
    pub fn peek_size(&self, path: &str) -> Option<u64> {
        lock(&self.state).image(path).map(|image| image.size() as u64)
    }

    /// Like [`Self::peek_size`], without the holes of a sparse file.
    pub fn peek_used_bytes(&self, path: &str) -> Option<u64> {
        let state = lock(&self.state);
        Some(state.files.get(&state.names.lookup(path)?)?.used_bytes() as u64)
    }

    /// Returns the free space, at no cost in virtual time; `None` if the capacity is unlimited.
    pub fn peek_free_bytes(&self) -> Option<u64> {
        let state = lock(&self.state);
        state.capacity_bytes.map(|capacity| capacity.saturating_sub(state.size_bytes()))
    }

    /// Returns one byte of a file, at no cost in virtual time.
    pub fn peek_byte(&self, path: &str, offset: u64) -> Option<u8> {
        let mut byte = [0];
        let offset = usize::try_from(offset).ok()?;
        let state = lock(&self.state);
        state.image(path)?.read_at(offset, &mut byte).then_some(byte[0])
    }

    fn change(&self, path: &str, change: impl FnOnce(&mut Image) -> bool) -> bool {
        let mut state = lock(&self.state);
        let Some(id) = state.names.lookup(path) else { return false };
        change(state.image_mut(id))
    }
}

impl DiskState {
    pub(super) fn mend_sectors(&mut self) {
        let broken = self.files.values_mut().filter(|file| file.image.has_broken_sectors());
        broken.for_each(|file| Arc::make_mut(&mut file.image).mend_sectors());
    }

    pub(super) fn image(&self, path: &str) -> Option<&Image> {
        let file = self.files.get(&self.names.lookup(path)?)?;
        Some(&*file.image)
    }
}

impl File {
    fn plan_misread(&mut self, at: usize, from: usize) -> bool {
        let there = self.sector(at);
        let elsewhere = self.sector(from);
        let differs = there.is_some() && elsewhere.is_some() && there != elsewhere;
        if differs {
            self.misreads.insert(at, from);
        }
        differs
    }

    fn sector(&self, sector: usize) -> Option<[u8; SECTOR_SIZE_BYTES]> {
        let mut bytes = [0; SECTOR_SIZE_BYTES];
        let offset = sector.checked_mul(SECTOR_SIZE_BYTES)?;
        self.image.read_at(offset, &mut bytes).then_some(bytes)
    }

    /// Applies pending misdirected reads to `buffer`.
    pub(super) fn misread(&mut self, offset: usize, buffer: &mut [u8]) {
        for (at, from) in self.take_misreads(offset, buffer.len()) {
            let Some(bytes) = self.sector(from) else { continue };
            let start = at * SECTOR_SIZE_BYTES;
            let first = start.max(offset);
            let end = (start + SECTOR_SIZE_BYTES).min(offset + buffer.len());
            buffer[first - offset..end - offset]
                .copy_from_slice(&bytes[first - start..end - start]);
        }
    }

    /// Removes and returns the pending misdirected reads that overlap this byte range.
    pub(super) fn take_misreads(&mut self, offset: usize, size: usize) -> BTreeMap<usize, usize> {
        if self.misreads.is_empty() {
            return BTreeMap::new();
        }
        let end = offset.saturating_add(size).div_ceil(SECTOR_SIZE_BYTES);
        let mut taken = self.misreads.split_off(&(offset / SECTOR_SIZE_BYTES));
        self.misreads.append(&mut taken.split_off(&end));
        taken
    }
}

fn sector_of(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX) / SECTOR_SIZE_BYTES
}

//! Reserves disk space for use when the disk is full.
//!
//! The reserve is a file, not just a threshold, because other programs may fill the same disk
//! completely. A server without any free space could neither delete data nor start.
//!
//! Invariants:
//! - the file holds no data and may be removed at any time, including manually;
//! - an operation that runs out of space is retried once after the file is removed. A retried write
//!   puts the same bytes at the same offset, so a partial first attempt is harmless. A sync is
//!   never retried.

use kvraft_base::{Disk, DiskError, DiskFile};

use crate::{error::found, space::probe::ProbedDisk};

pub(crate) const RESERVE_PATH: &str = "reserve";

/// The reserve file's size is a multiple of `Options::reserve_size_bytes` divided by this number.
const FILE_SIZE_DIVISOR: u64 = 4;

/// Measures a server's free disk space and maintains its reserve file.
#[derive(Debug)]
pub struct SpaceMonitor {
    disk: ProbedDisk,
    /// The free space below which the disk is nearly full, or 0 if the reserve is disabled.
    reserve: u64,
}

impl SpaceMonitor {
    /// Creates a monitor for a disk that is nearly full below `reserve` free bytes. 0 disables the
    /// reserve.
    #[must_use]
    pub fn new(disk: &ProbedDisk, reserve: u64) -> Self {
        Self { disk: disk.clone(), reserve }
    }

    /// Probes for free space if the disk has hit a limit that the system does not report. The
    /// server looks for up to `needed_bytes`.
    pub fn probe(&self, needed_bytes: u64) {
        // After an error, the last estimate stays, and the next call retries.
        drop(self.disk.probe(needed_bytes));
    }

    /// Returns the number of bytes that this server can still write, including the reserve. Returns
    /// `None` if the system does not report it or the reserve is disabled.
    ///
    /// Also sizes the reserve file, so that it covers what the table has yet to write: the
    /// `entries_bytes` after its checkpoint, and `other_bytes`. If that fails, the server still
    /// works, and the next call retries.
    #[must_use]
    pub fn measure(&self, entries_bytes: u64, other_bytes: u64) -> Option<u64> {
        let step = self.reserve / FILE_SIZE_DIVISOR;
        if step == 0 {
            return None;
        }
        let reserved = reserved_bytes(&self.disk);
        let left = self.disk.free_bytes().ok()?.saturating_add(reserved);
        let step_count = (entries_bytes + other_bytes + step / 2).div_ceil(step);
        let wanted = step * step_count.clamp(1, FILE_SIZE_DIVISOR);
        let size = wanted.min(left / 2 / step * step);
        if reserved < size {
            drop(self.resize(|file| file.allocate(size)));
            // A failure may have revealed a limit.
            return Some(self.disk.free_bytes().ok()?.saturating_add(reserved_bytes(&self.disk)));
        }
        // Shrink only when idle or short of space, so that a steady load does not resize the file.
        if reserved > wanted && (entries_bytes == 0 || reserved > left / 2) {
            drop(self.resize(|file| file.set_len(wanted)));
        }
        Some(left)
    }

    fn resize(
        &self,
        resize: impl FnOnce(&dyn DiskFile) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        let file = found(self.disk.open(RESERVE_PATH))?;
        resize(&*file.map_or_else(|| self.disk.create(RESERVE_PATH), Ok)?)
    }
}

/// The size of the reserve file.
pub fn reserved_bytes(disk: &dyn Disk) -> u64 {
    disk.open(RESERVE_PATH).and_then(|file| file.size()).unwrap_or(0)
}

/// Removes the reserve file if `size_bytes` do not fit beside it.
///
/// # Errors
/// When removing the reserve fails.
pub fn make_room(disk: &dyn Disk, size_bytes: u64) -> Result<(), DiskError> {
    if disk.free_bytes().is_ok_and(|free| free < size_bytes) {
        remove_reserve(disk)
    } else {
        Ok(())
    }
}

fn remove_reserve(disk: &dyn Disk) -> Result<(), DiskError> {
    if found(disk.remove(RESERVE_PATH))?.is_some() {
        // Some file systems free the space only after this sync.
        disk.sync_dir("")?;
    }
    Ok(())
}

/// A disk that releases its reserve before reporting that it is full.
#[derive(Debug)]
pub struct ReservedDisk {
    disk: Box<dyn Disk>,
}

impl ReservedDisk {
    /// Wraps a disk whose directory holds the reserve file.
    #[must_use]
    pub fn new(disk: &dyn Disk) -> Self {
        Self { disk: disk.handle() }
    }

    fn file(&self, file: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        Box::new(ReservedFile { disk: self.disk.handle(), file })
    }
}

/// Runs `act`. If the disk is full, removes the reserve and retries once.
fn retry_when_full<T>(
    disk: &dyn Disk,
    act: impl Fn() -> Result<T, DiskError>,
) -> Result<T, DiskError> {
    match act() {
        Err(error) if error.is_out_of_space() => {}
        done => return done,
    }
    // Retry even if the reserve file is gone: another thread may have just removed it and freed
    // space.
    remove_reserve(disk)?;
    act()
}

impl Disk for ReservedDisk {
    fn handle(&self) -> Box<dyn Disk> {
        Box::new(Self::new(&*self.disk))
    }

    fn open(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
        self.disk.open(path).map(|file| self.file(file))
    }

    fn create(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
        retry_when_full(&*self.disk, || self.disk.create(path)).map(|file| self.file(file))
    }

    fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        retry_when_full(&*self.disk, || self.disk.create_dir(path))
    }

    fn rename(&self, source: &str, target: &str) -> Result<(), DiskError> {
        retry_when_full(&*self.disk, || self.disk.rename(source, target))
    }

    fn remove(&self, path: &str) -> Result<(), DiskError> {
        self.disk.remove(path)
    }

    fn list(&self, dir: &str) -> Result<Vec<String>, DiskError> {
        self.disk.list(dir)
    }

    fn sync_dir(&self, dir: &str) -> Result<(), DiskError> {
        self.disk.sync_dir(dir)
    }

    fn sync_together(&self, files: &[&dyn DiskFile], dirs: &[&str]) -> Result<(), DiskError> {
        self.disk.sync_together(files, dirs)
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        self.disk.free_bytes()
    }
}

#[derive(Debug)]
struct ReservedFile {
    disk: Box<dyn Disk>,
    file: Box<dyn DiskFile>,
}

/// `evict` and `allocate` keep their defaults: imports, probes and the reserve bypass this wrapper.
impl DiskFile for ReservedFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.file.read_at(offset, buffer)
    }

    fn read_vec(&self, offset: u64, size: usize) -> Result<Vec<u8>, DiskError> {
        self.file.read_vec(offset, size)
    }

    fn read_uncached(&self, offset: u64, size: usize) -> Result<Vec<u8>, DiskError> {
        self.file.read_uncached(offset, size)
    }

    fn close_gradually(self: Box<Self>) {
        self.file.close_gradually();
    }

    fn prefetch(&self, offset: u64, size: usize) {
        self.file.prefetch(offset, size);
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        retry_when_full(&*self.disk, || self.file.write_at(offset, bytes))
    }

    fn size(&self) -> Result<u64, DiskError> {
        self.file.size()
    }

    fn set_len(&self, size: u64) -> Result<(), DiskError> {
        retry_when_full(&*self.disk, || self.file.set_len(size))
    }

    fn is_severed(&self) -> bool {
        self.file.is_severed()
    }

    fn is_detached(&self) -> bool {
        self.file.is_detached()
    }

    fn write_back(&self) -> Result<(), DiskError> {
        self.file.write_back()
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.file.sync()
    }
}

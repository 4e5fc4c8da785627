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

use crate::{error::found, rebuild::DAMAGED_TABLE_PATH, table::records::files};

pub(crate) const RESERVE_PATH: &str = "reserve";

/// The reserve file's size is `Options::reserve_size_bytes` divided by this number.
const FILE_SIZE_DIVISOR: u64 = 4;

/// Measures a server's free disk space and maintains its reserve file.
#[derive(Debug)]
pub struct SpaceMonitor {
    disk: Box<dyn Disk>,
    /// The full size of the reserve file in bytes, or 0 if the reserve is disabled.
    file_size: u64,
}

impl SpaceMonitor {
    /// Creates a monitor for a disk that is nearly full below `reserve` free bytes. 0 disables the
    /// reserve.
    #[must_use]
    pub fn new(disk: &dyn Disk, reserve: u64) -> Self {
        Self { disk: disk.handle(), file_size: reserve / FILE_SIZE_DIVISOR }
    }

    /// Returns the number of bytes that this server can still write, including the reserve. Returns
    /// `None` if the system does not report it or the reserve is disabled.
    ///
    /// Also recreates a consumed reserve once there is enough space. If that fails, the server
    /// still works, and the next call retries.
    #[must_use]
    pub fn measure(&self) -> Option<u64> {
        if self.file_size == 0 {
            return None;
        }
        let reserved = self.reserved();
        let left = self.disk.free_bytes().ok()?.saturating_add(reserved);
        if reserved < self.file_size && self.file_size.saturating_mul(2) < left {
            drop(self.refill());
        }
        Some(left)
    }

    /// Removes the damaged table that is kept only for inspection, to free space on a nearly full
    /// disk.
    pub fn remove_damaged_table(&self) {
        // Ignore errors: the file usually does not exist, and leaving it in place is harmless.
        drop(self.disk.remove(DAMAGED_TABLE_PATH));
        drop(files::remove_set_aside(&*self.disk));
    }

    fn reserved(&self) -> u64 {
        self.disk.open(RESERVE_PATH).and_then(|file| file.size()).unwrap_or(0)
    }

    fn refill(&self) -> Result<(), DiskError> {
        self.disk.create(RESERVE_PATH)?.allocate(self.file_size)
    }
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
    if found(disk.remove(RESERVE_PATH))?.is_some() {
        // Some file systems free the space only after this sync.
        disk.sync_dir("")?;
    }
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

    fn free_bytes(&self) -> Result<u64, DiskError> {
        self.disk.free_bytes()
    }
}

#[derive(Debug)]
struct ReservedFile {
    disk: Box<dyn Disk>,
    file: Box<dyn DiskFile>,
}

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

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        retry_when_full(&*self.disk, || self.file.write_at(offset, bytes))
    }

    fn size(&self) -> Result<u64, DiskError> {
        self.file.size()
    }

    fn set_len(&self, size: u64) -> Result<(), DiskError> {
        retry_when_full(&*self.disk, || self.file.set_len(size))
    }

    fn allocate(&self, size: u64) -> Result<(), DiskError> {
        self.file.allocate(size)
    }

    fn is_severed(&self) -> bool {
        self.file.is_severed()
    }

    fn write_back(&self) -> Result<(), DiskError> {
        self.file.write_back()
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.file.sync()
    }
}

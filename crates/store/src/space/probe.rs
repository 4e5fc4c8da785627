//! Measures free space under a limit that the system does not report, such as a quota of the file
//! system.
//!
//! Such a limit is detected when an operation runs out of space although the system reports enough.
//! From then on, the free space is the size to which the file `probe` can grow, until that is
//! ample. The file stays in place, empty, so that the next start knows about the limit.
//!
//! Invariants:
//! - the file holds no data and may be removed at any time;
//! - a probe makes no other operation fail: one that runs out of space waits for the probe to end,
//!   and is retried once. A sync is never retried.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kvraft_base::{Disk, DiskError, DiskErrorKind, DiskFile};

use crate::error::found;

pub(crate) const PROBE_PATH: &str = "probe";

/// An operation may need this much space for the file system's own data.
const SLACK_BYTES: u64 = 1 << 20;

/// A probe ends when it knows the free space to within this fraction of the size that it tried.
const PRECISION_DIVISOR: u64 = 64;

/// A disk whose [`Disk::free_bytes`] also reflects limits that the system does not report.
#[derive(Clone, Debug)]
pub struct ProbedDisk(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    disk: Box<dyn Disk>,
    /// The result of the last probe, minus the bytes written since. `None` while no limit is known.
    /// Locked during a probe.
    free_bytes: Mutex<Option<u64>>,
}

impl ProbedDisk {
    /// Wraps a data directory. If an earlier process has hit a limit, no space is free until the
    /// first probe.
    #[must_use]
    pub fn new(disk: &dyn Disk) -> Self {
        let probe = disk.open(PROBE_PATH).ok();
        // A crash during a probe leaves the disk full. If this fails, the next probe frees it.
        if let Some(file) = &probe {
            drop(file.set_len(0));
        }
        let free_bytes = Mutex::new(probe.map(|_| 0));
        Self(Arc::new(Shared { disk: disk.handle(), free_bytes }))
    }

    /// Measures the free space under a known limit. The limit is forgotten if `ample_bytes` fit.
    ///
    /// # Errors
    /// Any disk error other than a lack of space.
    pub(crate) fn probe(&self, ample_bytes: u64) -> Result<(), DiskError> {
        let disk = &*self.0.disk;
        let mut free_bytes = self.0.lock();
        if free_bytes.is_none() {
            return Ok(());
        }
        let reported = disk.free_bytes()?;
        let wanted = ample_bytes.min(reported - reported / 8);
        let Some(file) = unless_full(disk.create(PROBE_PATH))? else {
            *free_bytes = Some(0);
            return Ok(());
        };
        let allocated = allocate_up_to(&*file, wanted);
        // Truncating frees the space at once, but may itself need space, unlike a removal.
        let is_empty = file.set_len(0).and_then(|()| file.sync()).is_ok();
        *free_bytes =
            allocated.as_ref().map_or(*free_bytes, |size| (*size < wanted).then_some(*size));
        if !is_empty || free_bytes.is_none() {
            found(disk.remove(PROBE_PATH))?;
        }
        allocated.map(drop)
    }

    fn file(&self, file: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        Box::new(ProbedFile { shared: Arc::clone(&self.0), file })
    }
}

fn unless_full<T>(result: Result<T, DiskError>) -> Result<Option<T>, DiskError> {
    match result {
        Err(error) if error.kind == DiskErrorKind::Full => Ok(None),
        other => other.map(Some),
    }
}

/// Bisects for the largest size up to `wanted` that the file can have.
fn allocate_up_to(file: &dyn DiskFile, wanted: u64) -> Result<u64, DiskError> {
    let mut fits = 0;
    let mut exceeds = wanted;
    let mut size = wanted;
    while exceeds - fits > wanted / PRECISION_DIVISOR + 1 {
        // Network file systems may report a quota only at the sync.
        match unless_full(file.allocate(size).and_then(|()| file.sync()))? {
            Some(()) => fits = size,
            None => exceeds = size,
        }
        size = fits.midpoint(exceeds);
    }
    Ok(fits)
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Option<u64>> {
        self.free_bytes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs an operation that takes up to `size_bytes` of space.
    fn run<T>(
        &self,
        size_bytes: u64,
        act: impl Fn() -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        let mut result = act();
        let mut free_bytes = self.lock();
        if result.as_ref().is_err_and(DiskError::is_out_of_space) {
            if free_bytes.is_some() {
                // Some file systems free the space of the last probe only after this sync.
                self.disk.sync_dir("")?;
            }
            result = act();
        }
        match &result {
            Ok(_) => *free_bytes = free_bytes.map(|free| free.saturating_sub(size_bytes)),
            Err(error) => self.on_error(error, size_bytes, &mut free_bytes),
        }
        result
    }

    fn on_sync_error(&self, error: &DiskError) {
        self.on_error(error, 0, &mut self.lock());
    }

    fn on_error(&self, error: &DiskError, size_bytes: u64, free_bytes: &mut Option<u64>) {
        let needed = size_bytes.saturating_add(SLACK_BYTES);
        if error.kind == DiskErrorKind::Full
            && (free_bytes.is_some() || self.disk.free_bytes().is_ok_and(|free| free > needed))
        {
            *free_bytes = Some(0);
            // If even this fails, the next start detects the limit with its own first write.
            drop(self.disk.create(PROBE_PATH));
        }
    }
}

impl Disk for ProbedDisk {
    fn handle(&self) -> Box<dyn Disk> {
        Box::new(self.clone())
    }

    fn open(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
        self.0.disk.open(path).map(|file| self.file(file))
    }

    fn create(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
        self.0.run(0, || self.0.disk.create(path)).map(|file| self.file(file))
    }

    fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        self.0.run(0, || self.0.disk.create_dir(path))
    }

    fn rename(&self, source: &str, target: &str) -> Result<(), DiskError> {
        self.0.run(0, || self.0.disk.rename(source, target))
    }

    fn remove(&self, path: &str) -> Result<(), DiskError> {
        self.0.run(0, || self.0.disk.remove(path))
    }

    fn list(&self, dir: &str) -> Result<Vec<String>, DiskError> {
        self.0.disk.list(dir)
    }

    fn sync_dir(&self, dir: &str) -> Result<(), DiskError> {
        self.0.disk.sync_dir(dir)
    }

    fn sync_together(&self, files: &[&dyn DiskFile], dirs: &[&str]) -> Result<(), DiskError> {
        self.0.disk.sync_together(files, dirs)
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        let probed = *self.0.lock();
        Ok(self.0.disk.free_bytes()?.min(probed.unwrap_or(u64::MAX)))
    }
}

#[derive(Debug)]
struct ProbedFile {
    shared: Arc<Shared>,
    file: Box<dyn DiskFile>,
}

impl DiskFile for ProbedFile {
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

    fn evict(&self) {
        self.file.evict();
    }

    fn prefetch(&self, offset: u64, size: usize) {
        self.file.prefetch(offset, size);
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.shared.run(bytes.len() as u64, || self.file.write_at(offset, bytes))
    }

    fn size(&self) -> Result<u64, DiskError> {
        self.file.size()
    }

    fn set_len(&self, size: u64) -> Result<(), DiskError> {
        self.shared.run(0, || self.file.set_len(size))
    }

    fn allocate(&self, size: u64) -> Result<(), DiskError> {
        self.shared.run(size, || self.file.allocate(size))
    }

    fn is_severed(&self) -> bool {
        self.file.is_severed()
    }

    fn is_detached(&self) -> bool {
        self.file.is_detached()
    }

    fn write_back(&self) -> Result<(), DiskError> {
        self.file.write_back().inspect_err(|error| self.shared.on_sync_error(error))
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.file.sync().inspect_err(|error| self.shared.on_sync_error(error))
    }
}

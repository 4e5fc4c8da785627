//! Runs a disk's syncs on another thread, so that a conversion computes while the disk writes.
//!
//! Invariant: every sync has succeeded before [`with_background_sync`] returns `Ok`. Until then,
//! nothing is durable or ordered, so this suits only files that are discarded after a crash.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
};

use kvraft_base::{Disk, DiskError, DiskFile};

/// Bounds the open files and the unwritten data. A record segment takes two jobs, so the disk can
/// still be writing a few GB while the copy is verified.
const PENDING_COUNT_MAX: usize = 256;

#[derive(Debug)]
struct SharedFile {
    file: Box<dyn DiskFile>,
    /// Whether a sync is queued and has not begun, so that it will cover every write so far.
    is_queued: AtomicBool,
}

impl SharedFile {
    fn new(file: Box<dyn DiskFile>) -> Arc<Self> {
        Arc::new(Self { file, is_queued: AtomicBool::new(false) })
    }
}

enum Job {
    File(Arc<SharedFile>),
    Directory(String),
}

/// A disk or a file whose syncs are queued.
#[derive(Debug)]
struct Queued<T> {
    inner: T,
    jobs: mpsc::SyncSender<Job>,
}

/// Runs `work`, which must close all of its files. If it succeeds, waits for its syncs.
pub(super) fn with_background_sync(
    disk: &dyn Disk,
    work: impl FnOnce(&dyn Disk) -> Result<(), DiskError>,
) -> Result<(), DiskError> {
    let (jobs, receiver) = mpsc::sync_channel(PENDING_COUNT_MAX);
    let has_failed = AtomicBool::new(false);
    let run = |job| match job {
        // The files of failed work are discarded, so they need no sync.
        _ if has_failed.load(Ordering::SeqCst) => Ok(()),
        Job::File(shared) => {
            shared.is_queued.store(false, Ordering::SeqCst);
            shared.file.sync()
        }
        Job::Directory(path) => disk.sync_dir(&path),
    };
    thread::scope(|scope| {
        let syncer = scope.spawn(move || receiver.into_iter().try_for_each(run));
        let result = work(&Queued { inner: disk.handle(), jobs });
        has_failed.store(result.is_err(), Ordering::SeqCst);
        syncer.join().expect("a sync returns an error instead of panicking")?;
        result
    })
}

impl<T> Queued<T> {
    fn wrap<U>(&self, inner: U) -> Box<Queued<U>> {
        Box::new(Queued { inner, jobs: self.jobs.clone() })
    }

    fn enqueue(&self, job: Job) {
        // The queue is closed only after a failed sync, which `with_background_sync` returns.
        drop(self.jobs.send(job));
    }
}

impl Disk for Queued<Box<dyn Disk>> {
    fn handle(&self) -> Box<dyn Disk> {
        self.wrap(self.inner.handle())
    }

    fn open(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
        Ok(self.wrap(SharedFile::new(self.inner.open(path)?)))
    }

    fn create(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
        Ok(self.wrap(SharedFile::new(self.inner.create(path)?)))
    }

    fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        self.inner.create_dir(path)
    }

    fn rename(&self, source: &str, target: &str) -> Result<(), DiskError> {
        self.inner.rename(source, target)
    }

    fn remove(&self, path: &str) -> Result<(), DiskError> {
        self.inner.remove(path)
    }

    fn list(&self, dir: &str) -> Result<Vec<String>, DiskError> {
        self.inner.list(dir)
    }

    fn sync_dir(&self, dir: &str) -> Result<(), DiskError> {
        self.enqueue(Job::Directory(dir.to_owned()));
        Ok(())
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        self.inner.free_bytes()
    }
}

/// `evict` is not forwarded, because the verification is about to read the pages.
impl DiskFile for Queued<Arc<SharedFile>> {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.inner.file.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.inner.file.write_at(offset, bytes)
    }

    fn size(&self) -> Result<u64, DiskError> {
        self.inner.file.size()
    }

    fn set_len(&self, size: u64) -> Result<(), DiskError> {
        self.inner.file.set_len(size)
    }

    fn allocate(&self, size: u64) -> Result<(), DiskError> {
        self.inner.file.allocate(size)
    }

    /// Does nothing: write-backs serve only to keep the syncs of a running server's journal short.
    fn write_back(&self) -> Result<(), DiskError> {
        Ok(())
    }

    fn sync(&self) -> Result<(), DiskError> {
        if !self.inner.is_queued.swap(true, Ordering::SeqCst) {
            self.enqueue(Job::File(Arc::clone(&self.inner)));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::Prng;
    use kvraft_simdisk::{CrashPolicy, SimDisk};

    use super::*;

    #[test]
    fn synced_files_survive_a_power_loss_after_the_return() {
        let names = || (0..PENDING_COUNT_MAX * 2).map(|number| format!("{number:03}"));
        for seed in 0..20 {
            let disk = SimDisk::default();
            let mut prng = Prng::new(seed);
            let write = |disk: &dyn Disk| {
                let files: Vec<_> = names().map(|name| disk.create(&name).unwrap()).collect();
                // There are more files than the queue holds, so each file's sync has begun before
                // the next round writes to it.
                for size in 1..=3 {
                    for (file, name) in files.iter().zip(names()) {
                        file.sync()?;
                        file.write_at(0, &name.as_bytes()[..size])?;
                        file.sync()?;
                    }
                }
                disk.sync_dir("")
            };
            with_background_sync(&disk, write).unwrap();
            let policy = CrashPolicy::draw(&mut prng);
            disk.crash(&mut prng, policy);
            let disk = disk.reboot();
            for name in names() {
                assert_eq!(disk.open(&name).unwrap().read_vec(0, 3).unwrap(), name.as_bytes());
            }
        }
    }

    #[test]
    fn failed_sync_is_returned() {
        let folder = tempfile::TempDir::new().unwrap();
        let disk = crate::disk::RealDisk::open(folder.path()).unwrap();
        with_background_sync(&disk, |disk| disk.sync_dir("missing")).unwrap_err();
    }

    #[test]
    fn space_is_measured_and_allocated_without_a_sync() {
        let folder = tempfile::TempDir::new().unwrap();
        let inner = crate::disk::RealDisk::open(folder.path()).unwrap().handle();
        let (jobs, queue) = mpsc::sync_channel(PENDING_COUNT_MAX);
        let disk = Queued { inner, jobs };
        assert_ne!(disk.free_bytes().unwrap(), u64::MAX);
        let file = disk.create("file").unwrap();
        file.allocate(4096).unwrap();
        file.write_back().unwrap();
        assert_eq!(file.size().unwrap(), 4096);
        assert_eq!(queue.try_iter().count(), 0);
    }
}

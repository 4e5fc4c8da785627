//! The temporary files from which `Maintenance.Snapshot` is served.
//!
//! Each is as large as the table. Clients share a file if it is recent enough for all of them.
//!
//! Invariants:
//! - at most [`FILE_COUNT_MAX`] files exist, however many clients there are;
//! - a client is cut off only if it is slow and another client needs the disk space.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use kvraft_base::{DiskFile, Index};
use parking_lot::Mutex;
use tokio::{runtime::Handle, time::sleep};
use tonic::Status;

use super::errors;

/// Two files ensure that a single slow client neither delays other backups nor is cut off by them.
const FILE_COUNT_MAX: usize = 2;

/// A file is slow if its clients together read less than 1 MiB/s during 50 polls, which is 5 s.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_COUNT: usize = 50;
const PROGRESS_BYTES_MIN: u64 = 5 << 20;

/// A complete snapshot. Its disk space is freed when its last client drops it.
pub(super) struct SnapshotFile {
    /// `None` after eviction.
    file: Mutex<Option<Arc<dyn DiskFile>>>,
    pub(super) size_bytes: u64,
    /// The snapshot covers the log at least up to this index.
    applied: Index,
    /// Bytes that clients have read since the last measurement.
    progress_bytes: AtomicU64,
}

impl SnapshotFile {
    /// Reads from the disk, and blocks.
    pub(super) fn read(&self, offset: u64, size: usize) -> Result<Vec<u8>, Status> {
        let file = self.file.lock().clone();
        let file = file.ok_or_else(|| {
            Status::unavailable(
                "kvraft: the snapshot was aborted because it was read at less than 1 MiB/s while \
                 another client waited for one; try again",
            )
        })?;
        self.progress_bytes.fetch_add(size as u64, Ordering::Relaxed);
        file.read_vec(offset, size).map_err(|error| errors::backup_failed(&error.into()))
    }

    fn take_file(&self) -> Option<Arc<dyn DiskFile>> {
        self.file.lock().take()
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        // Freeing the blocks of a large file can take long.
        if let (Some(file), Ok(runtime)) = (self.take_file(), Handle::try_current()) {
            runtime.spawn_blocking(move || drop(file));
        }
    }
}

/// The files that clients are reading, oldest first.
#[derive(Default)]
pub(crate) struct SnapshotFiles(Vec<Weak<SnapshotFile>>);

impl SnapshotFiles {
    /// Returns an existing snapshot file that covers the log at least up to `applied`.
    pub(super) fn find(&self, applied: Index) -> Option<Arc<SnapshotFile>> {
        self.in_use().find(|file| file.applied >= applied)
    }

    pub(super) fn has_room(&self) -> bool {
        self.in_use().count() < FILE_COUNT_MAX
    }

    /// Waits until another file may be written. Evicts the slowest file if it is too slow.
    pub(super) async fn make_room(&mut self) {
        loop {
            self.in_use().for_each(|file| file.progress_bytes.store(0, Ordering::Relaxed));
            for _ in 0..POLL_COUNT {
                if self.has_room() {
                    return;
                }
                sleep(POLL_INTERVAL).await;
            }
            let progress = |file: &Arc<SnapshotFile>| file.progress_bytes.load(Ordering::Relaxed);
            let slowest = self.in_use().min_by_key(progress).filter(|_| !self.has_room());
            if let Some(slowest) = slowest.filter(|file| progress(file) < PROGRESS_BYTES_MIN) {
                tracing::warn!(
                    size_bytes = slowest.size_bytes,
                    "aborted a snapshot download: it is slower than 1 MiB/s, and another client \
                     needs its disk space"
                );
                self.0.retain(|file| file.as_ptr() != Arc::as_ptr(&slowest));
                let file = slowest.take_file();
                drop(tokio::task::spawn_blocking(move || drop(file)).await);
            }
        }
    }

    pub(super) fn add(
        &mut self,
        file: Box<dyn DiskFile>,
        size_bytes: u64,
        applied: Index,
    ) -> Arc<SnapshotFile> {
        let (file, progress_bytes) = (Mutex::new(Some(file.into())), AtomicU64::new(0));
        let file = Arc::new(SnapshotFile { file, size_bytes, applied, progress_bytes });
        self.0.retain(|file| file.strong_count() > 0);
        self.0.push(Arc::downgrade(&file));
        file
    }

    fn in_use(&self) -> impl Iterator<Item = Arc<SnapshotFile>> {
        self.0.iter().filter_map(Weak::upgrade)
    }
}

//! The one process that writes a continuous backup in a bucket.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvraft_backup::archive::ArchiveError;
use kvraft_base::{Disk as _, DiskFile};
use object_store::PutMode;
use parking_lot::Mutex;

use super::{
    BucketDisk, Store,
    audit::Scope,
    block_on,
    commits::{Committer, Newest, Pruner, create_marker, manifest_name},
    disk::{BASES, CHANGES, SharedEntry},
    manifest::{FileEntry, MANIFEST, Manifest, Run, Status},
    pieces::{PIECE_SIZE_BYTES_MAX, PIECES_IN_FLIGHT},
    receipts,
};
use crate::{Reporter, wall_ms};

/// Deferred writes are committed at this interval.
pub(super) const IDLE_COMMIT_INTERVAL: Duration = Duration::from_secs(300);
/// The minimum time between two receipts of a running writer.
pub(super) const RECEIPT_INTERVAL: Duration = Duration::from_secs(60);
/// Changes stay in the manifest up to this size, so that a quiet cluster creates few objects.
const TAIL_SIZE_BYTES_MAX: usize = 32 << 10;

pub(crate) struct BucketWriter {
    pub(super) disk: BucketDisk,
    /// The manifest with which this writer took over.
    pub(super) first: Manifest,
    /// The cluster that the next commit names.
    cluster: AtomicU64,
    next_number: AtomicU64,
    /// The last commit, or the reason why this writer has ended. Held for a whole update.
    committed: Mutex<Result<Committed, String>>,
    /// Files whose removal is committed, and whose objects are not deleted yet.
    retired: Mutex<Vec<(String, FileEntry)>>,
    pruner: Mutex<Pruner>,
    has_lost_token: AtomicBool,
}

struct Committed {
    committer: Committer,
    at: Instant,
    /// Whether an update was committed since the last receipt.
    needs_receipt: bool,
    next_receipt_at: Instant,
}

impl BucketWriter {
    /// Commits a manifest with the next epoch. Calls `wait` first if a writer may be running.
    /// `cluster` is the saved one. Only its successor may continue a closed backup.
    pub(super) fn take_over(
        store: &Store,
        cluster: u64,
        has_successor: bool,
        wait: impl FnOnce(&Newest) -> Result<()>,
    ) -> Result<Self> {
        let url = store.url("");
        let newest = match block_on(Newest::read(store))? {
            Some(newest) => {
                let manifest = &newest.manifest;
                ensure!(manifest.cluster == cluster, "{url}: {}", ArchiveError::OtherCluster);
                ensure!(has_successor || manifest.status != Status::Closed, closed(store));
                reject_lost_manifest(store, manifest)?;
                if manifest.status == Status::Running {
                    wait(&newest)?;
                }
                newest
            }
            None => {
                let is_unused = !block_on(store.is_object())
                    && BucketDisk::inspect_copy(store)?.list("")?.is_empty();
                ensure!(
                    is_unused,
                    "{url} has a backup that cannot be continued: use another prefix"
                );
                Newest::unused(cluster)
            }
        };
        let (committer, first) = block_on(Committer::take_over(store, newest))?;
        let disk = BucketDisk::new(store.clone(), first.files.clone());
        let at = Instant::now();
        let committed = Committed { committer, at, needs_receipt: false, next_receipt_at: at };
        Ok(Self {
            disk,
            cluster: AtomicU64::new(cluster),
            next_number: AtomicU64::new(0),
            committed: Mutex::new(Ok(committed)),
            retired: Mutex::new(first.retired.clone()),
            pruner: Mutex::new(Pruner::new(&first)),
            has_lost_token: AtomicBool::new(false),
            first,
        })
    }

    /// The files. Write to them only within [`Self::update`]. A removal may happen at any time, and
    /// is part of the next commit.
    pub(crate) fn disk(&self) -> &BucketDisk {
        &self.disk
    }

    pub(crate) fn url(&self) -> String {
        self.disk.store.url("")
    }

    /// Names another cluster in the manifest. Call this within the [`Self::update`] that starts its
    /// changes, so that both are committed together.
    pub(crate) fn set_cluster(&self, cluster: u64) {
        self.cluster.store(cluster, Ordering::Relaxed);
    }

    /// Runs `change`, and makes its writes durable atomically. After a failure, all updates fail.
    pub(crate) fn update<T>(&self, change: impl FnOnce() -> Result<T>) -> Result<T> {
        self.update_or_defer(change, |_| false)
    }

    /// As [`Self::update`], but leaves the writes to a later commit if `can_wait` holds.
    pub(crate) fn update_or_defer<T>(
        &self,
        change: impl FnOnce() -> Result<T>,
        can_wait: impl FnOnce(&T) -> bool,
    ) -> Result<T> {
        self.exclusively(|committed| {
            let value = change()?;
            let has_removals = !self.disk.directory.lock().removed.is_empty();
            if has_removals || !can_wait(&value) {
                self.commit(committed, Status::Running)?;
                committed.needs_receipt = true;
            }
            Ok(value)
        })
    }

    /// Commits if deferred writes are due, or if a second process has deleted the token. Creates a
    /// receipt if one is due.
    pub(super) fn heartbeat(&self, now: Instant) -> Result<()> {
        self.exclusively(|committed| {
            let is_due = now >= committed.at + IDLE_COMMIT_INTERVAL
                || !block_on(committed.committer.has_token(&self.disk.store))?;
            if is_due {
                self.commit(committed, Status::Running)?;
            }
            if committed.needs_receipt && now >= committed.next_receipt_at {
                self.create_receipt(committed)?;
                committed.next_receipt_at = now + RECEIPT_INTERVAL;
            }
            Ok(())
        })
    }

    /// Makes this writer's last commit. The next writer takes over without waiting.
    pub(crate) fn stop(&self) -> Result<()> {
        self.finish(Status::Stopped, format!("{}: the backup has stopped", self.url()))
    }

    /// Makes the last commit: only the cluster's successor can continue the backup afterwards.
    pub(crate) fn close(&self) -> Result<()> {
        self.finish(Status::Closed, closed(&self.disk.store))
    }

    /// Uploads and commits a base, and returns the URL of its object. Updates continue meanwhile.
    pub(crate) fn add_base(
        &self,
        name: &str,
        file: &dyn DiskFile,
        reporter: &dyn Reporter,
    ) -> Result<String> {
        let run = self.allocate(1);
        let object = run.object(name, run.first);
        block_on(self.disk.store.upload(&object, file, true, reporter))?;
        let mut entry = FileEntry { saved_ms: wall_ms(), ..FileEntry::default() };
        entry.extend(run, file.size()?);
        self.update(|| {
            self.disk.directory.lock().insert(name, Arc::new(entry.into()));
            Ok(self.disk.store.url(&object))
        })
    }

    /// Runs `action` unless this writer has ended, and ends it after a failure.
    fn exclusively<T>(&self, action: impl FnOnce(&mut Committed) -> Result<T>) -> Result<T> {
        let mut state = self.committed.lock();
        let committed = state.as_mut().map_err(|reason| anyhow!("{reason}"))?;
        action(committed).inspect_err(|error| *state = Err(format!("{error:#}")))
    }

    fn finish(&self, status: Status, reason: String) -> Result<()> {
        let mut state = self.committed.lock();
        let mut committed = mem::replace(&mut *state, Err(reason)).map_err(anyhow::Error::msg)?;
        self.commit(&mut committed, status)?;
        self.create_receipt(&mut committed)
    }

    fn create_receipt(&self, committed: &mut Committed) -> Result<()> {
        block_on(receipts::create(&self.disk.store, committed.committer.number))?;
        committed.needs_receipt = false;
        Ok(())
    }

    fn allocate(&self, count: u64) -> Run {
        let first = self.next_number.fetch_add(count, Ordering::Relaxed);
        Run { epoch: self.first.epoch, first, count }
    }

    fn commit(&self, committed: &mut Committed, status: Status) -> Result<()> {
        let (entries, removed) = {
            let mut directory = self.disk.directory.lock();
            let mut entries = directory.files.clone();
            entries.extend(directory.lost_bases.clone());
            (entries, mem::take(&mut directory.removed))
        };
        let cluster = self.cluster.load(Ordering::Relaxed);
        let mut manifest = Manifest { cluster, status, ..Manifest::default() };
        for (index, (name, entry)) in entries.iter().rev().enumerate() {
            // Only the last file still grows. A file's first frame gets its own object, because a
            // search by time reads only that.
            let needs_object = {
                let file = entry.lock();
                index > 0 || file.runs.is_empty() || file.tail.len() > TAIL_SIZE_BYTES_MAX
            };
            if needs_object {
                block_on(self.upload_tail(name, entry))?;
            }
            manifest.files.insert(name.clone(), entry.lock().clone());
        }
        let retire = |entry: &SharedEntry| FileEntry { saved_ms: wall_ms(), ..entry.lock().body() };
        let removed: Vec<_> = removed.into_iter().map(|(name, it)| (name, retire(&it))).collect();
        manifest.retired = self.retired.lock().iter().chain(&removed).cloned().collect();
        let token = committed.committer.token.clone();
        block_on(committed.committer.commit(&self.disk.store, &mut manifest))?;
        committed.at = Instant::now();
        self.has_lost_token.fetch_or(committed.committer.token != token, Ordering::Relaxed);
        self.retired.lock().extend(removed);
        Ok(())
    }

    /// Moves a file's tail into objects. The file stays readable meanwhile.
    async fn upload_tail(&self, name: &str, entry: &SharedEntry) -> Result<()> {
        let size = entry.lock().tail.len();
        if size == 0 {
            return Ok(());
        }
        let starts = (0..size).step_by(PIECE_SIZE_BYTES_MAX);
        let run = self.allocate(starts.len() as u64);
        let upload = |(object, start): (String, usize)| async move {
            let end = size.min(start + PIECE_SIZE_BYTES_MAX);
            let piece = Bytes::copy_from_slice(&entry.lock().tail[start..end]);
            self.disk.store.put(&object, piece, PutMode::Overwrite).await.map(drop)
        };
        let uploads = stream::iter(run.objects(name).zip(starts)).map(upload);
        uploads.buffer_unordered(PIECES_IN_FLIGHT).try_collect::<()>().await?;
        let mut file = entry.lock();
        file.tail = Vec::new();
        file.extend(run, size as u64);
        Ok(())
    }

    /// Whether the token was replaced since the last call.
    pub(super) fn take_token_loss(&self) -> bool {
        self.has_lost_token.swap(false, Ordering::Relaxed)
    }

    /// Records lost files in the disk, and replaces a lost marker.
    pub(super) fn audit(&self, store: &Store, scope: Scope) -> Result<()> {
        if block_on(store.size(MANIFEST))?.is_none() {
            block_on(create_marker(store))?;
        }
        Ok(block_on(self.disk.audit(store, scope))?)
    }

    pub(super) fn prune_manifests(&self, store: &Store) -> Result<()> {
        let confirmed = self.committed.lock().as_ref().ok().map(|it| it.committer.number);
        let Some(confirmed) = confirmed else { return Ok(()) };
        block_on(self.pruner.lock().prune(store, confirmed))
    }

    /// Deletes the objects that earlier writers did not commit, or did not finish deleting.
    pub(super) fn delete_orphans(&self, store: &Store) -> Result<()> {
        for kind in [BASES, CHANGES] {
            block_on(store.delete_if(kind, |name| self.first.is_orphan(name)))?;
        }
        Ok(())
    }

    /// Deletes the objects of the files that were removed before a time.
    pub(super) fn delete_retired(&self, store: &Store, before_ms: u64) -> Result<()> {
        let mut due = self.retired.lock().clone();
        due.retain(|(_, file)| file.saved_ms < before_ms);
        block_on(store.delete(due.iter().flat_map(|(name, file)| file.objects(name))))?;
        self.retired.lock().retain(|retired| !due.contains(retired));
        Ok(())
    }
}

/// Continuing would reuse the lost numbers, and delete their objects as orphans.
fn reject_lost_manifest(store: &Store, newest: &Manifest) -> Result<()> {
    if !newest.is_legacy()
        && let Some(lost) = block_on(receipts::find_lost_manifest(store, newest.number))?
    {
        let lost = store.url(&manifest_name(lost));
        bail!("{lost} is missing: put that object back, or back up to a new prefix");
    }
    Ok(())
}

fn closed(store: &Store) -> String {
    format!(
        "{}: this backup is closed, because another cluster with the same id did not continue its \
         history. It can still be restored, and then continues. To back up this cluster instead, \
         use a new prefix",
        store.url("")
    )
}

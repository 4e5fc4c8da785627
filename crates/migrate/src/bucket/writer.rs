//! The one process that writes a continuous backup in a bucket.
//!
//! A writer commits every few seconds, so a second one takes over only if the manifest stays
//! unchanged. Safety does not depend on that wait or on clocks: after a takeover, every commit of
//! the old writer fails.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvraft_backup::archive::ArchiveError;
use kvraft_base::{Disk as _, DiskErrorKind, DiskFile};
use object_store::{PutMode, UpdateVersion};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{
    BucketDisk, Store, block_on,
    disk::{PIECE_SIZE_BYTES_MAX, PIECES_IN_FLIGHT, SharedEntry},
    manifest::{FileEntry, MANIFEST, MANIFEST_SIZE_BYTES_MAX, Manifest, Run},
    store::PAGE_COUNT_MAX,
};
use crate::{Reporter, wall_ms};

/// A writer without changes still commits at this interval.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
const TICK: Duration = Duration::from_secs(1);
/// The ticks for which the manifest must stay unchanged before a takeover.
const TAKEOVER_TICKS: u32 = 10;
/// Changes stay in the manifest up to this size, so that a quiet cluster creates few objects.
const TAIL_SIZE_BYTES_MAX: usize = 32 << 10;

pub(crate) struct BucketWriter {
    disk: BucketDisk,
    /// The manifest with which this writer took over.
    first: Manifest,
    next_number: AtomicU64,
    /// The version and time of the last commit, or the failure that ended this writer. Held for a
    /// whole update.
    committed: Mutex<Result<(UpdateVersion, Instant), String>>,
    /// Files whose removal is committed, and whose objects are not deleted yet.
    garbage: Mutex<Vec<(String, SharedEntry)>>,
}

impl BucketWriter {
    /// Becomes the only writer of the prefix. Sends heartbeats and deletes unused objects until
    /// `stop` is cancelled.
    pub(crate) fn start(
        store: Store,
        cluster: u64,
        reporter: Arc<dyn Reporter>,
        stop: CancellationToken,
    ) -> Result<Arc<Self>> {
        let wait = |version: &UpdateVersion| {
            let url = store.url("");
            reporter.info(&format!("{url}: checking for another writer for {TAKEOVER_TICKS} s"))?;
            (0..TAKEOVER_TICKS).try_for_each(|_| {
                ensure!(tick(&stop), "the backup was cancelled");
                let found = block_on(Manifest::read(&store))?;
                ensure!(found.is_some_and(|(_, now)| now == *version), other_writer(&store));
                Ok(())
            })
        };
        let mut writer = Self::take_over(&store, cluster, wait)?;
        writer.disk.store = store.clone().retry_until(stop.clone(), Arc::clone(&reporter));
        let writer = Arc::new(writer);
        let (shared, stopped) = (Arc::clone(&writer), stop.clone());
        // The next update reports a failed heartbeat.
        thread::Builder::new()
            .spawn(move || while tick(&stopped) && shared.heartbeat().is_ok() {})?;
        let shared = Arc::clone(&writer);
        thread::Builder::new().spawn(move || {
            let warn = |error| {
                reporter.warn(&format!("unused objects remain until the next start: {error:#}"));
            };
            shared.delete_orphans(&store).unwrap_or_else(warn);
            while tick(&stop) {
                shared.delete_garbage(&store).unwrap_or_else(warn);
            }
        })?;
        Ok(writer)
    }

    /// Commits a manifest with the next epoch. If there is a manifest, calls `wait` first.
    pub(super) fn take_over(
        store: &Store,
        cluster: u64,
        wait: impl FnOnce(&UpdateVersion) -> Result<()>,
    ) -> Result<Self> {
        let url = store.url("");
        let (previous, mode) = match block_on(Manifest::read(store))? {
            Some((manifest, version)) => {
                ensure!(manifest.cluster == cluster, "{url}: {}", ArchiveError::OtherCluster);
                ensure!(!manifest.is_closed, closed(store));
                wait(&version)?;
                (manifest, PutMode::Update(version))
            }
            None => {
                // A policy for the prefix may deny reading the object with the prefix's own name.
                let is_unused = !matches!(block_on(store.size("")), Ok(Some(_)))
                    && BucketDisk::inspect_copy(store)?.list("")?.is_empty();
                ensure!(
                    is_unused,
                    "{url} has a backup that cannot be continued: use another prefix"
                );
                (Manifest { cluster, ..Manifest::default() }, PutMode::Create)
            }
        };
        let (epoch, nonce) = (previous.epoch + 1, kvraft_server::random_u64());
        let first = Manifest { epoch, nonce, ..previous };
        let version = block_on(replace(store, &first, mode))?;
        block_on(check_conditions(store, &first))?;
        Ok(Self {
            disk: BucketDisk::new(store.clone(), first.files.clone()),
            first,
            next_number: AtomicU64::new(0),
            committed: Mutex::new(Ok((version, Instant::now()))),
            garbage: Mutex::default(),
        })
    }

    /// The files. Write to them only within [`Self::update`]. A removal may happen at any time, and
    /// is part of the next commit.
    pub(crate) fn disk(&self) -> &BucketDisk {
        &self.disk
    }

    /// Runs `change`, and makes its writes durable atomically. After a failure, all updates fail.
    pub(crate) fn update<T>(&self, change: impl FnOnce() -> Result<T>) -> Result<T> {
        let mut committed = self.committed.lock();
        let (version, _) = committed.clone().map_err(anyhow::Error::msg)?;
        let outcome = change().and_then(|value| Ok((value, self.commit(version, false)?)));
        let (value, version) = outcome.inspect_err(|it| *committed = Err(format!("{it:#}")))?;
        *committed = Ok((version, Instant::now()));
        Ok(value)
    }

    /// Makes the last commit: no writer can change the backup afterwards.
    pub(crate) fn close(&self) -> Result<()> {
        let mut committed = self.committed.lock();
        let last = mem::replace(&mut *committed, Err(closed(&self.disk.store)));
        let (version, _) = last.map_err(anyhow::Error::msg)?;
        self.commit(version, true).map(drop)
    }

    /// Uploads and commits a base, and returns the URL of its object. Updates continue meanwhile.
    pub(crate) fn add_base(
        &self,
        name: &str,
        file: &dyn DiskFile,
        reporter: &dyn Reporter,
    ) -> Result<String> {
        let run = self.allocate(1);
        let object = run.objects(name).next().expect("the run has one object");
        block_on(self.disk.store.upload(&object, file, true, reporter))?;
        let mut entry = FileEntry { saved_ms: wall_ms(), ..FileEntry::default() };
        entry.extend(run, file.size()?);
        self.update(|| {
            self.disk.directory.lock().insert(name, Arc::new(entry.into()));
            Ok(self.disk.store.url(&object))
        })
    }

    fn heartbeat(&self) -> Result<()> {
        let age = self.committed.lock().as_ref().map_or(Duration::MAX, |(_, at)| at.elapsed());
        if age >= HEARTBEAT_INTERVAL { self.update(|| Ok(())) } else { Ok(()) }
    }

    fn allocate(&self, count: u64) -> Run {
        let first = self.next_number.fetch_add(count, Ordering::Relaxed);
        Run { epoch: self.first.epoch, first, count }
    }

    fn commit(&self, version: UpdateVersion, is_closed: bool) -> Result<UpdateVersion> {
        let (entries, removed) = {
            let mut directory = self.disk.directory.lock();
            (directory.files.clone(), mem::take(&mut directory.removed))
        };
        let Manifest { cluster, epoch, .. } = self.first;
        let nonce = kvraft_server::random_u64();
        let mut manifest = Manifest { cluster, epoch, nonce, is_closed, ..Manifest::default() };
        for (index, (name, entry)) in entries.iter().rev().enumerate() {
            let mut file = entry.lock().clone();
            // Only the last file still grows. A file's first frame gets its own object, because a
            // search by time reads only that.
            if index > 0 || file.runs.is_empty() || file.tail.len() > TAIL_SIZE_BYTES_MAX {
                block_on(self.upload_tail(name, &mut file))?;
                *entry.lock() = file.clone();
            }
            manifest.files.insert(name.clone(), file);
        }
        let version = block_on(replace(&self.disk.store, &manifest, PutMode::Update(version)))?;
        self.garbage.lock().extend(removed);
        Ok(version)
    }

    async fn upload_tail(&self, name: &str, file: &mut FileEntry) -> Result<()> {
        let tail = Bytes::from(mem::take(&mut file.tail));
        if tail.is_empty() {
            return Ok(());
        }
        let pieces = tail.chunks(PIECE_SIZE_BYTES_MAX).map(|piece| tail.slice_ref(piece));
        let run = self.allocate(pieces.len() as u64);
        let uploads =
            stream::iter(run.objects(name).zip(pieces)).map(|(object, piece)| async move {
                self.disk.store.put(&object, piece, PutMode::Overwrite).await.map(drop)
            });
        uploads.buffer_unordered(PIECES_IN_FLIGHT).try_collect::<()>().await?;
        file.extend(run, tail.len() as u64);
        Ok(())
    }

    /// Deletes the objects that earlier writers did not commit, or did not finish deleting.
    pub(super) fn delete_orphans(&self, store: &Store) -> Result<()> {
        Ok(block_on(store.list(async |page| {
            let names = page.into_iter().map(|(name, _)| name);
            store.delete(&names.filter(|name| self.first.is_orphan(name)).collect::<Vec<_>>()).await
        }))?)
    }

    /// Deletes the objects of removed files.
    pub(super) fn delete_garbage(&self, store: &Store) -> Result<()> {
        let garbage = mem::take(&mut *self.garbage.lock());
        for (name, entry) in garbage {
            let objects: Vec<_> = entry.lock().objects(&name).collect();
            objects.chunks(PAGE_COUNT_MAX).try_for_each(|page| block_on(store.delete(page)))?;
        }
        Ok(())
    }
}

/// Sleeps for a tick. Returns false if the writer must stop.
fn tick(stop: &CancellationToken) -> bool {
    thread::sleep(TICK);
    !stop.is_cancelled()
}

fn closed(store: &Store) -> String {
    format!(
        "{}: this backup is closed, because another cluster with the same id did not continue its \
         history. It can still be restored. To back up this cluster, use a new prefix",
        store.url("")
    )
}

fn other_writer(store: &Store) -> String {
    format!(
        "{}: another process is writing this backup: stop it, or use another prefix",
        store.url("")
    )
}

/// Writes the manifest if the condition of `mode` holds.
async fn replace(store: &Store, manifest: &Manifest, mode: PutMode) -> Result<UpdateVersion> {
    let bytes = manifest.encode();
    ensure!(bytes.len() <= MANIFEST_SIZE_BYTES_MAX, "the backup has too many files: lower --keep");
    match store.put(MANIFEST, bytes, mode).await {
        // After a lost response, the retry conflicts with the first attempt.
        Err(error) if error.kind == DiskErrorKind::Locked => match Manifest::read(store).await? {
            Some((found, version)) if found == *manifest => Ok(version),
            Some(_) => bail!(other_writer(store)),
            None => bail!("{} was deleted: use another prefix", store.url(MANIFEST)),
        },
        outcome => Ok(outcome?),
    }
}

/// Checks that the store rejects writes with false conditions. Some stores ignore conditions.
async fn check_conditions(store: &Store, current: &Manifest) -> Result<()> {
    let wrong = UpdateVersion { e_tag: Some(format!("\"{:032}\"", 0)), version: None };
    for mode in [PutMode::Create, PutMode::Update(wrong)] {
        match store.put(MANIFEST, current.encode(), mode).await {
            Err(error) if error.kind == DiskErrorKind::Locked => {}
            Err(error) => return Err(error.into()),
            Ok(_) => bail!(
                "{}: the store ignores conditional writes, so a second writer could damage the \
                 backup. Upgrade the store, or take backups without --continuous",
                store.url("")
            ),
        }
    }
    Ok(())
}

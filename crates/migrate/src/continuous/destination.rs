//! The folder or bucket of a continuous backup. All differences between the two are in this file.

use std::{
    env, fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, bail};
use kvraft_backup::archive::{ArchiveWriter, Batch, Broken};
use kvraft_base::{Disk, DiskErrorKind, DiskFile, Revision};
use kvraft_client::Client;
use kvraft_server::RealDisk;
use tokio_util::sync::CancellationToken;

use super::{
    folder::{self, MOVE_DAMAGED_FILE},
    source::Source,
};
use crate::{
    Reporter,
    bucket::{BucketWriter, Store},
    file,
};

#[derive(Clone)]
pub(super) enum Destination {
    Folder(RealDisk),
    Bucket(Arc<BucketWriter>),
}

impl Destination {
    /// Becomes the only writer of `path`. `stop` ends the background work for a bucket.
    pub(super) async fn open(
        path: &Path,
        source: &Source,
        client: &Client,
        reporter: Arc<dyn Reporter>,
        stop: CancellationToken,
    ) -> Result<Self> {
        let Some(store) = Store::open(path)? else {
            // The checks of a successor have already read the folder.
            if source.predecessor.is_none() {
                folder::check(path, client).await?;
            }
            return Ok(Self::Folder(RealDisk::open(path)?));
        };
        let saved = source.predecessor.unwrap_or(source.cluster);
        let has_successor = source.predecessor.is_some();
        let start = move || BucketWriter::start(store, saved, has_successor, reporter, stop);
        Ok(Self::Bucket(tokio::task::spawn_blocking(start).await??))
    }

    /// The archive's files. Write to them only within [`Self::update`].
    pub(super) fn disk(&self) -> &dyn Disk {
        match self {
            Self::Folder(disk) => disk,
            Self::Bucket(writer) => writer.disk(),
        }
    }

    /// Runs `change` on a blocking thread. Everything that it syncs is durable afterwards.
    pub(super) async fn update<T: Send + 'static>(
        self,
        change: impl FnOnce(&dyn Disk) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let update = move || match &self {
            Self::Folder(disk) => change(disk),
            Self::Bucket(writer) => writer.update(|| change(writer.disk())),
        };
        tokio::task::spawn_blocking(update).await?
    }

    /// Appends a batch on a blocking thread, and returns its size. The cluster's state in it is
    /// durable afterwards. A bucket defers a batch that only records the passing of time.
    pub(super) async fn append(
        self,
        mut archive: ArchiveWriter,
        batch: Batch,
    ) -> Result<(ArchiveWriter, u64)> {
        let state = |it: &ArchiveWriter| {
            (it.place().revision, it.mark().revision, it.mark().metadata_version)
        };
        let before = state(&archive);
        let append = move || {
            let size_bytes = archive.append(batch)?;
            anyhow::Ok((archive, size_bytes))
        };
        let update = move || match &self {
            Self::Folder(_) => append(),
            Self::Bucket(writer) => writer.update_or_defer(append, |(it, _)| state(it) == before),
        };
        tokio::task::spawn_blocking(update).await?
    }

    /// Makes all writes durable, and lets the next process start at once.
    pub(super) async fn stop(self) -> Result<()> {
        match self {
            Self::Folder(_) => Ok(()),
            Self::Bucket(writer) => tokio::task::spawn_blocking(move || writer.stop()).await?,
        }
    }

    /// Closes a backup in a bucket to its cluster. A folder has no such mark.
    pub(super) async fn close(self) -> Result<()> {
        match self {
            Self::Folder(_) => Ok(()),
            Self::Bucket(writer) => tokio::task::spawn_blocking(move || writer.close()).await?,
        }
    }

    /// The location, for messages.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Folder(disk) => disk.path().display().to_string(),
            Self::Bucket(writer) => writer.url(),
        }
    }

    /// Records damage in the newest changes file. Fails if the operator must repair it.
    pub(super) fn mark_damaged(&self, broken: &Broken) -> Result<()> {
        match self {
            Self::Folder(_) => bail!("{broken}. {MOVE_DAMAGED_FILE}"),
            Self::Bucket(writer) => Ok(writer.disk().mark_damaged(&broken.file)?),
        }
    }

    /// Whether [`Self::take_losses`] would return a file.
    pub(super) fn has_losses(&self) -> bool {
        matches!(self, Self::Bucket(writer) if writer.disk().has_losses())
    }

    /// Returns the files of a bucket that were found lost or damaged since the last call.
    pub(super) fn take_losses(&self) -> Vec<String> {
        match self {
            Self::Folder(_) => Vec::new(),
            Self::Bucket(writer) => writer.disk().take_losses(),
        }
    }

    /// The lowest revision of a base that follows all known damage, or `None` if the newest changes
    /// file is damaged.
    pub(super) fn intact_after(&self) -> Option<Revision> {
        match self {
            Self::Folder(_) => Some(Revision(0)),
            Self::Bucket(writer) => writer.disk().intact_after(),
        }
    }

    /// Expires the lost bases that a bucket still lists.
    pub(super) fn remove_lost_bases_before(&self, revision: Revision) {
        if let Self::Bucket(writer) = self {
            writer.disk().remove_lost_bases_before(revision);
        }
    }

    /// Whether a file of the archive is gone.
    pub(super) fn lacks(&self, name: &str) -> bool {
        self.disk().open(name).is_err_and(|error| error.kind == DiskErrorKind::NotFound)
    }

    /// Prepares a new changes file of `cluster` that starts after `revision`: frees its name if a
    /// damaged file has it. Call this within [`Self::update`].
    pub(super) fn prepare_start(&self, cluster: u64, revision: Revision) {
        if let Self::Bucket(writer) = self {
            writer.set_cluster(cluster);
            writer.disk().remove_damaged(revision);
        }
    }

    /// The minimum time between two writes of changes. Requests to a bucket cost money.
    pub(super) fn write_interval(&self) -> Duration {
        Duration::from_secs(if matches!(self, Self::Bucket(_)) { 2 } else { 0 })
    }

    /// The lag above which the backup warns.
    pub(super) fn lag_max(&self) -> Duration {
        Duration::from_secs(if matches!(self, Self::Bucket(_)) { 10 } else { 2 })
    }

    /// The local directory that receives snapshots, and its free bytes if they are known.
    pub(super) fn staging_space(&self) -> (PathBuf, Option<u64>) {
        let (path, disk) = match self {
            Self::Folder(disk) => (disk.path().to_owned(), Ok(disk.clone())),
            Self::Bucket(_) => (env::temp_dir(), RealDisk::inspect_folder(&env::temp_dir())),
        };
        (path, disk.and_then(|disk| disk.free_bytes()).ok())
    }

    /// The advice for too little [`Self::staging_space`].
    pub(super) fn space_advice(&self) -> &'static str {
        match self {
            Self::Folder(_) => "Free space there, or lower --keep if the folder has several bases",
            Self::Bucket(_) => "Set TMPDIR to a directory with more space",
        }
    }

    /// Creates a local file for a snapshot.
    pub(super) fn stage(&self, name: &str) -> Result<Box<dyn DiskFile>> {
        match self {
            Self::Folder(disk) => Ok(disk.create(name)?),
            Self::Bucket(_) => file::temporary(),
        }
    }

    /// Removes a staged file, if it exists.
    pub(super) fn discard(&self, staged: &str) {
        if let Self::Folder(disk) = self {
            drop(disk.remove(staged));
        }
    }

    /// Makes a staged file the durable base `name`, and returns its path or URL. Blocks.
    pub(super) fn install(
        &self,
        staged: &str,
        file: &dyn DiskFile,
        name: &str,
        reporter: &dyn Reporter,
    ) -> Result<String> {
        match self {
            Self::Folder(disk) => {
                file.sync()?;
                disk.rename(staged, name)?;
                disk.sync_dir("")?;
                Ok(disk.path().join(name).display().to_string())
            }
            Self::Bucket(writer) => writer.add_base(name, file, reporter),
        }
    }

    /// The time at which a base was saved.
    pub(super) fn saved_at(&self, name: &str) -> Result<SystemTime> {
        Ok(match self {
            Self::Folder(disk) => {
                let found = fs::metadata(disk.path().join(name));
                found.and_then(|found| found.modified()).with_context(|| name.to_owned())?
            }
            Self::Bucket(it) => UNIX_EPOCH + Duration::from_millis(it.disk().saved_ms(name)?),
        })
    }
}

//! The interface to the code that reads a backup, which lives in a crate above this one.

use std::{error::Error, path::PathBuf};

use kvraft_base::Revision;
use tokio_util::sync::CancellationToken;

use crate::{config::ServerOptions, disk::etcd::progress::track};

/// Carries out a [`RestoreJob`] on a thread that may block. Returns the revision at which the data
/// starts, and lines for the log.
pub type BackupReader = fn(&RestoreJob) -> Result<(Revision, String), Box<dyn Error + Send + Sync>>;

/// A request to restore a backup as a cluster of one, with a random founding id.
#[derive(Debug)]
#[non_exhaustive]
pub struct RestoreJob {
    /// The server's options, of which those that begin with `restore-` select the backup.
    pub options: ServerOptions,
    /// The data directory to create.
    pub data_dir: PathBuf,
    /// The revision at which the data must start, with all history compacted. If the backup has
    /// reached it, the data must start above the backup's revision instead.
    pub start_revision: Revision,
    /// The highest cluster version that the data may have.
    pub version_hold: Option<u32>,
    pub(super) cancelled: CancellationToken,
}

impl RestoreJob {
    /// Returns a callback that logs the progress of `step`. It receives the bytes processed since
    /// its last call, and returns false once the restore is cancelled.
    pub fn track(&self, step: &'static str, size_bytes: u64) -> Box<dyn FnMut(u64) -> bool + Send> {
        tracing::info!(step, size_bytes, "reading the backup");
        Box::new(track("reading the backup", size_bytes, &self.cancelled))
    }
}

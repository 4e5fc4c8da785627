//! An empty file in the data directory that shows that audit lines may be unwritten.
//!
//! A stream cannot be read back, and a file may have been rotated, so the log itself cannot always
//! show how the previous server ended.
//!
//! Invariants:
//! - the marker is durable before a request is served, and is removed only after the last line;
//! - every line that was queued before the marker's modification time is in the log, or has its
//!   loss reported there.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use crate::disk::{layout::state_directory, own_files::AUDIT_MARKER};

pub(super) struct Marker {
    path: PathBuf,
    file: File,
}

impl Marker {
    /// The time from which lines may be lost, if a previous server has left its marker.
    pub(super) fn find(data_dir: &Path) -> Option<SystemTime> {
        state_directory(data_dir).ok()?.join(AUDIT_MARKER).metadata().ok()?.modified().ok()
    }

    /// Creates the marker, or adopts the previous one with its time.
    pub(super) fn create(data_dir: &Path) -> io::Result<Self> {
        let folder = state_directory(data_dir).map_err(io::Error::other)?;
        let path = folder.join(AUDIT_MARKER);
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(&path)?;
        File::open(folder)?.sync_all()?;
        Ok(Self { path, file })
    }

    /// Records that the log has all lines up to `time`.
    pub(super) fn advance(&self, time: SystemTime) {
        // A lost update only makes a gap seem longer, so it needs no sync and no report.
        self.file.set_modified(time).ok();
    }

    /// A marker that remains or reappears only reports a gap in which no line was lost.
    pub(super) fn remove(&self) {
        if let Err(error) = fs::remove_file(&self.path) {
            let path = self.path.display();
            tracing::warn!(%path, %error, "cannot remove the audit log's marker");
        }
    }
}

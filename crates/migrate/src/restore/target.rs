//! The data directory that a restore fills.
//!
//! Invariants:
//! - from [`Target::claim`] until the data is complete, the directory holds the marker
//!   [`RESTORE_MARKER_PATH`], which prevents servers from starting. So a killed restore never
//!   leaves a directory that starts empty;
//! - only the files of a restore are deleted, and those of an earlier one only by
//!   [`Target::begin_writing`].

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_server::{LOCK_FILE, RealDisk};
use kvraft_store::RESTORE_MARKER_PATH;

use super::leftovers::{Contents, MARKER_TEXT};
use crate::file::{self, parent_of, sync_directory};

/// The state of the directory before the restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// The directory was missing, and so were this many of its ancestors.
    Missing {
        ancestor_count: usize,
    },
    /// An existing empty directory. It is never replaced, because it may be a link or a mount
    /// point, or belong to another user.
    Empty,
    Interrupted,
}

/// A data directory that is locked and holds the restore marker file. Dropping it undoes the
/// restore.
pub(super) struct Target<'a> {
    path: &'a Path,
    disk: RealDisk,
    /// The state to return the directory to on drop. `None` once the restore has succeeded.
    origin: Option<Origin>,
    has_written: bool,
}

impl<'a> Target<'a> {
    pub(super) fn claim(path: &'a Path) -> Result<Self> {
        let origin = if file::link_metadata(path)?.is_none() {
            let ancestor_count = count_missing_ancestors(path)?;
            create_marked(path).with_context(|| path.display().to_string())?;
            Origin::Missing { ancestor_count }
        } else if Contents::read(path)?.is_empty() {
            mark(path)?;
            Origin::Empty
        } else {
            Origin::Interrupted
        };
        reject_other_files(path)?;
        let disk = RealDisk::open(path)?;
        // Check again, because another restore may have finished before `open` locked the
        // directory.
        reject_other_files(path)?;
        Ok(Self { path, disk, origin: Some(origin), has_written: false })
    }

    /// Removes the data of an interrupted restore, and returns the directory to fill.
    pub(super) fn begin_writing(&mut self) -> Result<&RealDisk> {
        reject_other_files(self.path)?;
        self.has_written = true;
        Contents::read(self.path)?.remove_data()?;
        Ok(&self.disk)
    }

    pub(super) fn keep(mut self) {
        self.origin = None;
    }

    fn undo(&self, origin: Origin) -> Result<()> {
        if self.has_written {
            // The marker is already gone if verification failed, so put it back first.
            if !Contents::read(self.path)?.has_marker {
                let marker = kvraft_server::create_file(&self.path.join(RESTORE_MARKER_PATH))?;
                // Only the next restore needs the text, and a full disk must not prevent this undo.
                drop(marker.write_at(0, MARKER_TEXT));
                marker.sync()?;
                sync_directory(self.path)?;
            }
            let identity = self.path.join("identity");
            if file::link_metadata(&identity)?.is_some() {
                fs::remove_file(identity)?;
                sync_directory(self.path)?;
            }
            Contents::read(self.path)?.remove_data()?;
        }
        match origin {
            Origin::Missing { ancestor_count } => {
                // Another process may have added files since the directory was created.
                reject_other_files(self.path)?;
                let staging = staging_path(self.path)?;
                fs::rename(self.path, &staging)?;
                unmark(&staging)?;
                staging.ancestors().take(1 + ancestor_count).try_for_each(fs::remove_dir)?;
            }
            Origin::Empty => unmark(self.path)?,
            Origin::Interrupted => {}
        }
        Ok(())
    }
}

impl Drop for Target<'_> {
    fn drop(&mut self) {
        // If this fails, the marker stays and the next restore cleans up.
        drop(self.origin.map(|origin| self.undo(origin)));
    }
}

fn reject_other_files(path: &Path) -> Result<()> {
    let contents = Contents::read(path)?;
    if contents.has_marker
        && let Some(foreign) = contents.foreign.first()
    {
        bail!(
            "{} is not empty: beside an unfinished restore, it holds {}. Choose another --data-dir",
            path.display(),
            foreign.display()
        );
    }
    let is_ours = contents.is_unfinished_restore();
    ensure!(is_ours, "{} is not empty: choose another --data-dir", path.display());
    Ok(())
}

fn count_missing_ancestors(path: &Path) -> Result<usize> {
    let mut count = 0;
    for ancestor in path.ancestors().skip(1) {
        if ancestor.file_name().is_none() || file::link_metadata(ancestor)?.is_some() {
            break;
        }
        count += 1;
    }
    Ok(count)
}

/// Creates the directory and its marker atomically.
fn create_marked(path: &Path) -> Result<()> {
    let staging = staging_path(path)?;
    if let Some(found) = file::link_metadata(&staging)? {
        // A killed restore leaves at most its lock and its marker there.
        let is_ours = found.is_dir() && Contents::read(&staging)?.is_bare();
        ensure!(
            is_ours,
            "{} is in the way of a temporary directory: move it away",
            staging.display()
        );
    }
    let _lock = RealDisk::open(&staging)?;
    mark(&staging)?;
    fs::rename(&staging, path)?;
    sync_directory(parent_of(path))
}

fn staging_path(path: &Path) -> Result<PathBuf> {
    let mut name = OsString::from(".");
    name.push(path.file_name().context("the path has no final name")?);
    name.push(".restoring");
    Ok(path.with_file_name(name))
}

fn mark(path: &Path) -> Result<()> {
    kvraft_server::create_file(&path.join(RESTORE_MARKER_PATH))?.sync()?;
    sync_directory(path)
}

fn unmark(path: &Path) -> Result<()> {
    fs::remove_file(path.join(LOCK_FILE))?;
    Ok(fs::remove_file(path.join(RESTORE_MARKER_PATH))?)
}

#[cfg(test)]
mod tests {
    use kvraft_store::LOST_AND_FOUND;

    use super::*;

    fn entry_count(path: &Path) -> usize {
        fs::read_dir(path).unwrap().count()
    }

    #[test]
    fn file_that_appears_during_a_failed_restore_is_kept() {
        for name in ["notes", "journal/notes"] {
            let root = tempfile::tempdir().unwrap();
            let data = root.path().join("data");
            let mut target = Target::claim(&data).unwrap();
            drop(kvraft_store::RestoreWriter::begin(target.begin_writing().unwrap()).unwrap());
            fs::write(data.join(name), "mine").unwrap();
            drop(target);
            assert!(data.join(name).exists() && !data.join("table.new").exists(), "{name}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn failed_restore_leaves_the_directory_as_it_was() {
        let root = tempfile::tempdir().unwrap();
        let [folder, link, new] = ["disk", "data", "new"].map(|name| root.path().join(name));
        fs::create_dir(&folder).unwrap();
        std::os::unix::fs::symlink(&folder, &link).unwrap();
        for path in [&link, &new] {
            let mut target = Target::claim(path).unwrap();
            target.begin_writing().unwrap();
            assert!(kvraft_server::read_identity(path).is_err(), "servers refuse the directory");
            // Simulate a failed verification: the data is in place, and the marker is gone.
            fs::create_dir(path.join("journal")).unwrap();
            fs::rename(path.join(RESTORE_MARKER_PATH), path.join("identity")).unwrap();
            drop(target);
        }
        assert!(link.is_symlink() && entry_count(&folder) == 0);
        assert_eq!(entry_count(root.path()), 2);
    }

    #[test]
    fn lost_and_found_is_accepted_and_kept() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join(LOST_AND_FOUND);
        fs::create_dir(&folder).unwrap();
        let mut target = Target::claim(root.path()).unwrap();
        drop(kvraft_store::RestoreWriter::begin(target.begin_writing().unwrap()).unwrap());
        drop(target);
        assert!(folder.is_dir() && entry_count(root.path()) == 1);
    }

    #[test]
    fn only_the_files_of_an_interrupted_restore_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let rejection = || Target::claim(root).err().map(|error| error.to_string());
        let running = Target::claim(root).unwrap();
        let filling = kvraft_store::RestoreWriter::begin(&running.disk).unwrap();
        assert!(rejection().unwrap().contains("another process"));
        drop(filling);
        running.keep();
        let file = root.join("monday.db");
        fs::write(&file, "").unwrap();
        assert!(rejection().unwrap().contains("is not empty") && file.exists());
        fs::remove_file(file).unwrap();
        assert_eq!(rejection(), None);
        assert!(root.join("table.new").exists());
        Target::claim(root).unwrap().begin_writing().unwrap();
        assert_eq!(entry_count(root), 2, "the marker and the lock stay");
    }
}

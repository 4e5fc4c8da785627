//! Writes backup files atomically.
//!
//! Invariants: the file gets its final name only when it is complete and durable, and replaces an
//! existing file only on request.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_base::{Disk as _, DiskError, DiskFile};
use kvraft_server::RealDisk;

/// A partial file with a temporary name.
pub(crate) struct PartialFile {
    destination: PathBuf,
    part: PathBuf,
    overwrite: bool,
    pub(crate) file: Box<dyn DiskFile>,
}

impl PartialFile {
    pub(crate) fn create(destination: &Path, overwrite: bool) -> Result<Self> {
        reject_existing(destination, overwrite)?;
        let mut part = destination.as_os_str().to_owned();
        part.push(format!(".{}.part", std::process::id()));
        let part = PathBuf::from(part);
        let file = kvraft_server::create_file(&part)?;
        Ok(Self { destination: destination.into(), file, part, overwrite })
    }

    /// Syncs the file and renames it to its final name.
    pub(crate) fn finish(self) -> Result<()> {
        self.file.sync()?;
        reject_existing(&self.destination, self.overwrite)?;
        fs::rename(&self.part, &self.destination)
            .with_context(|| format!("renaming to {}", self.destination.display()))?;
        sync_directory(parent_of(&self.destination))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // Does nothing after `finish`, which renames the file.
        drop(fs::remove_file(&self.part));
    }
}

fn reject_existing(destination: &Path, overwrite: bool) -> Result<()> {
    let path = destination.display();
    ensure!(!destination.is_dir(), "{path} is a directory: specify a file in it");
    ensure!(
        overwrite || !destination.exists(),
        "{path} already exists: choose another name, or add --overwrite"
    );
    Ok(())
}

pub(crate) fn sync_directory(path: &Path) -> Result<()> {
    let synced = File::open(path).and_then(|directory| directory.sync_all());
    synced.with_context(|| format!("syncing {}", path.display()))
}

pub(crate) fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

pub(crate) const TEMPORARY_FAILED: &str =
    "cannot write a temporary file: set TMPDIR to a directory with space";

/// Creates a file in `TMPDIR` and removes its name, so that it disappears even after a kill.
pub(crate) fn temporary() -> Result<Box<dyn DiskFile>> {
    let named = tempfile::NamedTempFile::with_prefix("kvraft-").context(TEMPORARY_FAILED)?;
    kvraft_server::create_file(named.path()).context(TEMPORARY_FAILED)
}

/// The free space for [`temporary`] files.
pub(crate) fn temporary_free_bytes() -> Result<u64> {
    let disk = RealDisk::inspect_folder(&std::env::temp_dir());
    disk.and_then(|disk| disk.free_bytes()).context(TEMPORARY_FAILED)
}

/// Adds advice if writing to a [`temporary`] file has failed on the disk.
pub(crate) fn explain_temporary(error: impl Into<anyhow::Error>) -> anyhow::Error {
    let error = error.into();
    if error.is::<DiskError>() { error.context(TEMPORARY_FAILED) } else { error }
}

/// Opens a file read-only.
pub(crate) fn open(path: &Path) -> Result<Box<dyn DiskFile>> {
    let name = path.file_name().and_then(|name| name.to_str());
    let Some(name) = name else { bail!("{} is not a file name", path.display()) };
    Ok(RealDisk::inspect_folder(parent_of(path))?.open(name)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A destination that is a directory is rejected up front, because the final rename would fail.
    #[test]
    fn directory_is_rejected_before_writing() {
        let rejected = PartialFile::create(&std::env::temp_dir(), true).err();
        assert!(rejected.is_some_and(|error| error.to_string().contains("is a directory")));
    }
}

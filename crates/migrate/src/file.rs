//! Looks up and hashes local files, and writes backup files atomically.
//!
//! Invariants: the file gets its final name only when it is complete and durable, and replaces an
//! existing file only on request.

use std::{
    fs::{self, File, Metadata},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_backup::{BackupError, Progress};
use kvraft_base::{Disk as _, DiskError, DiskFile};
use kvraft_server::RealDisk;
use kvraft_store::{LOCK_SIZE_BYTES_MAX, is_lock_text};
use openssl::sha::Sha256;

const READ_SIZE_BYTES: usize = 256 << 10;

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
        // A process id would not be unique among containers that share a volume.
        part.push(format!(".{:016x}.part", kvraft_server::random_u64()));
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
    if let Some(found) = metadata(destination)? {
        ensure!(!found.is_dir(), "{path} is a directory: specify a file in it");
        // The final rename would replace the device or pipe instead of writing to it.
        ensure!(found.is_file(), "{path} is not a regular file: choose another name");
    }
    ensure!(
        overwrite || link_metadata(destination)?.is_none(),
        "{path} already exists: choose another name, or add --overwrite"
    );
    Ok(())
}

/// Returns `None` only if the path does not exist. `Path::exists` and `Path::is_dir` also return
/// false for any other failure, such as a missing permission.
pub(crate) fn metadata(path: &Path) -> Result<Option<Metadata>> {
    if_found(path, fs::metadata(path))
}

/// As [`metadata`], without following a symbolic link.
pub(crate) fn link_metadata(path: &Path) -> Result<Option<Metadata>> {
    if_found(path, fs::symlink_metadata(path))
}

fn if_found(path: &Path, outcome: io::Result<Metadata>) -> Result<Option<Metadata>> {
    let error = match outcome {
        Ok(found) => return Ok(Some(found)),
        Err(error) => error,
    };
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => Ok(None),
        ErrorKind::PermissionDenied => bail!(
            "cannot access {}: {error}. Check the permissions of the folders above it, and under \
             systemd also ProtectHome",
            path.display()
        ),
        _ => Err(error).with_context(|| format!("cannot access {}", path.display())),
    }
}

pub(crate) fn is_directory(path: &Path) -> Result<bool> {
    Ok(metadata(path)?.is_some_and(|found| found.is_dir()))
}

/// Reads a regular file of at most this size. Returns `None` for anything else.
pub(crate) fn read_small(path: &Path, size_bytes_max: usize) -> Result<Option<Vec<u8>>> {
    match link_metadata(path)? {
        Some(found) if found.is_file() && found.len() <= size_bytes_max as u64 => {
            fs::read(path).map(Some).with_context(|| format!("reading {}", path.display()))
        }
        _ => Ok(None),
    }
}

/// Whether this is a lock file of kvraft.
pub(crate) fn is_lock(path: &Path) -> Result<bool> {
    Ok(read_small(path, LOCK_SIZE_BYTES_MAX)?.is_some_and(|bytes| is_lock_text(&bytes)))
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

/// Computes the SHA-256 of the first `size` bytes of a file.
pub(crate) fn sha256(
    file: &dyn DiskFile,
    size: u64,
    progress: &mut Progress<'_>,
) -> Result<[u8; 32], BackupError> {
    let mut sum = Sha256::new();
    let mut buffer = vec![0; READ_SIZE_BYTES];
    for offset in (0..size).step_by(READ_SIZE_BYTES) {
        buffer.truncate(usize::try_from(size - offset).unwrap_or(usize::MAX));
        file.read_at(offset, &mut buffer)?;
        sum.update(&buffer);
        if !progress(buffer.len() as u64) {
            return Err(BackupError::Cancelled);
        }
    }
    Ok(sum.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_covers_exactly_the_requested_bytes() {
        let bytes: Vec<u8> = (0..=250).cycle().take(3 * READ_SIZE_BYTES).collect();
        let file = kvraft_simdisk::SimDisk::default().set_contents("file", &bytes);
        for size in [0, 1, READ_SIZE_BYTES, 2 * READ_SIZE_BYTES + 1] {
            let sum = sha256(&*file, size as u64, &mut |_| true).unwrap();
            assert_eq!(sum, openssl::sha::sha256(&bytes[..size]));
        }
    }

    /// A destination that is a directory is rejected up front, because the final rename would fail.
    #[test]
    fn directory_is_rejected_before_writing() {
        let rejected = PartialFile::create(&std::env::temp_dir(), true).err();
        assert!(rejected.is_some_and(|error| error.to_string().contains("is a directory")));
    }
}

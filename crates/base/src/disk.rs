//! The store's disk abstraction: one directory of files, with only POSIX guarantees.
//!
//! There are two implementations: the real file system in `server` and the simulated one in `sim`.
//! Callers may rely only on these invariants:
//! - written bytes are durable only after [`DiskFile::sync`] on that file has returned `Ok`;
//! - a creation, rename or removal is durable only after [`Disk::sync_dir`] has returned `Ok`;
//! - a rename replaces its target atomically;
//! - after a failed `sync`, the file's state is unknown: the process must exit and never retry
//!   (Rebello et al., "Can Applications Recover from fsync Failures?", ATC 2020).

use std::fmt;

/// The kind of a disk failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskErrorKind {
    /// No such file.
    NotFound,
    /// No space left.
    Full,
    /// Permission denied, or the file system is read-only.
    Denied,
    /// Another process holds the lock.
    Locked,
    /// The simulated machine has lost power, and all operations fail.
    Severed,
    /// Anything else.
    Failed,
}

/// A failed disk operation, with its file and cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{operation} {path}: {detail}")]
pub struct DiskError {
    /// The kind of failure.
    pub kind: DiskErrorKind,
    /// The operation: "write", "sync", …
    pub operation: &'static str,
    /// The path as shown to the user.
    pub path: String,
    /// The operating system's error message.
    pub detail: String,
}

impl DiskError {
    /// Whether the disk is full but previously written data is intact. A failed sync does not
    /// qualify, because it may have lost data.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        self.kind == DiskErrorKind::Full && !self.operation.starts_with("sync")
    }

    /// Whether a read has failed, as on a bad sector.
    #[must_use]
    pub fn is_read_failure(&self) -> bool {
        self.kind == DiskErrorKind::Failed && self.operation == "read"
    }
}

/// A directory of files. Paths are relative, `/`-separated, and at most two levels deep. Handles
/// are cheap to clone ([`Disk::handle`]) and may be used from different threads.
pub trait Disk: fmt::Debug + Send + Sync {
    /// Another handle on the same directory.
    fn handle(&self) -> Box<dyn Disk>;

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    /// [`DiskErrorKind::NotFound`] and other IO errors.
    fn open(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError>;

    /// Creates a file, or truncates an existing one, and opens it.
    ///
    /// # Errors
    /// Any IO error.
    fn create(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError>;

    /// Creates a directory if it does not exist.
    ///
    /// # Errors
    /// Any IO error.
    fn create_dir(&self, path: &str) -> Result<(), DiskError>;

    /// Renames a file, replacing the target atomically.
    ///
    /// # Errors
    /// Any IO error.
    fn rename(&self, source: &str, target: &str) -> Result<(), DiskError>;

    /// Removes a file.
    ///
    /// # Errors
    /// Any IO error.
    fn remove(&self, path: &str) -> Result<(), DiskError>;

    /// Lists the names in a directory ("" is the root), sorted.
    ///
    /// # Errors
    /// Any IO error.
    fn list(&self, dir: &str) -> Result<Vec<String>, DiskError>;

    /// Makes file creations, renames and removals in a directory ("" is the root) durable.
    ///
    /// # Errors
    /// Any IO error, after which the process must exit.
    fn sync_dir(&self, dir: &str) -> Result<(), DiskError>;

    /// Syncs `files` and the directories `dirs` in no particular order, so that a disk can overlap
    /// the syncs. The default runs one after the other.
    ///
    /// # Errors
    /// Any IO error, after which the process must exit.
    fn sync_together(&self, files: &[&dyn DiskFile], dirs: &[&str]) -> Result<(), DiskError> {
        files.iter().try_for_each(|file| file.sync())?;
        dirs.iter().try_for_each(|dir| self.sync_dir(dir))
    }

    /// The free space in bytes as reported by the system, or `u64::MAX` if it is unlimited. Other
    /// processes may share the disk, so the value can change at any time.
    ///
    /// The default is unlimited. A disk that wraps another one must forward this method.
    ///
    /// # Errors
    /// Any IO error.
    fn free_bytes(&self) -> Result<u64, DiskError> {
        Ok(u64::MAX)
    }
}

/// An open file. All methods take `&self`; each file has one writer by construction.
pub trait DiskFile: fmt::Debug + Send + Sync {
    /// Fills `buffer` from `offset`.
    ///
    /// # Errors
    /// A short read, or any IO error.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError>;

    /// Reads `size` bytes from `offset` in a single read, like [`DiskFile::read_at`].
    ///
    /// # Errors
    /// The same as [`DiskFile::read_at`].
    fn read_vec(&self, offset: u64, size: usize) -> Result<Vec<u8>, DiskError> {
        let mut buffer = vec![0; size];
        self.read_at(offset, &mut buffer)?;
        Ok(buffer)
    }

    /// Like [`DiskFile::read_vec`], but bypasses the system's page cache where possible, so that it
    /// returns the bytes that a read after a reboot would return.
    ///
    /// # Errors
    /// The same as [`DiskFile::read_at`].
    fn read_uncached(&self, offset: u64, size: usize) -> Result<Vec<u8>, DiskError> {
        self.read_vec(offset, size)
    }

    /// Starts to load `size` bytes from `offset` into the system's page cache, without waiting for
    /// them. This is only a hint, and the default ignores it.
    fn prefetch(&self, _offset: u64, _size: usize) {}

    /// Starts to write the file's changed pages to the device, without waiting for them, and drops
    /// its other pages from the system's page cache. This is only a hint, and the default ignores it.
    fn evict(&self) {}

    /// Closes a file whose removal is durable, and whose content no other handle needs. The disk may
    /// truncate it in steps, so that freeing its space does not delay the syncs of other files.
    fn close_gradually(self: Box<Self>) {}

    /// Writes all of `bytes` at `offset`, growing the file if needed. Not durable until `sync`.
    ///
    /// # Errors
    /// [`DiskErrorKind::Full`] and other IO errors.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;

    /// Size in bytes.
    ///
    /// # Errors
    /// Any IO error.
    fn size(&self) -> Result<u64, DiskError>;

    /// Truncates the file, or extends it with zeroes, to `size` bytes.
    ///
    /// # Errors
    /// Any IO error.
    fn set_len(&self, size: u64) -> Result<(), DiskError>;

    /// Preallocates disk space for the first `size` bytes. This may overwrite the existing contents
    /// with zeroes.
    ///
    /// # Errors
    /// [`DiskErrorKind::Full`] and other IO errors.
    fn allocate(&self, size: u64) -> Result<(), DiskError> {
        write_zeroes(self, size)
    }

    /// Whether the disk is permanently gone, so that every operation returns
    /// [`DiskErrorKind::Severed`]. Only a simulated disk returns true.
    fn is_severed(&self) -> bool {
        false
    }

    /// Whether the path at which this file was opened no longer names it, because it was removed,
    /// renamed or replaced. False if that cannot be determined.
    fn is_detached(&self) -> bool {
        false
    }

    /// Writes the data so far to the device, so that a later sync has less to write and delays
    /// other files less. Guarantees no durability: a disk with slow syncs skips it.
    ///
    /// # Errors
    /// The same as [`DiskFile::sync`].
    fn write_back(&self) -> Result<(), DiskError> {
        self.sync()
    }

    /// Makes everything written to this file, and its size, durable.
    ///
    /// # Errors
    /// Any IO error, after which the process must exit.
    fn sync(&self) -> Result<(), DiskError>;
}

/// Allocates space by writing zeroes. This is the fallback for [`DiskFile::allocate`].
///
/// # Errors
/// The same as [`DiskFile::write_at`].
pub fn write_zeroes(file: &(impl DiskFile + ?Sized), size: u64) -> Result<(), DiskError> {
    let zeroes = vec![0; ZEROES_SIZE_BYTES];
    let mut at = 0;
    while at < size {
        let part = usize::try_from(size - at).unwrap_or(usize::MAX).min(zeroes.len());
        file.write_at(at, &zeroes[..part])?;
        at += part as u64;
    }
    Ok(())
}

const ZEROES_SIZE_BYTES: usize = 64 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    /// Has only the required methods. The simulator exports [`Disk`], so this list must not grow.
    #[derive(Debug)]
    struct MinimalDisk;

    impl Disk for MinimalDisk {
        fn handle(&self) -> Box<dyn Disk> {
            Box::new(Self)
        }
        fn open(&self, _: &str) -> Result<Box<dyn DiskFile>, DiskError> {
            unreachable!("the test opens no file")
        }
        fn create(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
            self.open(path)
        }
        fn create_dir(&self, _: &str) -> Result<(), DiskError> {
            Ok(())
        }
        fn rename(&self, _: &str, _: &str) -> Result<(), DiskError> {
            Ok(())
        }
        fn remove(&self, _: &str) -> Result<(), DiskError> {
            Ok(())
        }
        fn list(&self, _: &str) -> Result<Vec<String>, DiskError> {
            Ok(Vec::new())
        }
        fn sync_dir(&self, _: &str) -> Result<(), DiskError> {
            Ok(())
        }
    }

    #[test]
    fn free_space_is_unlimited_by_default() {
        assert_eq!(MinimalDisk.free_bytes().unwrap(), u64::MAX);
    }
}

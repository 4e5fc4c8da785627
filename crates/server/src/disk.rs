//! The production [`base::Disk`](kvraft_base::Disk), backed by one directory of the file system.
//!
//! The store uses the trait so that the same recovery code runs here and in the simulator.
//!
//! Invariants:
//! - at most one process has a data directory open for writing. An exclusive lock on the file
//!   `LOCK` is held while any handle exists, and the OS releases it when the process dies;
//! - every error includes the full path;
//! - files that do not belong to the store (`LOCK`, the etcd guard file, flight recordings, and the
//!   volatile disk's hidden directory) are never listed.
//!
//! There is no caching or asynchronous IO, and only the scrubber uses direct IO.

pub(crate) mod guard;
pub(crate) mod identity;
pub(crate) mod page_cache;
mod uncached;
pub(crate) mod volatile;
mod write_back;

use std::{
    fs::{self, DirBuilder, File, OpenOptions, TryLockError},
    io::{self, Read, Write},
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt as _, OpenOptionsExt, lchown},
    path::{Component, Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use kvraft_base::{Disk, DiskError, DiskErrorKind, DiskFile, write_zeroes};

use self::{guard::GUARD_FILE, write_back::WriteBackPause};
use crate::os::blocking::run_blocking;

/// The name of the data directory's lock file. It contains the holder's process id.
pub const LOCK_FILE: &str = "LOCK";

/// The name of the flight recorder's folder in the data directory.
pub const FLIGHT_DIRECTORY: &str = "flight";

/// Name of the directory in which the volatile disk hides files whose names are not durable yet.
pub(crate) const HIDDEN_DIRECTORY: &str = ".volatile";

/// The entries of a data directory that do not belong to the store.
const NON_STORE_NAMES: [&str; 4] = [LOCK_FILE, GUARD_FILE, HIDDEN_DIRECTORY, FLIGHT_DIRECTORY];

/// The largest write in one system call. Linux sizes its page cache folios by the write that
/// creates them, and each later write or sync walks all blocks of its folio. Without this limit,
/// preallocating a megabyte of zeroes would create huge folios, which slow down the journal's small
/// writes.
const WRITE_SIZE_BYTES_MAX: usize = 64 << 10;

/// A directory of the real file system. Clones share the lock.
#[derive(Clone, Debug)]
pub struct RealDisk {
    root: Arc<Root>,
}

#[derive(Debug)]
struct Root {
    path: PathBuf,
    /// Closing this file releases the lock. `None` in read-only mode.
    lock: Option<File>,
}

impl RealDisk {
    /// Opens a data directory exclusively, and creates it (mode 0700) if it is missing.
    ///
    /// # Errors
    /// [`DiskErrorKind::Locked`] if another process holds it, [`DiskErrorKind::Denied`] if it is
    /// not writable, or any other OS error.
    pub fn open(directory: &Path) -> Result<Self, DiskError> {
        make_directory(directory)?;
        let lock = lock_directory(directory)?;
        remove_hidden(directory)?;
        Ok(Self { root: Arc::new(Root { path: directory.to_path_buf(), lock: Some(lock) }) })
    }

    /// Opens an existing data directory read-only, without the lock. A running server may change
    /// its contents concurrently.
    ///
    /// # Errors
    /// [`DiskErrorKind::NotFound`], or any other OS error.
    pub fn inspect(directory: &Path) -> Result<Self, DiskError> {
        fs::read_dir(directory).map_err(|error| failure("open", directory, &error))?;
        Ok(Self { root: Arc::new(Root { path: directory.to_path_buf(), lock: None }) })
    }

    /// The directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.root.path
    }

    /// Resolves a path that is relative to the data directory.
    pub(crate) fn full(&self, path: &str) -> PathBuf {
        let relative = Path::new(path);
        assert!(
            relative.components().all(|part| matches!(part, Component::Normal(_))),
            "disk paths must be relative, without `..`"
        );
        assert!(relative.components().count() <= 2, "disk paths are at most two deep");
        self.root.path.join(relative)
    }

    /// Fails if the directory was opened read-only.
    fn writable(&self, operation: &'static str, path: &Path) -> Result<(), DiskError> {
        if self.root.lock.is_some() {
            return Ok(());
        }
        Err(DiskError {
            kind: DiskErrorKind::Denied,
            operation,
            path: path.display().to_string(),
            detail: "the data directory was opened read-only".to_owned(),
        })
    }
}

impl Disk for RealDisk {
    fn handle(&self) -> Box<dyn Disk> {
        Box::new(self.clone())
    }

    fn open(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
        let full = self.full(path);
        let writable = self.root.lock.is_some();
        let file = OpenOptions::new()
            .read(true)
            .write(writable)
            .open(&full)
            .map_err(|error| failure("open", &full, &error))?;
        Ok(Box::new(RealFile::new(file, full)))
    }

    fn create(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
        let full = self.full(path);
        self.writable("create", &full)?;
        let file = RealFile::create(full)?;
        give_to_owner(file.path());
        Ok(Box::new(file))
    }

    fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        let full = self.full(path);
        self.writable("create directory", &full)?;
        match DirBuilder::new().mode(0o700).create(&full) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && full.is_dir() => Ok(()),
            other => {
                other.map_err(|error| failure("create directory", &full, &error))?;
                give_to_owner(&full);
                Ok(())
            }
        }
    }

    fn rename(&self, source: &str, target: &str) -> Result<(), DiskError> {
        let (source, target) = (self.full(source), self.full(target));
        self.writable("rename", &source)?;
        rename(&source, &target)
    }

    fn remove(&self, path: &str) -> Result<(), DiskError> {
        let full = self.full(path);
        self.writable("remove", &full)?;
        fs::remove_file(&full).map_err(|error| failure("remove", &full, &error))
    }

    fn list(&self, dir: &str) -> Result<Vec<String>, DiskError> {
        let full = self.full(dir);
        let entries = fs::read_dir(&full).map_err(|error| failure("list", &full, &error))?;
        let mut names = Vec::new();
        for entry in entries {
            let name = entry.map_err(|error| failure("list", &full, &error))?.file_name();
            // Skip non-UTF-8 names: the store never creates them.
            if let Ok(name) = name.into_string()
                && !(dir.is_empty() && NON_STORE_NAMES.contains(&name.as_str()))
            {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn sync_dir(&self, dir: &str) -> Result<(), DiskError> {
        sync_directory(&self.full(dir))
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        free_bytes(&self.root.path)
    }
}

/// Free bytes on a directory's file system, without the blocks that are reserved for root.
/// `u64::MAX` if the file system reports no size, as ramfs and many FUSE file systems do.
pub(crate) fn free_bytes(directory: &Path) -> Result<u64, DiskError> {
    match rustix::fs::statvfs(directory) {
        Ok(stats) if stats.f_blocks == 0 || stats.f_frsize == 0 => Ok(u64::MAX),
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => Ok(u64::MAX),
        Ok(stats) => Ok(stats.f_bavail.saturating_mul(stats.f_frsize)),
        Err(error) => Err(failure("measure", directory, &error.into())),
    }
}

/// Creates an empty file outside of a data directory, readable by its owner only.
///
/// # Errors
/// Any OS error.
pub fn create_file(path: &Path) -> Result<Box<dyn DiskFile>, DiskError> {
    Ok(Box::new(RealFile::create(path.to_path_buf())?))
}

#[derive(Debug)]
pub(crate) struct RealFile {
    file: File,
    path: PathBuf,
    pause: WriteBackPause,
}

impl RealFile {
    fn new(file: File, path: PathBuf) -> Self {
        Self { file, path, pause: WriteBackPause::default() }
    }

    /// Opens an existing file for reading and writing.
    pub(crate) fn open(path: PathBuf) -> Result<Self, DiskError> {
        let opened = OpenOptions::new().read(true).write(true).open(&path);
        let file = opened.map_err(|error| failure("open", &path, &error))?;
        Ok(Self::new(file, path))
    }

    /// Creates an empty file, readable by its owner only.
    pub(crate) fn create(path: PathBuf) -> Result<Self, DiskError> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true).mode(0o600);
        let file = options.open(&path).map_err(|error| failure("create", &path, &error))?;
        Ok(Self::new(file, path))
    }

    /// The path at the time the file was opened.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for RealFile {
    /// Closes a removed record segment on a thread of its own. That frees its blocks, which takes
    /// milliseconds, and its last reader is often the thread that sends heartbeats.
    fn drop(&mut self) {
        if self.path.extension().is_some_and(|extension| extension == "rec")
            && self.file.metadata().is_ok_and(|it| it.nlink() == 0 && it.len() >= 1 << 20)
            && let Ok(placeholder) = File::open("/dev/null")
        {
            let file = std::mem::replace(&mut self.file, placeholder);
            // If the thread cannot start, the file is closed here.
            drop(std::thread::Builder::new().name("kvraft-close".into()).spawn(move || drop(file)));
        }
    }
}

impl DiskFile for RealFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        if page_cache::try_read(&self.file, offset, buffer) {
            return Ok(());
        }
        let read = run_blocking(|| self.file.read_exact_at(buffer, offset));
        read.map_err(|error| {
            let mut failed = failure("read", &self.path, &error);
            if error.kind() == io::ErrorKind::UnexpectedEof {
                failed.detail =
                    format!("the file ends before offset {offset} + {} bytes", buffer.len());
            }
            failed
        })
    }

    fn read_uncached(&self, offset: u64, size: usize) -> Result<Vec<u8>, DiskError> {
        match uncached::read(&self.file, offset, size) {
            Some(read) => read.map_err(|error| failure("read", &self.path, &error)),
            None => self.read_vec(offset, size),
        }
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let places = (offset..).step_by(WRITE_SIZE_BYTES_MAX);
        let mut pieces = bytes.chunks(WRITE_SIZE_BYTES_MAX).zip(places);
        let written = pieces.try_for_each(|(piece, at)| self.file.write_all_at(piece, at));
        written.map_err(|error| failure("write", &self.path, &error))
    }

    fn size(&self) -> Result<u64, DiskError> {
        let metadata = self.file.metadata();
        Ok(metadata.map_err(|error| failure("size", &self.path, &error))?.len())
    }

    fn set_len(&self, size: u64) -> Result<(), DiskError> {
        self.file.set_len(size).map_err(|error| failure("resize", &self.path, &error))
    }

    fn allocate(&self, size: u64) -> Result<(), DiskError> {
        let mode = rustix::fs::FallocateFlags::empty();
        // On macOS, this call would truncate a longer file.
        let length = if cfg!(target_os = "macos") { size.max(self.size()?) } else { size };
        match rustix::fs::fallocate(&self.file, mode, 0, length) {
            Ok(()) => Ok(()),
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {
                write_zeroes(self, size)
            }
            Err(error) => Err(failure("allocate", &self.path, &error.into())),
        }
    }

    fn write_back(&self) -> Result<(), DiskError> {
        let began = Instant::now();
        if !self.pause.is_active(began) {
            self.sync()?;
            self.pause.on_finished(began, began.elapsed());
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), DiskError> {
        // fdatasync suffices. POSIX requires "synchronized I/O data integrity completion": the
        // data, and all metadata needed to read it back, including size and block allocation. ext4,
        // XFS and btrfs journal a size change on fdatasync. It skips only timestamps, which are
        // never read here, and so saves a file system journal commit when a preallocated file is
        // overwritten. On macOS, where fsync leaves data in the drive's cache, the standard library
        // uses `F_FULLFSYNC` for this call and for `sync_all`.
        self.file.sync_data().map_err(|error| failure("sync", &self.path, &error))
    }
}

pub(crate) fn failure(operation: &'static str, path: &Path, error: &io::Error) -> DiskError {
    let kind = match error.kind() {
        io::ErrorKind::NotFound => DiskErrorKind::NotFound,
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => DiskErrorKind::Full,
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            DiskErrorKind::Denied
        }
        _ => DiskErrorKind::Failed,
    };
    DiskError { kind, operation, path: path.display().to_string(), detail: error.to_string() }
}

pub(crate) fn rename(source: &Path, target: &Path) -> Result<(), DiskError> {
    fs::rename(source, target).map_err(|error| {
        let mut failed = failure("rename", source, &error);
        failed.detail = format!("to {}: {}", target.display(), failed.detail);
        failed
    })
}

/// Syncs a directory, which makes its entries durable.
pub(crate) fn sync_directory(directory: &Path) -> Result<(), DiskError> {
    let synced = File::open(directory).and_then(|handle| handle.sync_all());
    synced.map_err(|error| failure("sync directory", directory, &error))
}

/// Creates a directory and its missing ancestors, and makes their names durable.
fn make_directory(directory: &Path) -> Result<(), DiskError> {
    let missing: Vec<&Path> = directory
        .ancestors()
        .take_while(|path| !path.as_os_str().is_empty() && !path.exists())
        .collect();
    let made = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    made.map_err(|error| failure("create directory", directory, &error))?;
    for path in missing.into_iter().rev() {
        give_to_owner(path);
        sync_directory(parent_of(path))?;
    }
    Ok(())
}

fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// When running as root, changes the owner of `path` to that of its parent directory. A service
/// that runs as its own user must still be able to open its data after `sudo kvraft recover`.
pub(crate) fn give_to_owner(path: &Path) {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let owner = fs::metadata(parent_of(path));
    // If even root cannot change the owner, leave it.
    drop(owner.and_then(|owner| lchown(path, Some(owner.uid()), Some(owner.gid()))));
}

/// Locks a data directory. The error names the current holder.
fn lock_directory(directory: &Path) -> Result<File, DiskError> {
    let path = directory.join(LOCK_FILE);
    let mut options = OpenOptions::new();
    // Do not truncate: until this process has the lock, the file must keep the current holder's
    // process id.
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let mut lock = options.open(&path).map_err(|error| failure("lock", &path, &error))?;
    give_to_owner(&path);
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(locked_error(directory, &mut lock)),
        Err(TryLockError::Error(error)) => return Err(failure("lock", &path, &error)),
    }
    // Overwrite first and truncate afterwards, which needs no free space. On a full disk, a new
    // file stays empty, but the lock still works.
    let holder = format!("{}\n", std::process::id());
    let named = lock.write_all(holder.as_bytes()).and_then(|()| lock.set_len(holder.len() as u64));
    match named.map_err(|error| failure("lock", &path, &error)) {
        Err(error) if error.kind != DiskErrorKind::Full => Err(error),
        Ok(()) | Err(_) => Ok(lock),
    }
}

/// Builds the error for a locked directory, with the holder's process id if known.
fn locked_error(directory: &Path, lock: &mut File) -> DiskError {
    let mut holder = String::new();
    let known = lock.take(32).read_to_string(&mut holder).is_ok();
    let holder = match holder.trim().parse::<u32>() {
        Ok(pid) if known => format!(" (pid {pid})"),
        _ => String::new(),
    };
    DiskError {
        kind: DiskErrorKind::Locked,
        operation: "lock",
        path: directory.display().to_string(),
        detail: format!("another process{holder} is using this data directory"),
    }
}

/// Removes the files hidden by the volatile disk of a killed process. Their names were never
/// durable.
fn remove_hidden(directory: &Path) -> Result<(), DiskError> {
    let hidden = directory.join(HIDDEN_DIRECTORY);
    match fs::remove_dir_all(&hidden) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(failure("remove", &hidden, &error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;

//! The production [`base::Disk`](kvraft_base::Disk), backed by one directory of the file system.
//!
//! The store uses the trait so that the same recovery code runs here and in the simulator.
//!
//! Invariants:
//! - at most one process has a data directory open for writing. An exclusive lock on the file
//!   `LOCK` is held while any handle exists, and the OS releases it when the process dies;
//! - all operations use the directory that was opened, even if its path leads elsewhere by now;
//! - every error includes the full path;
//! - files that do not belong to the store (`LOCK`, markers, flight recordings, and the volatile
//!   disk's hidden directory) are never listed.
//!
//! There is no caching or asynchronous IO, and only the scrubber uses direct IO.

pub(crate) mod auto_tls;
mod closing;
mod concurrent;
mod directory;
pub(crate) mod etcd;
pub(crate) mod file_lock;
pub(crate) mod guard;
pub(crate) mod identity;
pub(crate) mod layout;
pub(crate) mod old_data;
pub(crate) mod own_files;
pub(crate) mod page_cache;
pub(crate) mod pending_join;
pub(crate) mod pending_root;
mod root;
pub(crate) mod second_cluster;
pub(crate) mod staged_restore;
mod uncached;
pub(crate) mod volatile;
mod write_back;

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt as _, OpenOptionsExt, lchown},
    path::{Component, Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use kvraft_base::{Disk, DiskError, DiskErrorKind, DiskFile, write_zeroes};
use kvraft_replica::DiskSize;
use rustix::fs::{AtFlags, OFlags, renameat, unlinkat};

use self::{
    concurrent::sync_each,
    directory::{Directory, Lookup, look_up},
    root::Root,
    write_back::WriteBackPause,
};
use crate::os::blocking::run_blocking;

/// The name of the data directory's lock file. It contains the holder's process id.
pub const LOCK_FILE: &str = "LOCK";

/// The name of the flight recorder's folder in the data directory.
pub const FLIGHT_DIRECTORY: &str = "flight";

/// Name of the directory in which the volatile disk hides files whose names are not durable yet.
pub(crate) const HIDDEN_DIRECTORY: &str = ".volatile";

/// The entries of a data directory that do not belong to the store.
const NON_STORE_NAMES: [&str; 7] = [
    LOCK_FILE,
    layout::MEMBER,
    layout::SNAP,
    layout::FORCED,
    guard::STAGING,
    HIDDEN_DIRECTORY,
    FLIGHT_DIRECTORY,
];

/// The largest write in one system call. Linux sizes its page cache folios by the write that
/// creates them, and each later write or sync walks all blocks of its folio. Without this limit,
/// preallocating a megabyte of zeroes would create huge folios, which slow down the journal's small
/// writes.
const WRITE_SIZE_BYTES_MAX: usize = 64 << 10;

/// The usual size of a file system's blocks.
const BLOCK_SIZE_BYTES: u64 = 4 << 10;

/// A directory of the real file system. Clones share the lock.
#[derive(Clone, Debug)]
pub struct RealDisk {
    root: Arc<Root>,
}

impl RealDisk {
    /// Opens a data directory exclusively, and creates it (mode 0700) if it is missing. If its
    /// files are in the folder `member`, as with etcd's flags, opens that folder.
    ///
    /// # Errors
    /// [`DiskErrorKind::Locked`] if another process holds it, [`DiskErrorKind::Denied`] if it is
    /// not writable, or any other OS error.
    pub fn open(directory: &Path) -> Result<Self, DiskError> {
        make_directory(directory)?;
        loop {
            let folder = layout::state_directory(directory)?;
            let root = Root::open(&folder)?.locked()?;
            // The volatile disk of a killed process leaves files whose names were never durable.
            own_files::clear_folder(&folder, HIDDEN_DIRECTORY)?;
            // Complete a layout change, adoption or restore that was interrupted.
            if layout::is_moving(directory) {
                // If the move is undone, the server reports why when it tries again.
                drop(layout::complete_move(directory)?);
            } else if etcd::is_committing(&folder) {
                etcd::complete_adoption(directory, &folder)?;
            }
            // The files may have moved, here or in the process that held the lock before.
            if layout::state_directory(directory)? == folder {
                return Ok(Self { root: Arc::new(root) });
            }
        }
    }

    /// Opens an existing data directory read-only, without the lock. A running server may change
    /// its contents concurrently. Finds the files as [`Self::open`] does.
    ///
    /// # Errors
    /// [`DiskErrorKind::NotFound`], or any other OS error.
    pub fn inspect(directory: &Path) -> Result<Self, DiskError> {
        Self::inspect_folder(&layout::readable_directory(directory)?)
    }

    /// Opens exactly this folder read-only, even if it is a data directory whose files are in the
    /// folder `member`.
    ///
    /// # Errors
    /// [`DiskErrorKind::NotFound`], or any other OS error.
    pub fn inspect_folder(folder: &Path) -> Result<Self, DiskError> {
        Ok(Self { root: Arc::new(Root::open(folder)?) })
    }

    /// The folder that holds the files: the data directory, or its folder `member`.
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

    /// Fails if the directory's path, or that of a subdirectory, now leads elsewhere, or if another
    /// process has replaced the lock file. Recreates a deleted lock file.
    pub(crate) fn check_location(&self) -> Result<(), DiskError> {
        self.root.check_location()
    }

    /// Finds the directory that contains `path`.
    fn entry(&self, path: &str) -> io::Result<Entry> {
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        Ok(Entry { directory: self.root.child(parent)?, name: name.to_owned() })
    }

    fn open_file(&self, path: &str, flags: OFlags) -> io::Result<Box<dyn DiskFile>> {
        let entry = self.entry(path)?;
        let mut file =
            RealFile::new(entry.directory.open_file(&entry.name, flags)?, self.full(path));
        file.entry = Some(entry);
        Ok(Box::new(file))
    }

    /// Runs an operation that changes the directory entry at `path`.
    fn change<T>(
        &self,
        operation: &'static str,
        path: &str,
        run: impl FnOnce() -> io::Result<T>,
    ) -> Result<T, DiskError> {
        let full = self.full(path);
        self.root.check_writable(operation, &full)?;
        run().map_err(|error| failure(operation, &full, &error))
    }
}

/// A name in an open directory.
#[derive(Debug)]
struct Entry {
    directory: Arc<Directory>,
    name: String,
}

impl Disk for RealDisk {
    fn handle(&self) -> Box<dyn Disk> {
        Box::new(self.clone())
    }

    fn open(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
        let full = self.full(path);
        let flags = if self.root.is_locked() { OFlags::RDWR } else { OFlags::RDONLY };
        self.open_file(path, flags).map_err(|error| failure("open", &full, &error))
    }

    fn create(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC;
        self.change("create", path, || self.open_file(path, flags))
    }

    fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        self.change("create directory", path, || self.root.create_child(path))
    }

    fn rename(&self, source: &str, target: &str) -> Result<(), DiskError> {
        let full_target = self.full(target);
        let renamed = self.change("rename", source, || {
            let from = self.entry(source)?;
            let to = self.entry(target)?;
            Ok(renameat(&*from.directory, from.name, &*to.directory, to.name)?)
        });
        renamed.map_err(|error| with_target(error, &full_target))
    }

    fn remove(&self, path: &str) -> Result<(), DiskError> {
        self.change("remove", path, || {
            let Entry { directory, name } = self.entry(path)?;
            Ok(unlinkat(&*directory, name, AtFlags::empty())?)
        })
    }

    fn list(&self, dir: &str) -> Result<Vec<String>, DiskError> {
        let full = self.full(dir);
        let listed = self.root.child(dir).and_then(|directory| directory.list());
        let mut names = listed.map_err(|error| failure("list", &full, &error))?;
        if dir.is_empty() {
            names.retain(|name| !NON_STORE_NAMES.contains(&name.as_str()));
        }
        Ok(names)
    }

    fn sync_dir(&self, dir: &str) -> Result<(), DiskError> {
        let full = self.full(dir);
        let synced = self.root.child(dir).and_then(|directory| directory.sync());
        synced.map_err(|error| failure("sync directory", &full, &error))
    }

    fn sync_together(&self, files: &[&dyn DiskFile], dirs: &[&str]) -> Result<(), DiskError> {
        enum Target<'a> {
            File(&'a dyn DiskFile),
            Directory(&'a str),
        }
        let mut targets: Vec<_> = files.iter().map(|file| Target::File(*file)).collect();
        targets.extend(dirs.iter().copied().map(Target::Directory));
        sync_each(&targets, |target| match target {
            Target::File(file) => file.sync(),
            Target::Directory(dir) => self.sync_dir(dir),
        })
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        available_bytes(rustix::fs::fstatvfs(&*self.root.directory), &self.root.path)
    }
}

/// Free bytes on a directory's file system, without the blocks that are reserved for root.
/// `u64::MAX` if the file system reports no size, as ramfs and many FUSE file systems do.
pub(crate) fn free_bytes(directory: &Path) -> Result<u64, DiskError> {
    available_bytes(rustix::fs::statvfs(directory), directory)
}

/// The size of the file system that holds a data directory, or will once that is created.
pub(crate) fn total_size(data_dir: &Path) -> DiskSize {
    // The folder `member` may be a volume of its own. "." is the last ancestor of a relative path.
    let member = Path::new(".").join(data_dir).join(layout::MEMBER);
    let existing = member.ancestors().find(|path| path.exists());
    let stats = existing.and_then(|path| rustix::fs::statvfs(path).ok());
    match stats.map(|stats| stats.f_blocks.saturating_mul(stats.f_frsize)) {
        None | Some(0) => DiskSize::UNKNOWN,
        Some(total_bytes) => DiskSize::new(total_bytes),
    }
}

fn available_bytes(
    stats: rustix::io::Result<rustix::fs::StatVfs>,
    directory: &Path,
) -> Result<u64, DiskError> {
    match stats {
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
    /// The name by which the file was opened, if it is in a data directory.
    entry: Option<Entry>,
    pause: WriteBackPause,
    /// Whether the file's removal is durable, and no other handle reads it.
    may_shrink: bool,
}

impl RealFile {
    fn new(file: File, path: PathBuf) -> Self {
        Self { file, path, entry: None, pause: WriteBackPause::default(), may_shrink: false }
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
    fn drop(&mut self) {
        if self.path.extension().is_some_and(|it| it == "rec" || it == "seg") {
            closing::close_if_removed(&mut self.file, self.may_shrink);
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

    fn close_gradually(mut self: Box<Self>) {
        self.may_shrink = true;
    }

    fn evict(&self) {
        page_cache::evict(&self.file);
    }

    fn prefetch(&self, offset: u64, size: usize) {
        page_cache::prefetch(&self.file, offset, size);
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let written = split_write(offset, bytes)
            .try_for_each(|(at, piece)| self.file.write_all_at(piece, at));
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

    fn is_detached(&self) -> bool {
        let look_up = |entry: &Entry| look_up(&*entry.directory, &entry.name, &self.file);
        self.entry.as_ref().is_some_and(|entry| look_up(entry) != Lookup::Same)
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

/// Converts an OS error to a [`DiskError`] that names the operation and the path.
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

/// The operation in a [`refusal`].
pub(crate) const REFUSED: &str = "cannot start on";

/// The error of a server that must not start on `data_dir`.
pub(crate) fn refusal(data_dir: &Path, reason: &dyn std::fmt::Display) -> DiskError {
    let path = data_dir.display().to_string();
    let detail = reason.to_string();
    DiskError { kind: DiskErrorKind::Failed, operation: REFUSED, path, detail }
}

pub(crate) fn rename(source: &Path, target: &Path) -> Result<(), DiskError> {
    let renamed = fs::rename(source, target);
    renamed.map_err(|error| with_target(failure("rename", source, &error), target))
}

/// Durably removes a file or a folder with its contents, if it exists.
fn remove_durably(path: &Path) -> Result<(), DiskError> {
    if !layout::exists(path) {
        return Ok(());
    }
    old_data::remove(path).map_err(|error| failure("remove", path, &error))?;
    sync_directory(parent_of(path))
}

/// Adds the new path to the error of a rename.
fn with_target(error: DiskError, target: &Path) -> DiskError {
    DiskError { detail: format!("to {}: {}", target.display(), error.detail), ..error }
}

/// Syncs a directory, which makes its entries durable.
pub(crate) fn sync_directory(directory: &Path) -> Result<(), DiskError> {
    let synced = File::open(directory).and_then(|handle| handle.sync_all());
    synced.map_err(|error| failure("sync directory", directory, &error))
}

/// Creates a directory and its missing ancestors, and makes their names durable.
fn make_directory(directory: &Path) -> Result<(), DiskError> {
    sync_each(&make_unsynced(directory)?, |created| sync_directory(parent_of(created)))
}

/// Creates a directory and its missing ancestors, and returns those that were missing.
fn make_unsynced(directory: &Path) -> Result<Vec<&Path>, DiskError> {
    let missing: Vec<&Path> = directory
        .ancestors()
        .take_while(|path| !path.as_os_str().is_empty() && !path.exists())
        .collect();
    let made = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    made.map_err(|error| failure("create directory", directory, &error))?;
    for path in missing.iter().rev() {
        give_to_owner(path);
    }
    Ok(missing)
}

/// The directory that contains `path`, which is "." for a bare name.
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

/// Splits a write into the offsets and bytes of its system calls. The splits fall on block
/// boundaries, because the kernel must read an uncached block before it overwrites a part of it.
fn split_write(offset: u64, bytes: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    let first_size = WRITE_SIZE_BYTES_MAX - (offset % BLOCK_SIZE_BYTES) as usize;
    let (first, rest) = bytes.split_at(first_size.min(bytes.len()));
    let offsets = (offset + first.len() as u64..).step_by(WRITE_SIZE_BYTES_MAX);
    std::iter::once((offset, first)).chain(offsets.zip(rest.chunks(WRITE_SIZE_BYTES_MAX)))
}

#[cfg(test)]
mod tests;

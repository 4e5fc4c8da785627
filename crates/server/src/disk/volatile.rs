//! A test disk that keeps unsynced data only in memory, so that killing the real binary simulates a
//! power loss.
//!
//! The kernel keeps a killed process's unsynced writes, so SIGKILL alone never reveals a missing
//! fsync. With `--volatile-disk`, it does.
//!
//! Invariants:
//! - written bytes and sizes reach the real file only in [`DiskFile::sync`] of that file;
//! - creations, renames and removals reach the real directory only in [`Disk::sync_dir`] of that
//!   directory, in their original order, and each rename is atomic;
//! - the two are independent. A synced file with an unsynced name lives in a hidden directory,
//!   which the next open removes. A synced name with unsynced content is an empty file. A directory
//!   is itself an entry of its parent, so its synced contents are lost unless the parent is synced;
//! - reads see everything, synced or not.
//!
//! A rename between directories becomes durable with the target's `sync_dir`, which first applies
//! the source directory's pending changes, as a journaling file system would. A process killed
//! during a sync leaves a torn write.
//!
//! Memory use is unbounded, because all unsynced data is held in memory. Use it only for tests.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use kvraft_base::{Disk, DiskError, DiskErrorKind, DiskFile};
use parking_lot::Mutex;

use crate::disk::{HIDDEN_DIRECTORY, RealDisk, RealFile, failure, rename, sync_directory};

mod content;

use content::Content;

/// A directory in which only synced data survives the process. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct VolatileDisk {
    shared: Arc<Shared>,
}

// Unwind safety is part of the public API, but `parking_lot`'s locks prevent the automatic impls.
impl std::panic::UnwindSafe for VolatileDisk {}
impl std::panic::RefUnwindSafe for VolatileDisk {}

#[derive(Debug)]
struct Shared {
    real: RealDisk,
    names: Mutex<Names>,
}

impl VolatileDisk {
    /// Opens a directory as [`RealDisk::open`] does, which removes an earlier process's hidden
    /// files.
    ///
    /// # Errors
    /// As [`RealDisk::open`].
    pub(crate) fn open(directory: &Path) -> Result<Self, DiskError> {
        let real = RealDisk::open(directory)?;
        let hidden_directory = real.path().join(HIDDEN_DIRECTORY);
        fs::create_dir(&hidden_directory)
            .map_err(|error| failure("create directory", &hidden_directory, &error))?;
        let names = Names::read(&real, hidden_directory)?;
        Ok(Self { shared: Arc::new(Shared { real, names: Mutex::new(names) }) })
    }

    pub(crate) fn real(&self) -> &RealDisk {
        &self.shared.real
    }

    fn missing(&self, operation: &'static str, path: &str) -> DiskError {
        DiskError {
            kind: DiskErrorKind::NotFound,
            operation,
            path: self.shared.real.full(path).display().to_string(),
            detail: "no such file or directory".to_owned(),
        }
    }
}

impl Disk for VolatileDisk {
    fn handle(&self) -> Box<dyn Disk> {
        Box::new(self.clone())
    }

    fn open(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
        let names = self.shared.names.lock();
        let node = names.visible.get(path).ok_or_else(|| self.missing("open", path))?;
        node.content.lock().load(&node.location.lock())?;
        Ok(Box::new(VolatileFile { node: Arc::clone(node) }))
    }

    fn create(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
        let mut names = self.shared.names.lock();
        if !names.locations.contains_key(parent(path)) {
            return Err(self.missing("create", path));
        }
        if let Some(node) = names.visible.get(path) {
            node.content.lock().load(&node.location.lock())?;
            node.content.lock().set_len(0)?;
            return Ok(Box::new(VolatileFile { node: Arc::clone(node) }));
        }
        let location = names.next_hidden_path();
        let content = Content::new(RealFile::create(location.clone())?);
        let node = Arc::new(Node { content: Mutex::new(content), location: Mutex::new(location) });
        names.visible.insert(path.to_owned(), Arc::clone(&node));
        names.pending.push(Change::Link { path: path.to_owned(), node: Arc::clone(&node) });
        Ok(Box::new(VolatileFile { node }))
    }

    fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        let mut names = self.shared.names.lock();
        if names.locations.contains_key(path) {
            return Ok(());
        }
        let location = names.next_hidden_path();
        fs::create_dir(&location)
            .map_err(|error| failure("create directory", &location, &error))?;
        names.locations.insert(path.to_owned(), location);
        names.pending.push(Change::MakeDir { path: path.to_owned() });
        Ok(())
    }

    fn rename(&self, source: &str, target: &str) -> Result<(), DiskError> {
        let mut names = self.shared.names.lock();
        if !names.visible.contains_key(source) || !names.locations.contains_key(parent(target)) {
            return Err(self.missing("rename", source));
        }
        if source == target {
            return Ok(());
        }
        let node = names.visible.remove(source).expect("looked up above");
        names.visible.insert(target.to_owned(), Arc::clone(&node));
        let source = source.to_owned();
        let target = target.to_owned();
        names.pending.push(Change::Rename { source, target, node });
        Ok(())
    }

    fn remove(&self, path: &str) -> Result<(), DiskError> {
        let mut names = self.shared.names.lock();
        names.visible.remove(path).ok_or_else(|| self.missing("remove", path))?;
        names.pending.push(Change::Remove { path: path.to_owned() });
        Ok(())
    }

    fn list(&self, dir: &str) -> Result<Vec<String>, DiskError> {
        let names = self.shared.names.lock();
        if !names.locations.contains_key(dir) {
            return Err(self.missing("list", dir));
        }
        let paths = names.visible.keys().chain(names.locations.keys());
        let inside = paths.filter(|path| !path.is_empty() && parent(path) == dir);
        let listed: BTreeSet<String> = inside.map(|path| last_name(path).to_owned()).collect();
        Ok(listed.into_iter().collect())
    }

    fn sync_dir(&self, dir: &str) -> Result<(), DiskError> {
        let mut names = self.shared.names.lock();
        if !names.locations.contains_key(dir) {
            return Err(self.missing("sync directory", dir));
        }
        names.publish(dir)
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        self.shared.real.free_bytes()
    }
}

/// A file's content, and the path of the real file that holds its synced bytes. Like an inode, it
/// survives the file's removal while a handle is open.
#[derive(Debug)]
struct Node {
    content: Mutex<Content>,
    location: Mutex<PathBuf>,
}

impl Drop for Node {
    fn drop(&mut self) {
        let location = self.location.get_mut();
        if location.iter().any(|part| part == HIDDEN_DIRECTORY) {
            // The file is hidden and no longer used, so delete it. If that fails, it is deleted
            // when the disk is next opened.
            fs::remove_file(location).ok();
        }
    }
}

#[derive(Debug)]
struct VolatileFile {
    node: Arc<Node>,
}

impl DiskFile for VolatileFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.node.content.lock().read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.node.content.lock().write_at(offset, bytes)
    }

    fn size(&self) -> Result<u64, DiskError> {
        Ok(self.node.content.lock().size())
    }

    fn set_len(&self, size: u64) -> Result<(), DiskError> {
        self.node.content.lock().set_len(size)
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.node.content.lock().sync()
    }
}

/// A directory change that is not synced yet.
#[derive(Debug)]
enum Change {
    Link { path: String, node: Arc<Node> },
    Rename { source: String, target: String, node: Arc<Node> },
    Remove { path: String },
    MakeDir { path: String },
}

impl Change {
    /// The directory whose sync makes the change durable.
    fn directory(&self) -> &str {
        match self {
            Self::Link { path, .. } | Self::Remove { path } | Self::MakeDir { path } => {
                parent(path)
            }
            Self::Rename { target, .. } => parent(target),
        }
    }
}

/// The directory tree as callers see it, the tree that would survive a power loss, and the unsynced
/// changes between them.
#[derive(Debug)]
struct Names {
    visible: BTreeMap<String, Arc<Node>>,
    /// The files that would survive a power loss, provided that their directory does.
    durable: BTreeMap<String, Arc<Node>>,
    /// The real path of every visible directory, including "".
    locations: BTreeMap<String, PathBuf>,
    pending: Vec<Change>,
    hidden_directory: PathBuf,
    hidden_count: u64,
}

impl Names {
    /// Loads the directory tree from the real disk, as an earlier process left it.
    fn read(real: &RealDisk, hidden_directory: PathBuf) -> Result<Self, DiskError> {
        let root = real.path().to_path_buf();
        let mut names = Self {
            visible: BTreeMap::new(),
            durable: BTreeMap::new(),
            locations: BTreeMap::from([(String::new(), root)]),
            pending: Vec::new(),
            hidden_directory,
            hidden_count: 0,
        };
        for name in real.list("")? {
            let full = real.full(&name);
            if full.is_dir() {
                for inner in real.list(&name)? {
                    names.add_durable(format!("{name}/{inner}"), full.join(inner));
                }
                names.locations.insert(name, full);
            } else {
                names.add_durable(name, full);
            }
        }
        Ok(names)
    }

    fn add_durable(&mut self, path: String, location: PathBuf) {
        let content = Mutex::new(Content::default());
        let node = Arc::new(Node { content, location: Mutex::new(location) });
        self.visible.insert(path.clone(), Arc::clone(&node));
        self.durable.insert(path, node);
    }

    /// Returns an unused path in the hidden directory, whose files are deleted when the disk is
    /// next opened.
    fn next_hidden_path(&mut self) -> PathBuf {
        self.hidden_count += 1;
        self.hidden_directory.join(self.hidden_count.to_string())
    }

    fn real_path(&self, path: &str) -> PathBuf {
        let location = self.locations.get(parent(path));
        location.expect("the parent directory exists").join(last_name(path))
    }

    /// Applies a directory's pending changes in order, and makes them durable.
    fn publish(&mut self, dir: &str) -> Result<(), DiskError> {
        let dirs = self.published_together(dir);
        for change in std::mem::take(&mut self.pending) {
            if dirs.contains(change.directory()) {
                self.apply(change)?;
            } else {
                self.pending.push(change);
            }
        }
        for dir in dirs {
            sync_directory(&self.locations[&dir])?;
        }
        Ok(())
    }

    /// Returns the directories to sync together: `dir`, and the source directories of pending
    /// renames into it.
    fn published_together(&self, dir: &str) -> BTreeSet<String> {
        let mut dirs = BTreeSet::from([dir.to_owned()]);
        // Iterate from newest to oldest, so that one pass also finds indirect sources, such as `a`
        // in the renames `a -> b`, `b -> dir`.
        for change in self.pending.iter().rev() {
            if let Change::Rename { source, target, .. } = change
                && dirs.contains(parent(target))
            {
                dirs.insert(parent(source).to_owned());
            }
        }
        dirs
    }

    /// Performs a change on the real disk, without a sync.
    fn apply(&mut self, change: Change) -> Result<(), DiskError> {
        match change {
            Change::Link { path, node } => self.publish_file(path, &node),
            Change::Rename { source, target, node } => {
                let is_durable = self.durable.get(&source).is_some_and(|it| Arc::ptr_eq(it, &node));
                if !is_durable {
                    return self.publish_file(target, &node);
                }
                self.preserve_if_open(&target)?;
                let location = self.real_path(&target);
                rename(&self.real_path(&source), &location)?;
                self.durable.remove(&source);
                *node.location.lock() = location;
                self.durable.insert(target, node);
                Ok(())
            }
            Change::Remove { path } => {
                self.preserve_if_open(&path)?;
                if self.durable.remove(&path).is_none() {
                    return Ok(());
                }
                let location = self.real_path(&path);
                fs::remove_file(&location).map_err(|error| failure("remove", &location, &error))
            }
            Change::MakeDir { path } => self.publish_directory(&path),
        }
    }

    /// Gives a file its durable name, and atomically replaces any file with that name.
    fn publish_file(&mut self, path: String, node: &Arc<Node>) -> Result<(), DiskError> {
        self.preserve_if_open(&path)?;
        let location = self.real_path(&path);
        let mut source = node.location.lock().clone();
        if self.durable.values().any(|it| Arc::ptr_eq(it, node)) {
            // The file has another durable name, which must survive until its removal is synced. So
            // rename a new hard link instead of the file itself.
            let second = self.next_hidden_path();
            link(&source, &second)?;
            source = second;
        }
        rename(&source, &location)?;
        *node.location.lock() = location;
        self.durable.insert(path, Arc::clone(node));
        Ok(())
    }

    /// Hard-links the file at `path` into the hidden directory if it is still in use, so that its
    /// content survives. Called before `path` is replaced or removed on the real disk.
    fn preserve_if_open(&mut self, path: &str) -> Result<(), DiskError> {
        let hidden = self.next_hidden_path();
        if let Some(node) = self.durable.get(path)
            && Arc::strong_count(node) > 1
        {
            link(&node.location.lock(), &hidden)?;
            *node.location.lock() = hidden;
        }
        Ok(())
    }

    /// Moves a hidden directory to its durable name, and updates the locations of its files.
    fn publish_directory(&mut self, path: &str) -> Result<(), DiskError> {
        let location = self.real_path(path);
        rename(&self.locations[path], &location)?;
        for (inner, node) in &self.durable {
            if parent(inner) == path {
                *node.location.lock() = location.join(last_name(inner));
            }
        }
        self.locations.insert(path.to_owned(), location);
        Ok(())
    }
}

fn link(source: &Path, target: &Path) -> Result<(), DiskError> {
    fs::hard_link(source, target).map_err(|error| failure("link", source, &error))
}

/// The directory of a path; "" is the root.
fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}

/// The name of a path within its directory.
fn last_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

#[cfg(test)]
mod tests;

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
    collections::{BTreeMap, BTreeSet, VecDeque},
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use kvraft_base::{Disk, DiskError, DiskErrorKind, DiskFile};

use crate::disk::{HIDING_PLACE, RealDisk, RealFile, failure, rename, sync_directory};

mod content;

use content::Content;

/// A directory in which only synced data survives the process. Clones share it.
#[derive(Clone, Debug)]
pub struct VolatileDisk {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    real: RealDisk,
    names: Mutex<Names>,
}

impl VolatileDisk {
    /// Opens a directory as [`RealDisk::open`] does, which removes what an earlier process had
    /// hidden.
    ///
    /// # Errors
    /// As [`RealDisk::open`].
    pub fn open(directory: &Path) -> Result<Self, DiskError> {
        let real = RealDisk::open(directory)?;
        let hiding_place = directory.join(HIDING_PLACE);
        fs::create_dir(&hiding_place)
            .map_err(|error| failure("create directory", &hiding_place, &error))?;
        let names = Names::read(&real, hiding_place)?;
        Ok(Self { shared: Arc::new(Shared { real, names: Mutex::new(names) }) })
    }

    fn names(&self) -> MutexGuard<'_, Names> {
        self.shared.names.lock().unwrap_or_else(PoisonError::into_inner)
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
        let names = self.names();
        let node = names.visible.get(path).ok_or_else(|| self.missing("open", path))?;
        node.content().load(&node.place())?;
        Ok(Box::new(VolatileFile { node: Arc::clone(node) }))
    }

    fn create(&self, path: &str) -> Result<Box<dyn DiskFile>, DiskError> {
        let mut names = self.names();
        if !names.places.contains_key(parent(path)) {
            return Err(self.missing("create", path));
        }
        if let Some(node) = names.visible.get(path) {
            node.content().load(&node.place())?;
            node.content().set_len(0)?;
            return Ok(Box::new(VolatileFile { node: Arc::clone(node) }));
        }
        let place = names.hide();
        let content = Content::new(RealFile::create(place.clone())?);
        let node = Arc::new(Node { content: Mutex::new(content), place: Mutex::new(place) });
        names.visible.insert(path.to_owned(), Arc::clone(&node));
        names.pending.push(Change::Link { path: path.to_owned(), node: Arc::clone(&node) });
        Ok(Box::new(VolatileFile { node }))
    }

    fn create_dir(&self, path: &str) -> Result<(), DiskError> {
        let mut names = self.names();
        if names.places.contains_key(path) {
            return Ok(());
        }
        let place = names.hide();
        fs::create_dir(&place).map_err(|error| failure("create directory", &place, &error))?;
        names.places.insert(path.to_owned(), place);
        names.pending.push(Change::MakeDir { path: path.to_owned() });
        Ok(())
    }

    fn rename(&self, source: &str, target: &str) -> Result<(), DiskError> {
        let mut names = self.names();
        if !names.visible.contains_key(source) || !names.places.contains_key(parent(target)) {
            return Err(self.missing("rename", source));
        }
        if source == target {
            return Ok(());
        }
        let node = names.visible.remove(source).expect("looked up above");
        names.visible.insert(target.to_owned(), Arc::clone(&node));
        let (source, target) = (source.to_owned(), target.to_owned());
        names.pending.push(Change::Rename { source, target, node });
        Ok(())
    }

    fn remove(&self, path: &str) -> Result<(), DiskError> {
        let mut names = self.names();
        names.visible.remove(path).ok_or_else(|| self.missing("remove", path))?;
        names.pending.push(Change::Remove { path: path.to_owned() });
        Ok(())
    }

    fn list(&self, dir: &str) -> Result<Vec<String>, DiskError> {
        let names = self.names();
        if !names.places.contains_key(dir) {
            return Err(self.missing("list", dir));
        }
        let paths = names.visible.keys().chain(names.places.keys());
        let inside = paths.filter(|path| !path.is_empty() && parent(path) == dir);
        let listed: BTreeSet<String> = inside.map(|path| last_name(path).to_owned()).collect();
        Ok(listed.into_iter().collect())
    }

    fn sync_dir(&self, dir: &str) -> Result<(), DiskError> {
        let mut names = self.names();
        if !names.places.contains_key(dir) {
            return Err(self.missing("sync directory", dir));
        }
        names.publish(dir)
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        self.shared.real.free_bytes()
    }
}

/// A file's content, and the real path of its synced part. It outlives its names.
#[derive(Debug)]
struct Node {
    content: Mutex<Content>,
    place: Mutex<PathBuf>,
}

impl Node {
    fn content(&self) -> MutexGuard<'_, Content> {
        self.content.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn place(&self) -> PathBuf {
        self.place.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn move_to(&self, place: PathBuf) {
        *self.place.lock().unwrap_or_else(PoisonError::into_inner) = place;
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let place = self.place();
        if place.iter().any(|part| part == HIDING_PLACE) {
            // The file has no name any more. If removal fails, the next open removes it.
            fs::remove_file(&place).ok();
        }
    }
}

#[derive(Debug)]
struct VolatileFile {
    node: Arc<Node>,
}

impl DiskFile for VolatileFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.node.content().read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.node.content().write_at(offset, bytes)
    }

    fn size(&self) -> Result<u64, DiskError> {
        Ok(self.node.content().size())
    }

    fn set_len(&self, size: u64) -> Result<(), DiskError> {
        self.node.content().set_len(size)
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.node.content().sync()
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

/// The visible names, the durable names, and the pending changes between them.
#[derive(Debug)]
struct Names {
    visible: BTreeMap<String, Arc<Node>>,
    /// The files that would survive a power loss, provided that their directory does.
    durable: BTreeMap<String, Arc<Node>>,
    /// The real path of every visible directory, including "".
    places: BTreeMap<String, PathBuf>,
    pending: Vec<Change>,
    hiding_place: PathBuf,
    hidden_count: u64,
}

impl Names {
    /// Loads the durable names that an earlier process left.
    fn read(real: &RealDisk, hiding_place: PathBuf) -> Result<Self, DiskError> {
        let root = real.path().to_path_buf();
        let mut names = Self {
            visible: BTreeMap::new(),
            durable: BTreeMap::new(),
            places: BTreeMap::from([(String::new(), root)]),
            pending: Vec::new(),
            hiding_place,
            hidden_count: 0,
        };
        for name in real.list("")? {
            let full = real.full(&name);
            if full.is_dir() {
                for inner in real.list(&name)? {
                    names.found(format!("{name}/{inner}"), full.join(inner));
                }
                names.places.insert(name, full);
            } else {
                names.found(name, full);
            }
        }
        Ok(names)
    }

    fn found(&mut self, path: String, place: PathBuf) {
        let content = Mutex::new(Content::default());
        let node = Arc::new(Node { content, place: Mutex::new(place) });
        self.visible.insert(path.clone(), Arc::clone(&node));
        self.durable.insert(path, node);
    }

    /// Returns a new hidden path, which the next open removes.
    fn hide(&mut self) -> PathBuf {
        self.hidden_count += 1;
        self.hiding_place.join(self.hidden_count.to_string())
    }

    fn real_path(&self, path: &str) -> PathBuf {
        let place = self.places.get(parent(path));
        place.expect("names are made in visible directories only").join(last_name(path))
    }

    /// Applies a directory's pending changes in order, and makes them durable.
    fn publish(&mut self, dir: &str) -> Result<(), DiskError> {
        let dirs = self.published_together(dir);
        let mut changes = VecDeque::from(std::mem::take(&mut self.pending));
        while let Some(change) = changes.pop_front() {
            if dirs.contains(change.directory()) {
                self.carry_out(change)?;
            } else {
                self.pending.push(change);
            }
        }
        for dir in dirs {
            sync_directory(&self.places[&dir])?;
        }
        Ok(())
    }

    /// The directory and those from which files were renamed into it.
    fn published_together(&self, dir: &str) -> BTreeSet<String> {
        let mut dirs = BTreeSet::from([dir.to_owned()]);
        // Iterate backwards to follow chains of renames, and only once so that it terminates.
        for change in self.pending.iter().rev() {
            if let Change::Rename { source, target, .. } = change
                && dirs.contains(parent(target))
            {
                dirs.insert(parent(source).to_owned());
            }
        }
        dirs
    }

    fn carry_out(&mut self, change: Change) -> Result<(), DiskError> {
        match change {
            Change::Link { path, node } => self.put(path, &node),
            Change::Rename { source, target, node } => {
                let there = self.durable.get(&source).is_some_and(|it| Arc::ptr_eq(it, &node));
                if !there {
                    return self.put(target, &node);
                }
                self.keep_aside(&target)?;
                let place = self.real_path(&target);
                rename(&self.real_path(&source), &place)?;
                self.durable.remove(&source);
                node.move_to(place);
                self.durable.insert(target, node);
                Ok(())
            }
            Change::Remove { path } => {
                self.keep_aside(&path)?;
                if self.durable.remove(&path).is_none() {
                    return Ok(());
                }
                let place = self.real_path(&path);
                fs::remove_file(&place).map_err(|error| failure("remove", &place, &error))
            }
            Change::MakeDir { path } => self.put_directory(&path),
        }
    }

    /// Gives a file its durable name, replacing atomically what was there.
    fn put(&mut self, path: String, node: &Arc<Node>) -> Result<(), DiskError> {
        self.keep_aside(&path)?;
        let place = self.real_path(&path);
        let mut source = node.place();
        if self.durable.values().any(|it| Arc::ptr_eq(it, node)) {
            // It keeps its other name until the change that removes that one.
            let second = self.hide();
            link(&source, &second)?;
            source = second;
        }
        rename(&source, &place)?;
        node.move_to(place);
        self.durable.insert(path, Arc::clone(node));
        Ok(())
    }

    /// Preserves a file in the hidden directory if it is still in use. Called before its durable
    /// name is replaced or removed.
    fn keep_aside(&mut self, path: &str) -> Result<(), DiskError> {
        let hidden = self.hide();
        if let Some(node) = self.durable.get(path)
            && 1 < Arc::strong_count(node)
        {
            link(&node.place(), &hidden)?;
            node.move_to(hidden);
        }
        Ok(())
    }

    fn put_directory(&mut self, path: &str) -> Result<(), DiskError> {
        let place = self.real_path(path);
        rename(&self.places[path], &place)?;
        for (inner, node) in &self.durable {
            if parent(inner) == path {
                node.move_to(place.join(last_name(inner)));
            }
        }
        self.places.insert(path.to_owned(), place);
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

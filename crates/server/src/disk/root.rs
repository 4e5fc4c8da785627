//! A data directory as it was opened: its handle, those of its subdirectories, and its lock.

use std::{
    collections::BTreeMap,
    fs::{File, TryLockError},
    io::{self, Read, Write},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use kvraft_base::{DiskError, DiskErrorKind};
use rustix::fs::{CWD, OFlags};

use super::{
    LOCK_FILE,
    directory::{Directory, Lookup, look_up},
    failure,
    file_lock::UnlockOnDrop,
    own_files::is_lock,
};

#[derive(Debug)]
pub(super) struct Root {
    pub(super) path: PathBuf,
    /// `path`, independent of later changes of the working directory.
    absolute_path: PathBuf,
    pub(super) directory: Arc<Directory>,
    /// The subdirectories that were used, by name.
    children: Mutex<BTreeMap<String, Arc<Directory>>>,
    /// The locked file `LOCK`. `None` in read-only mode.
    lock: Option<Mutex<UnlockOnDrop>>,
}

fn acquire<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Root {
    pub(super) fn open(path: &Path) -> Result<Self, DiskError> {
        let failed = |error| failure("open", path, &error);
        Ok(Self {
            path: path.to_path_buf(),
            directory: Arc::new(Directory::open(path).map_err(failed)?),
            absolute_path: std::path::absolute(path).map_err(failed)?,
            children: Mutex::default(),
            lock: None,
        })
    }

    pub(super) fn locked(self) -> Result<Self, DiskError> {
        Ok(Self { lock: Some(Mutex::new(self.take_lock()?)), ..self })
    }

    pub(super) fn is_locked(&self) -> bool {
        self.lock.is_some()
    }

    /// The subdirectory `name`, or this directory for "". The name is resolved only once, unless
    /// the subdirectory is deleted.
    pub(super) fn child(&self, name: &str) -> io::Result<Arc<Directory>> {
        if name.is_empty() {
            return Ok(Arc::clone(&self.directory));
        }
        let mut children = acquire(&self.children);
        if let Some(child) = children.get(name).filter(|child| !child.is_deleted()) {
            return Ok(Arc::clone(child));
        }
        let child = Arc::new(Directory::open_in(&*self.directory, name.as_ref())?);
        children.insert(name.to_owned(), Arc::clone(&child));
        Ok(child)
    }

    pub(super) fn create_child(&self, name: &str) -> io::Result<()> {
        if self.directory.create_dir(name)? {
            acquire(&self.children).remove(name);
        }
        Ok(())
    }

    /// Fails unless this process may change the directory.
    pub(super) fn check_writable(
        &self,
        operation: &'static str,
        path: &Path,
    ) -> Result<(), DiskError> {
        let (kind, detail) = match &self.lock {
            None => (DiskErrorKind::Denied, "the data directory was opened read-only"),
            Some(lock) if self.look_up_lock(&acquire(lock)) == Lookup::Other => {
                (DiskErrorKind::Locked, LOCK_REPLACED)
            }
            Some(_) => return Ok(()),
        };
        Err(DiskError { kind, operation, path: path.display().to_string(), detail: detail.into() })
    }

    fn look_up_lock(&self, lock: &File) -> Lookup {
        look_up(&*self.directory, LOCK_FILE, lock)
    }

    /// See [`super::RealDisk::check_location`].
    pub(super) fn check_location(&self) -> Result<(), DiskError> {
        let moved = |path: &Path| failure("check", path, &io::Error::other(MOVED));
        if look_up(CWD, &self.absolute_path, &*self.directory) != Lookup::Same {
            return Err(moved(&self.path));
        }
        let children = acquire(&self.children).clone();
        for (name, child) in children {
            // The store restores a deleted subdirectory.
            if look_up(&*self.directory, &name, &*child) != Lookup::Same && !child.is_deleted() {
                return Err(moved(&self.path.join(name)));
            }
        }
        // Without the lock file, a second process could lock the directory too.
        if let Some(mut lock) = self.lock.as_ref().map(acquire)
            && self.look_up_lock(&lock) == Lookup::Missing
            && let Ok(new) = self.take_lock()
        {
            *lock = new;
            tracing::warn!(path = %self.path.display(), "recreated the deleted file LOCK");
        }
        self.check_writable("check", &self.path)
    }

    /// Locks the directory. The error names the current holder.
    fn take_lock(&self) -> Result<UnlockOnDrop, DiskError> {
        let failed = |error| failure("lock", &self.path.join(LOCK_FILE), &error);
        // Do not truncate: until this process has the lock, the file must keep the current holder's
        // process id.
        let flags = OFlags::RDWR | OFlags::CREATE;
        let mut lock = self.directory.open_file(LOCK_FILE, flags).map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(locked_error(&self.path, &mut lock)),
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        let mut lock = UnlockOnDrop(lock);
        // Another program's file serves as the lock too, and keeps its contents.
        if !is_lock(&self.absolute_path.join(LOCK_FILE)) {
            return Ok(lock);
        }
        // Overwrite first and truncate afterwards, which needs no free space. On a full disk, a new
        // file stays empty, but the lock still works.
        let holder = format!("{}\n", std::process::id());
        let size = holder.len() as u64;
        let written = lock.0.write_all(holder.as_bytes()).and_then(|()| lock.set_len(size));
        match written.map_err(failed) {
            Err(error) if error.kind != DiskErrorKind::Full => Err(error),
            Ok(()) | Err(_) => Ok(lock),
        }
    }
}

const MOVED: &str = "the path no longer leads to the directory that this server opened: it was \
                     deleted or moved, or a volume was mounted or unmounted. Start the server \
                     again once the right volume is mounted";
const LOCK_REPLACED: &str = "the file LOCK was replaced, so another process may be using this data \
                             directory. Run only one server on it";

/// Builds the error for a locked directory, with the holder's process id if known.
fn locked_error(directory: &Path, lock: &mut File) -> DiskError {
    let mut holder = String::new();
    let is_readable = lock.take(32).read_to_string(&mut holder).is_ok();
    let holder = match holder.trim().parse::<u32>() {
        Ok(pid) if is_readable => format!(" (pid {pid})"),
        _ => String::new(),
    };
    DiskError {
        kind: DiskErrorKind::Locked,
        operation: "lock",
        path: directory.display().to_string(),
        detail: format!("another process{holder} is using this data directory"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_released_while_a_child_process_has_a_copy_of_its_descriptor() {
        let directory = tempfile::tempdir().unwrap();
        let lock = || Root::open(directory.path()).unwrap().locked();
        let root = lock().unwrap();
        let _inherited = acquire(root.lock.as_ref().unwrap()).try_clone().unwrap();
        assert_eq!(lock().unwrap_err().kind, DiskErrorKind::Locked);
        drop(root);
        lock().unwrap();
    }
}

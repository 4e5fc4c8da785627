//! The directory of a running seed.
//!
//! A program may store its paths, so all runs of a seed use the same directory, one at a time. They
//! reach it through a link in the system's temporary directory, because the path of a Unix socket
//! is limited to 107 bytes.

use std::{
    env,
    fs::{self, File},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    io::{self, ErrorKind},
    os::unix::fs::{MetadataExt as _, symlink},
    path::{Path, PathBuf},
};

use super::DIRECTORY_PREFIX;

/// Each failed attempt means that another process has finished a run of the same seed.
const ATTEMPT_COUNT_MAX: usize = 10_000;

pub(super) struct Workspace {
    directory: PathBuf,
    /// `None` if the temporary directory is not writable.
    link: Option<PathBuf>,
    _lock: File,
}

impl Workspace {
    /// Creates the empty directory of `seed`. Waits while another process uses it.
    pub(super) fn create(parent: &Path, seed: u64) -> io::Result<Self> {
        let directory = parent.join(format!("{DIRECTORY_PREFIX}seed-{seed}"));
        for _ in 0..ATTEMPT_COUNT_MAX {
            match lock_empty(&directory) {
                Ok(Some(lock)) => {
                    let link = create_link(&directory).ok();
                    return Ok(Self { directory, link, _lock: lock });
                }
                Ok(None) => {}
                // The previous holder has moved the directory meanwhile.
                Err(error)
                    if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::AlreadyExists) => {}
                Err(error) => return Err(error),
            }
        }
        Err(ErrorKind::ResourceBusy.into())
    }

    /// The path that the run uses.
    pub(super) fn path(&self) -> &Path {
        self.link.as_ref().unwrap_or(&self.directory)
    }

    /// Replaces the empty directory `destination` with this one.
    pub(super) fn move_to(self, destination: &Path) -> io::Result<()> {
        if let Some(link) = self.link.as_ref().filter(|link| link.is_symlink()) {
            fs::remove_file(link)?;
        }
        fs::rename(&self.directory, destination)
    }
}

/// Creates and locks `directory`. Returns `None` if the caller must retry: the previous holder has
/// moved the directory, or has left files, which this function deletes.
fn lock_empty(directory: &Path) -> io::Result<Option<File>> {
    fs::create_dir_all(directory)?;
    let lock = File::open(directory)?;
    lock.lock()?;
    if fs::metadata(directory)?.ino() != lock.metadata()?.ino() {
        return Ok(None);
    }
    if fs::read_dir(directory)?.next().is_some() {
        fs::remove_dir_all(directory)?;
        return Ok(None);
    }
    Ok(Some(lock))
}

fn create_link(directory: &Path) -> io::Result<PathBuf> {
    let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(directory);
    let link = std::path::absolute(env::temp_dir())?.join(format!("kvraft-{hash:016x}"));
    // A killed test leaves its link behind.
    if link.is_symlink() {
        fs::remove_file(&link)?;
    }
    symlink(directory, &link)?;
    Ok(link)
}

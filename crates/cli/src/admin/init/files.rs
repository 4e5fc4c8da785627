//! Writes private files, and keeps those that it replaces.
//!
//! Invariants:
//! - a file has its mode and its owner before it has its contents;
//! - a file is replaced atomically, and only after a durable copy of it is in `previous`;
//! - all files of a batch are on disk before the first one is replaced, so that a full disk cannot
//!   leave a new certificate beside an old key.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, fchown, lchown},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use kvraft_input::Limit;
use tempfile::NamedTempFile;

/// Relative paths and contents, in the order in which they take effect.
pub(super) type Files = Vec<(PathBuf, String)>;

#[derive(Clone, Copy)]
pub(super) struct Owner {
    pub(super) user: u32,
    pub(super) group: u32,
}

/// Writes the files of one command below a folder.
pub(super) struct Writer {
    folder: PathBuf,
    /// `None` is the current user.
    owner: Option<Owner>,
    /// The folder for the replaced files. It is created with the first of them.
    previous: PathBuf,
    /// The owner of the replaced files. It is never a service's user, who could use a symbolic link
    /// to obtain a copy of any file.
    previous_owner: Option<Owner>,
}

impl Writer {
    /// After a command under `sudo`, the owner of `folder` can still read all its files.
    pub(super) fn new(folder: &Path) -> Self {
        let is_root = rustix::process::geteuid().is_root();
        let metadata = if is_root { folder.metadata().ok() } else { None };
        let owner = metadata.map(|it| Owner { user: it.uid(), group: it.gid() });
        let mut candidates = (1..u32::MAX).map(|number| folder.join(format!("previous/{number}")));
        let previous = candidates.find(|path| !path.exists()).expect("a number is unused");
        Self { folder: folder.to_owned(), owner, previous, previous_owner: owner }
    }

    /// Gives the new files to a service's user.
    pub(super) fn for_service(folder: &Path, owner: Owner) -> Self {
        Self { owner: Some(owner), previous_owner: None, ..Self::new(folder) }
    }

    /// Writes those of `files` that are missing or differ.
    pub(super) fn write(&self, files: &[(PathBuf, String)]) -> Result<()> {
        let mut staged = Vec::new();
        for (name, text) in files {
            let path = self.folder.join(name);
            match read_optional(&path)? {
                Some(old) if old == *text => continue,
                Some(old) => {
                    let copy = self.previous.join(name);
                    commit(stage(&copy, &old, self.previous_owner)?, &copy)?;
                }
                None => {}
            }
            staged.push((stage(&path, text, self.owner)?, path));
        }
        staged.into_iter().try_for_each(|(file, path)| commit(file, &path))
    }

    /// Moves a subfolder to `previous`, if it exists.
    pub(super) fn retire(&self, name: &str) -> Result<()> {
        let path = self.folder.join(name);
        if !path.exists() {
            return Ok(());
        }
        let moved = create_folder(&self.previous, self.previous_owner);
        let moved = moved.and_then(|()| fs::rename(&path, self.previous.join(name)));
        moved.with_context(|| format!("cannot move {}", path.display()))
    }

    pub(super) fn report_replaced(&self) {
        if self.previous.exists() {
            println!("The replaced files are in {}.", self.previous.display());
        }
    }
}

fn stage(path: &Path, text: &str, owner: Option<Owner>) -> Result<NamedTempFile> {
    let write = || -> io::Result<_> {
        create_folder(parent_of(path), owner)?;
        // A temporary file has the mode 0600.
        let mut file = NamedTempFile::new_in(parent_of(path))?;
        if let Some(Owner { user, group }) = owner {
            fchown(&file, Some(user), Some(group))?;
        }
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        Ok(file)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

fn create_folder(path: &Path, owner: Option<Owner>) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    create_folder(parent_of(path), owner)?;
    DirBuilder::new().mode(0o700).create(path)?;
    if let Some(Owner { user, group }) = owner {
        lchown(path, Some(user), Some(group))?;
    }
    sync_parent(path)
}

fn commit(file: NamedTempFile, path: &Path) -> Result<()> {
    let renamed = file.persist(path).map_err(|failure| failure.error);
    let synced = renamed.and_then(|_| sync_parent(path));
    synced.with_context(|| format!("cannot write {}", path.display()))
}

pub(super) fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

pub(super) fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent_of(path))?.sync_all()
}

pub(super) fn read(path: &Path) -> Result<String> {
    Limit::CONFIG.read_text(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Returns `None` if the file does not exist.
pub(super) fn read_optional(path: &Path) -> Result<Option<String>> {
    match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        _ => read(path).map(Some),
    }
}

/// Durably removes a file, if it exists.
pub(super) fn remove(path: &Path) -> Result<()> {
    if !path.exists() {
        return Ok(());
    }
    let removed = fs::remove_file(path).and_then(|()| sync_parent(path));
    removed.with_context(|| format!("cannot delete {}", path.display()))
}

//! Distinguishes the files of an unfinished restore from all others.

use std::{
    fs::{self, DirEntry},
    io,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use kvraft_server::LOCK_FILE;
use kvraft_store::{LOST_AND_FOUND, RESTORE_MARKER_PATH, is_journal_name, is_records_name};

use crate::file;

/// The store writes this into the marker before it creates any other file.
pub(super) const MARKER_TEXT: &[u8] = b"A restore into this directory has not finished.\n";

/// The entries of a data directory.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) has_marker: bool,
    has_marker_text: bool,
    has_lock: bool,
    /// The data files that a restore creates, if this directory is from a restore.
    files: Vec<PathBuf>,
    /// The folders that hold nothing but some of `files`.
    folders: Vec<PathBuf>,
    /// The entries that no unfinished restore has.
    pub(super) foreign: Vec<PathBuf>,
}

impl Contents {
    pub(super) fn read(directory: &Path) -> Result<Self> {
        let mut contents = Self::default();
        for entry in list(directory)? {
            let path = entry.path();
            let kind = entry.file_type()?;
            match entry.file_name().to_str().unwrap_or_default() {
                LOST_AND_FOUND => {}
                LOCK_FILE if file::is_lock(&path)? => contents.has_lock = true,
                RESTORE_MARKER_PATH => contents.add_marker(path)?,
                "identity.new" | "table" | "table.new" if kind.is_file() => {
                    contents.files.push(path);
                }
                "journal" if kind.is_dir() => contents.add_folder(path, is_journal_name)?,
                "records" if kind.is_dir() => contents.add_folder(path, is_records_name)?,
                _ => contents.foreign.push(path),
            }
        }
        Ok(contents)
    }

    fn add_marker(&mut self, path: PathBuf) -> Result<()> {
        match file::read_small(&path, MARKER_TEXT.len())? {
            // A crash can leave the marker empty, or filled with zeroes.
            Some(text) if text == MARKER_TEXT || text.iter().all(|byte| *byte == 0) => {
                self.has_marker = true;
                self.has_marker_text = text == MARKER_TEXT;
            }
            _ => self.foreign.push(path),
        }
        Ok(())
    }

    fn add_folder(&mut self, folder: PathBuf, is_store_name: fn(&str) -> bool) -> Result<()> {
        let foreign_count = self.foreign.len();
        for entry in list(&folder)? {
            let has_store_name = entry.file_name().to_str().is_some_and(is_store_name);
            match has_store_name && entry.file_type()?.is_file() {
                true => self.files.push(entry.path()),
                false => self.foreign.push(entry.path()),
            }
        }
        if self.foreign.len() == foreign_count {
            self.folders.push(folder);
        }
        Ok(())
    }

    fn has_data(&self) -> bool {
        !self.files.is_empty() || !self.folders.is_empty()
    }

    /// Whether the directory holds at most the lock and the marker.
    pub(super) fn is_bare(&self) -> bool {
        !self.has_data() && self.foreign.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.is_bare() && !self.has_marker && !self.has_lock
    }

    /// Whether a restore has created every entry. An empty marker alone proves nothing about data.
    pub(super) fn is_unfinished_restore(&self) -> bool {
        let owns_data = self.has_marker_text || !self.has_data();
        self.has_marker && owns_data && self.foreign.is_empty()
    }

    /// Removes the restored data. The marker, the lock and foreign entries stay.
    pub(super) fn remove_data(&self) -> Result<()> {
        for path in &self.files {
            fs::remove_file(path).with_context(|| format!("removing {}", path.display()))?;
        }
        for path in &self.folders {
            fs::remove_dir(path).with_context(|| format!("removing {}", path.display()))?;
        }
        Ok(())
    }
}

fn list(directory: &Path) -> Result<Vec<DirEntry>> {
    let entries: io::Result<_> = fs::read_dir(directory).and_then(Iterator::collect);
    entries.with_context(|| format!("listing {}", directory.display()))
}

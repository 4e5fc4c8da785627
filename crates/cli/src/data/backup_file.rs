//! Writes backup files atomically.
//!
//! Invariants: the file gets its final name only when it is complete and durable, and replaces an
//! existing file only on request.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use indicatif::{HumanBytes, ProgressBar};
use kvraft_base::{Disk as _, DiskFile};
use kvraft_server::RealDisk;

/// Size of a SHA-256 digest.
pub(crate) const SUM_SIZE_BYTES: usize = 32;

/// A partial file with a temporary name.
pub(crate) struct Unfinished {
    wanted: PathBuf,
    part: PathBuf,
    overwrites: bool,
    pub(crate) file: Box<dyn DiskFile>,
}

impl Unfinished {
    pub(crate) fn create(wanted: &Path, overwrites: bool) -> Result<Self> {
        refuse_existing(wanted, overwrites)?;
        let mut part = wanted.as_os_str().to_owned();
        part.push(format!(".{}.part", std::process::id()));
        let part = PathBuf::from(part);
        let file = kvraft_server::create_file(&part)?;
        Ok(Self { wanted: wanted.into(), file, part, overwrites })
    }

    /// Syncs the file and renames it to its final name.
    pub(crate) fn finish(self) -> Result<()> {
        self.file.sync()?;
        refuse_existing(&self.wanted, self.overwrites)?;
        fs::rename(&self.part, &self.wanted)
            .with_context(|| format!("naming {}", self.wanted.display()))?;
        let folder = folder_of(&self.wanted);
        let synced = File::open(folder).and_then(|folder| folder.sync_all());
        synced.with_context(|| format!("syncing {}", folder.display()))
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        // Does nothing after `finish`, which renames the file.
        drop(fs::remove_file(&self.part));
    }
}

fn refuse_existing(wanted: &Path, overwrites: bool) -> Result<()> {
    let path = wanted.display();
    ensure!(!wanted.is_dir(), "{path} is a folder: name a file in it");
    ensure!(
        overwrites || !wanted.exists(),
        "{path} is there already: take another name, or say --overwrite"
    );
    Ok(())
}

pub(crate) fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

/// Opens a file read-only.
pub(crate) fn open(path: &Path) -> Result<Box<dyn DiskFile>> {
    let name = path.file_name().and_then(|name| name.to_str());
    let Some(name) = name else { bail!("{} is no name of a file", path.display()) };
    Ok(RealDisk::inspect(folder_of(path))?.open(name)?)
}

/// Returns a progress callback that advances a bar.
pub(crate) fn advance(bar: &ProgressBar) -> impl FnMut(u64) -> bool {
    |bytes| {
        bar.inc(bytes);
        true
    }
}

/// Creates a byte progress bar, visible only on a terminal.
pub(crate) fn progress(what: &'static str, size: u64) -> ProgressBar {
    let template = "{msg} {bar:30} {bytes} of {total_bytes}, {bytes_per_sec}";
    crate::common::progress::bar(size, template).with_message(what)
}

/// Formats a size in human-readable units.
pub(crate) fn size_text(size: u64) -> String {
    HumanBytes(size).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The final rename could not replace a directory.
    #[test]
    fn a_folder_is_refused_at_once() {
        let refused = Unfinished::create(&std::env::temp_dir(), true).err();
        assert!(refused.is_some_and(|error| error.to_string().contains("is a folder")));
    }
}

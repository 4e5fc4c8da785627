//! A copy of a data directory in memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use anyhow::{Context as _, Result};
use kvraft_harness::remove_folder;

/// Maps each relative path to its contents, or to `None` for a folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Files(pub(crate) BTreeMap<String, Option<Vec<u8>>>);

impl Files {
    pub(crate) fn read(root: &Path) -> Result<Self> {
        let mut files = Self::default();
        let mut folders = vec![root.to_owned()];
        while let Some(folder) = folders.pop() {
            let entries = fs::read_dir(&folder);
            for entry in entries.with_context(|| format!("cannot list {}", folder.display()))? {
                let path = entry?.path();
                let name = path.strip_prefix(root)?.to_string_lossy().into_owned();
                if path.is_dir() {
                    files.0.insert(name, None);
                    folders.push(path);
                } else {
                    files.0.insert(name, Some(fs::read(path)?));
                }
            }
        }
        Ok(files)
    }

    /// Replaces the directory `root` with these files.
    pub(crate) fn write(&self, root: &Path) -> Result<()> {
        remove_folder(root)?;
        fs::create_dir_all(root)?;
        // A folder sorts before its contents.
        for (name, contents) in &self.0 {
            let path = root.join(name);
            let written = match contents {
                Some(bytes) => fs::write(&path, bytes),
                None => fs::create_dir(&path),
            };
            written.with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }

    pub(crate) fn bytes(&self, path: &str) -> Option<&[u8]> {
        self.0.get(path)?.as_deref()
    }

    /// Adds a file and its folders.
    pub(crate) fn insert(&mut self, path: &str, contents: &[u8]) {
        for (end, _) in path.match_indices('/') {
            self.0.insert(path[..end].to_owned(), None);
        }
        self.0.insert(path.to_owned(), Some(contents.to_vec()));
    }

    /// The paths that were added, removed or changed. Every command writes the file `LOCK`.
    pub(crate) fn changes<'a>(&'a self, after: &'a Self) -> BTreeSet<&'a String> {
        let paths = self.0.keys().chain(after.0.keys());
        let changed = paths.filter(|path| self.0.get(*path) != after.0.get(*path));
        changed.filter(|path| !Path::new(path).ends_with("LOCK")).collect()
    }

    /// The file at `path`, or the folder with its contents.
    pub(crate) fn at(&self, path: &str) -> Self {
        let entries = self.0.iter().filter(|(name, _)| Path::new(name).starts_with(path));
        Self(entries.map(|(name, contents)| (name.clone(), contents.clone())).collect())
    }

    /// Makes the file or folder at `path` equal to that of `source`.
    pub(crate) fn replace(&mut self, path: &str, source: &Self) {
        self.0.retain(|name, _| !Path::new(name).starts_with(path));
        self.0.extend(source.at(path).0);
    }

    /// The sorted paths of the entries in `folder`.
    pub(crate) fn list(&self, folder: &str) -> Vec<String> {
        let is_inside = |name: &&String| Path::new(name).parent() == Some(Path::new(folder));
        self.0.keys().filter(is_inside).cloned().collect()
    }
}

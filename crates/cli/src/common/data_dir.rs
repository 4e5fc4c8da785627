//! Validates data directory arguments, and suggests the right path if a parent directory was given.
//!
//! That mistake is easy: `kvraft cluster --data-dir data` creates a directory per server in `data`,
//! with the data directory inside it.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};

/// Maximum search depth.
const DEPTH_MAX: u32 = 2;

/// Fails unless `folder` is a data directory. The error lists any data directories below it.
pub(crate) fn refuse_other_folder(folder: &Path) -> Result<()> {
    refuse_folder_above(folder)?;
    let identity = kvraft_server::read_identity(folder)
        .with_context(|| format!("data directory {}", folder.display()))?;
    let hint = if folder.join("journal").is_dir() {
        ": the file 'identity' is missing. Start its server, which says what to do"
    } else {
        ""
    };
    ensure!(identity.is_some(), "{} is no data directory of kvraft{hint}", folder.display());
    Ok(())
}

/// Fails if `folder` is not a data directory but contains some, and lists them.
pub(crate) fn refuse_folder_above(folder: &Path) -> Result<()> {
    if is_data_directory(folder) {
        return Ok(());
    }
    let mut found = Vec::new();
    look(folder, DEPTH_MAX, &mut found);
    found.sort();
    let names: Vec<String> = found.iter().map(|path| path.display().to_string()).collect();
    match &names[..] {
        [] => Ok(()),
        [one] => bail!("{} is no data directory: you may mean {one}", folder.display()),
        _ => bail!(
            "{} is no data directory, but has several below it: choose from {}",
            folder.display(),
            names.join(", ")
        ),
    }
}

fn look(folder: &Path, depth: u32, found: &mut Vec<PathBuf>) {
    let Ok(entries) = std::fs::read_dir(folder) else { return };
    for path in entries.flatten().map(|entry| entry.path()).filter(|path| path.is_dir()) {
        if is_data_directory(&path) {
            found.push(path);
        } else if 1 < depth {
            look(&path, depth - 1, found);
        }
    }
}

pub(crate) fn is_data_directory(folder: &Path) -> bool {
    // A corrupt data directory also counts. Opening it reports the error.
    !matches!(kvraft_server::read_identity(folder), Ok(None))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without data directories below it, a later check gives a better error.
    #[test]
    fn an_empty_folder_is_not_explained() {
        let folder = std::env::temp_dir().join(format!("kvraft-above-{}", std::process::id()));
        std::fs::create_dir_all(folder.join("server-1/data")).unwrap();
        assert!(refuse_folder_above(&folder).is_ok());
        assert!(refuse_folder_above(&folder.join("missing")).is_ok());
        std::fs::remove_dir_all(&folder).unwrap();
    }
}

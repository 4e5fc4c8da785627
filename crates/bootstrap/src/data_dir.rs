//! Validates data directory arguments, and suggests the right path if a parent directory was given.
//!
//! That mistake is easy: `kvraft cluster --data-dir data` creates a directory per server in `data`,
//! with the data directory inside it.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_server::is_data_directory;

const DEPTH_MAX: u32 = 2;

/// Fails unless `folder` is a data directory. The error lists any data directories below it.
pub fn refuse_other_folder(folder: &Path) -> Result<()> {
    refuse_folder_above(folder)?;
    let identity = kvraft_server::read_identity(folder)
        .with_context(|| format!("data directory {}", folder.display()))?;
    let hint = if kvraft_server::holds_etcd_data(folder) {
        ": it holds etcd's data, which 'kvraft etcd' adopts"
    } else if ["journal", "member/journal"].iter().any(|it| folder.join(it).is_dir()) {
        ": the file 'identity' is missing. Start the server on this directory to get \
         instructions"
    } else {
        ""
    };
    ensure!(identity.is_some(), "{} is not a kvraft data directory{hint}", folder.display());
    Ok(())
}

/// Fails if `folder` is not a data directory but contains some, and lists them.
pub fn refuse_folder_above(folder: &Path) -> Result<()> {
    refuse_folder_above_any(folder, |_| true)
}

/// As [`refuse_folder_above`], for a server with etcd's flags. It ignores the member layout,
/// because runbooks for etcd rename `member`, or move it to a subfolder, to start without data.
pub(crate) fn refuse_folder_above_flat(folder: &Path) -> Result<()> {
    let is_flat = |path: &PathBuf| !["snap", "member/snap"].iter().any(|it| path.join(it).exists());
    refuse_folder_above_any(folder, is_flat)
}

fn refuse_folder_above_any(folder: &Path, counts: fn(&PathBuf) -> bool) -> Result<()> {
    if is_data_directory(folder) || kvraft_server::holds_etcd_data(folder) {
        return Ok(());
    }
    let mut found = Vec::new();
    search(folder, DEPTH_MAX, &mut found);
    found.retain(counts);
    found.sort();
    let names: Vec<String> = found.iter().map(|path| path.display().to_string()).collect();
    match &names[..] {
        [] => Ok(()),
        [one] => bail!("{} is not a data directory: did you mean {one}?", folder.display()),
        _ => bail!(
            "{} is not a data directory, but contains several: choose from {}",
            folder.display(),
            names.join(", ")
        ),
    }
}

fn search(folder: &Path, depth: u32, found: &mut Vec<PathBuf>) {
    let Ok(entries) = std::fs::read_dir(folder) else { return };
    for path in entries.flatten().map(|entry| entry.path()).filter(|path| path.is_dir()) {
        // Skip the directory to which `auto-rejoin` moves a server's old data.
        if path.file_stem().is_some_and(|name| name == kvraft_server::REPLACED_DIRECTORY) {
            continue;
        }
        if path.ends_with(kvraft_server::RESTORE_DIRECTORY) {
            continue;
        }
        // An unreadable folder, such as `lost+found`, cannot be identified.
        if path.ends_with("lost+found") || path.read_dir().is_err() {
            continue;
        }
        if is_data_directory(&path) {
            found.push(path);
        } else if depth > 1 {
            search(&path, depth - 1, found);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A folder that contains no data directory passes this check. Later checks give a more
    /// specific error.
    #[test]
    fn folder_without_data_directories_is_accepted() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(folder.path().join("server-1/data")).unwrap();
        assert!(refuse_folder_above(folder.path()).is_ok());
        assert!(refuse_folder_above(&folder.path().join("missing")).is_ok());
    }

    #[test]
    fn member_folder_that_was_moved_aside_does_not_prevent_a_start() {
        for moved in ["member.bak", "old/member"] {
            let folder = tempfile::tempdir().unwrap();
            std::fs::create_dir_all(folder.path().join(moved)).unwrap();
            for name in ["identity", "snap"] {
                std::fs::write(folder.path().join(moved).join(name), "").unwrap();
            }
            assert!(refuse_folder_above(folder.path()).is_err(), "{moved}");
            assert!(refuse_folder_above_flat(folder.path()).is_ok(), "{moved}");
        }
    }

    /// A corrupt `identity` stands in for missing permissions, which would not stop root.
    #[test]
    fn unreadable_lost_and_found_is_not_a_data_directory() {
        for (name, is_accepted) in [("lost+found", true), ("server-1", false)] {
            let folder = tempfile::tempdir().unwrap();
            std::fs::create_dir(folder.path().join(name)).unwrap();
            std::fs::write(folder.path().join(name).join("identity"), "corrupt").unwrap();
            assert_eq!(refuse_folder_above(folder.path()).is_ok(), is_accepted, "{name}");
        }
    }
}

//! Moves the data of a replaced member out of the way.
//!
//! The files are moved within the data directory, since that is often a mount point. Files that
//! kvraft has not created stay where they are.
//!
//! Invariants:
//! - the caller knows that the member's removal is committed, so a quorum has the whole log;
//! - the journal moves first and the identity last. After a crash, the directory is therefore
//!   unchanged, unusable or empty, and the next start replaces the member again.
//!
//! Limitation: data that leaves no room for the new copy is deleted. If a record is damaged on all
//! other members, this may have been its last intact copy.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use kvraft_base::{Disk as _, DiskError, DiskErrorKind};

use crate::disk::{FLIGHT_DIRECTORY, RealDisk};

/// The folder in a data directory that holds the data of the last replaced member.
pub const REPLACED_DIRECTORY: &str = "replaced";

/// The files are collected here, and the folder is renamed once it is complete.
const STAGING_DIRECTORY: &str = "replaced.new";

/// The entries that belong to a member, in the order in which they move. Each name also covers the
/// names that extend it with a dot and one of `SUFFIXES`.
const NAMES: [&str; 8] =
    ["journal", "records", "table", "install", "refound", "peers", FLIGHT_DIRECTORY, "identity"];
const SUFFIXES: [&str; 5] = [".new", ".part", ".damaged", ".rebuild", ""];

/// The outcome of [`set_aside`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum OldData {
    /// The directory had no data.
    None,
    /// The data is in this folder.
    Kept(PathBuf),
    /// The data was deleted, because the disk has no space for a second copy.
    Deleted,
}

/// Moves the member's files into [`REPLACED_DIRECTORY`], overwriting any earlier member's files
/// there. If they are larger than the free disk space, they are deleted instead.
pub(super) fn set_aside(data_dir: &Path) -> Result<OldData, DiskError> {
    let disk = RealDisk::open(data_dir)?;
    // A file system that reports no size is not considered full.
    let free_bytes = || disk.free_bytes().unwrap_or(u64::MAX);
    move_files(data_dir, free_bytes).map_err(|error| DiskError {
        kind: DiskErrorKind::Failed,
        operation: "move the old data in",
        path: data_dir.display().to_string(),
        detail: error.to_string(),
    })
}

fn move_files(data_dir: &Path, free_bytes: impl Fn() -> u64) -> io::Result<OldData> {
    let (staging, kept) = (data_dir.join(STAGING_DIRECTORY), data_dir.join(REPLACED_DIRECTORY));
    let names = NAMES.iter().flat_map(|name| SUFFIXES.map(|suffix| format!("{name}{suffix}")));
    for name in names.filter(|name| data_dir.join(name).symlink_metadata().is_ok()) {
        fs::create_dir_all(&staging)?;
        remove_folder(&staging.join(&name))?;
        fs::rename(data_dir.join(&name), staging.join(&name))?;
        sync(&staging)?;
        sync(data_dir)?;
    }
    if !staging.exists() {
        return Ok(OldData::None);
    }
    remove_folder(&kept)?;
    let old_data = if size_bytes(&staging)? <= free_bytes() {
        fs::rename(&staging, &kept)?;
        OldData::Kept(kept)
    } else {
        remove_folder(&staging)?;
        OldData::Deleted
    };
    sync(data_dir)?;
    Ok(old_data)
}

fn remove_folder(path: &Path) -> io::Result<()> {
    if path.is_dir() { fs::remove_dir_all(path) } else { Ok(()) }
}

fn sync(folder: &Path) -> io::Result<()> {
    fs::File::open(folder)?.sync_all()
}

fn size_bytes(path: &Path) -> io::Result<u64> {
    let metadata = path.symlink_metadata()?;
    if !metadata.is_dir() {
        return Ok(metadata.len());
    }
    fs::read_dir(path)?.map(|entry| size_bytes(&entry?.path())).sum()
}

#[cfg(test)]
mod tests {
    use kvraft_base::{ClusterId, MemberId, Members};
    use kvraft_store::Identity;

    use super::*;
    use crate::daemons::server::read_identity;

    fn format(data_dir: &Path, member: MemberId) {
        let members = Members::new([member]).unwrap();
        let identity = Identity { cluster: ClusterId(1), member, members, directory: 1 };
        kvraft_store::format(&RealDisk::open(data_dir).unwrap(), &identity).unwrap();
    }

    fn owner(data_dir: &Path) -> Option<MemberId> {
        read_identity(data_dir).unwrap().map(|identity| identity.member)
    }

    #[test]
    fn only_the_files_of_the_last_member_are_kept() {
        let folder = tempfile::tempdir().unwrap();
        let (data_dir, kept) = (folder.path(), folder.path().join(REPLACED_DIRECTORY));
        fs::write(data_dir.join("peers.pem"), "key").unwrap();
        for member in [1, 2].map(MemberId) {
            format(data_dir, member);
            assert_eq!(set_aside(data_dir).unwrap(), OldData::Kept(kept.clone()));
            assert_eq!(set_aside(data_dir).unwrap(), OldData::None);
            assert_eq!((owner(data_dir), owner(&kept)), (None, Some(member)));
            let left = RealDisk::inspect(data_dir).unwrap().list("").unwrap();
            assert_eq!(left, ["peers.pem", REPLACED_DIRECTORY]);
        }
    }

    #[test]
    fn interrupted_move_is_completed() {
        let folder = tempfile::tempdir().unwrap();
        let (data_dir, staging) = (folder.path(), folder.path().join(STAGING_DIRECTORY));
        format(data_dir, MemberId(1));
        fs::create_dir(&staging).unwrap();
        fs::rename(data_dir.join("journal"), staging.join("journal")).unwrap();
        let OldData::Kept(kept) = set_aside(data_dir).unwrap() else { panic!("data was dropped") };
        assert!(kept.join("journal").is_dir() && owner(&kept).is_some() && !staging.exists());
    }

    #[test]
    fn old_data_is_deleted_if_the_new_copy_needs_its_space() {
        let folder = tempfile::tempdir().unwrap();
        format(folder.path(), MemberId(1));
        assert_eq!(move_files(folder.path(), || 100).unwrap(), OldData::Deleted);
        assert!(RealDisk::inspect(folder.path()).unwrap().list("").unwrap().is_empty());
    }
}

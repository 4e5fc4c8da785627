//! The guarantees of the real disk, tested on a real directory.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt, chown},
    path::Path,
};

use kvraft_base::{Disk, DiskErrorKind};
use kvraft_replica::DiskSize;

use super::{LOCK_FILE, RealDisk, split_write, total_size};

#[test]
fn disk_size_is_known_before_the_directory_exists() {
    let dir = tempfile::tempdir().unwrap();
    assert_ne!(total_size(&dir.path().join("new/data")), DiskSize::UNKNOWN);
    assert_ne!(total_size(Path::new("new/data")), DiskSize::UNKNOWN);
}

#[test]
fn writes_are_read_back() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::open(dir.path()).unwrap();
    let file = disk.create("a").unwrap();
    file.write_at(4, b"late").unwrap();
    file.write_at(0, b"soon").unwrap();
    file.sync().unwrap();
    disk.sync_dir("").unwrap();
    let mut bytes = [0; 8];
    disk.handle().open("a").unwrap().read_at(0, &mut bytes).unwrap();
    assert_eq!(&bytes, b"soonlate");
    file.set_len(6).unwrap();
    assert_eq!(file.size().unwrap(), 6);
    let error = file.read_at(0, &mut bytes).unwrap_err();
    assert_eq!(error.detail, "the file ends before offset 0 + 8 bytes");
}

/// Creating an existing file truncates it, a rename replaces its target, and listings are sorted
/// and omit files that do not belong to the store, such as `LOCK`.
#[test]
fn renames_and_removals_follow_posix() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::open(dir.path()).unwrap();
    disk.create("b").unwrap().write_at(0, b"old").unwrap();
    disk.create("a").unwrap().write_at(0, b"new!").unwrap();
    disk.create_dir("sub").unwrap();
    disk.create_dir("sub").unwrap();
    disk.create("sub/x").unwrap();
    assert_eq!(disk.list("").unwrap(), ["a", "b", "sub"]);
    disk.rename("a", "b").unwrap();
    assert_eq!(disk.open("b").unwrap().size().unwrap(), 4);
    assert_eq!(disk.create("b").unwrap().size().unwrap(), 0);
    disk.remove("b").unwrap();
    assert_eq!(disk.list("").unwrap(), ["sub"]);
    assert_eq!(disk.list("sub").unwrap(), ["x"]);
    assert_eq!(disk.open("b").unwrap_err().kind, DiskErrorKind::NotFound);
    assert_eq!(disk.remove("b").unwrap_err().kind, DiskErrorKind::NotFound);
}

/// The directory and its parents are created with owner-only permissions.
#[test]
fn missing_directory_is_created_private() {
    let dir = tempfile::tempdir().unwrap();
    let nested = dir.path().join("x/y");
    let disk = RealDisk::open(&nested).unwrap();
    assert_eq!(fs::metadata(disk.path()).unwrap().permissions().mode() & 0o777, 0o700);
}

/// The directory's owner can open files that root has created in it.
#[test]
fn files_belong_to_the_owner_of_the_folder() {
    let dir = tempfile::tempdir().unwrap();
    if rustix::process::geteuid().is_root() {
        chown(dir.path(), Some(2379), Some(2380)).unwrap();
    }
    let owner = |path: &Path| {
        let found = fs::metadata(path).unwrap();
        (found.uid(), found.gid())
    };
    let data = dir.path().join("data");
    let disk = RealDisk::open(&data).unwrap();
    disk.create_dir("sub").unwrap();
    disk.create("sub/x").unwrap();
    for path in ["data", "data/LOCK", "data/sub", "data/sub/x"] {
        assert_eq!(owner(&dir.path().join(path)), owner(dir.path()), "{path}");
    }
}

/// A second open fails, and the error names the directory and the holder. Closing releases the
/// lock, and a stale lock file is harmless.
#[test]
fn directory_lock_is_exclusive() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::open(dir.path()).unwrap();
    let handle = disk.handle();
    drop(disk);
    let error = RealDisk::open(dir.path()).unwrap_err();
    assert_eq!(error.kind, DiskErrorKind::Locked);
    let text = error.to_string();
    assert!(text.contains(&dir.path().display().to_string()), "{text}");
    assert!(text.contains(&format!("(pid {})", std::process::id())), "{text}");
    drop(handle);
    assert!(dir.path().join(LOCK_FILE).exists());
    RealDisk::open(dir.path()).unwrap();
}

#[test]
fn inspection_is_read_only() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::open(dir.path()).unwrap();
    disk.create("a").unwrap().write_at(0, b"x").unwrap();
    let view = RealDisk::inspect(dir.path()).unwrap();
    assert_eq!(view.list("").unwrap(), ["a"]);
    let mut byte = [0];
    view.open("a").unwrap().read_at(0, &mut byte).unwrap();
    assert_eq!(&byte, b"x");
    assert_eq!(view.create("b").unwrap_err().kind, DiskErrorKind::Denied);
    assert_eq!(view.remove("a").unwrap_err().kind, DiskErrorKind::Denied);
    assert!(view.open("a").unwrap().write_at(0, b"y").is_err());
}

/// The error names the path if it is a file or is not writable.
#[test]
fn error_names_the_invalid_directory() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, b"").unwrap();
    let error = RealDisk::open(&file).unwrap_err();
    assert!(error.to_string().contains(&file.display().to_string()), "{error}");
    let error = RealDisk::open(Path::new("/proc/kvraft-cannot-be-here")).unwrap_err();
    assert!(error.to_string().contains("/proc/kvraft-cannot-be-here"), "{error}");
}

/// A full disk is distinguished from other failures. `/dev/full` fails every write with ENOSPC.
#[test]
fn full_disk_has_its_own_error_kind() {
    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("/dev/full", dir.path().join("full")).unwrap();
    let disk = RealDisk::open(dir.path()).unwrap();
    let error = disk.open("full").unwrap().write_at(0, b"x").unwrap_err();
    assert_eq!(error.kind, DiskErrorKind::Full);
    assert!(error.path.ends_with("/full"), "{error}");
}

/// Like ramfs, procfs reports zero blocks.
#[cfg(target_os = "linux")]
#[test]
fn file_system_without_size_is_not_full() {
    let disk = RealDisk::inspect(Path::new("/proc/self")).unwrap();
    assert_eq!(disk.free_bytes().unwrap(), u64::MAX);
}

/// Renaming the directory has the same effect as mounting a volume over it.
#[test]
fn operations_stay_in_the_opened_directory() {
    for moved in ["data", "data/sub"] {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(&dir.path().join("data")).unwrap();
        disk.create_dir("sub").unwrap();
        let file = disk.create("sub/a").unwrap();
        disk.check_location().unwrap();
        fs::rename(dir.path().join(moved), dir.path().join("hidden")).unwrap();
        let other = dir.path().join("data/sub");
        fs::create_dir_all(&other).unwrap();
        fs::write(other.join("a"), "other").unwrap();

        assert!(!file.is_detached());
        disk.create("sub/b").unwrap();
        disk.rename("sub/b", "sub/a").unwrap();
        disk.remove("sub/a").unwrap();
        assert!(disk.list("sub").unwrap().is_empty());
        assert_eq!(fs::read(other.join("a")).unwrap(), b"other");
        let error = disk.check_location().unwrap_err();
        assert!(error.path.ends_with(moved) && error.detail.contains("mounted"), "{error}");
    }
}

#[test]
fn deleted_and_replaced_files_are_detached() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::open(dir.path()).unwrap();
    disk.create_dir("sub").unwrap();
    let files = ["kept", "deleted", "replaced", "sub/a"].map(|path| disk.create(path).unwrap());
    fs::rename(dir.path().join("deleted"), dir.path().join("replaced")).unwrap();
    fs::remove_dir_all(dir.path().join("sub")).unwrap();
    assert_eq!(files.each_ref().map(|file| file.is_detached()), [false, true, true, true]);
    disk.check_location().unwrap();
    disk.create_dir("sub").unwrap();
    assert!(!disk.create("sub/a").unwrap().is_detached());
}

#[test]
fn deleted_lock_is_retaken_unless_another_process_was_faster() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::open(dir.path()).unwrap();
    fs::remove_file(dir.path().join(LOCK_FILE)).unwrap();
    disk.check_location().unwrap();
    assert_eq!(RealDisk::open(dir.path()).unwrap_err().kind, DiskErrorKind::Locked);
    fs::remove_file(dir.path().join(LOCK_FILE)).unwrap();
    drop(RealDisk::open(dir.path()).unwrap());
    assert_eq!(disk.check_location().unwrap_err().kind, DiskErrorKind::Locked);
    assert_eq!(disk.create("a").unwrap_err().kind, DiskErrorKind::Locked);
}

#[test]
fn large_write_is_split_at_block_boundaries() {
    let bytes = vec![7; 150_000];
    let split = |offset, size: usize| -> Vec<_> {
        split_write(offset, &bytes[..size]).map(|(at, piece)| (at, piece.len())).collect()
    };
    assert_eq!(split(512, 1000), [(512, 1000)]);
    assert_eq!(split(4096, 65_537), [(4096, 65_536), (69_632, 1)]);
    assert_eq!(split(512, 150_000), [(512, 65_024), (65_536, 65_536), (131_072, 19_440)]);
}

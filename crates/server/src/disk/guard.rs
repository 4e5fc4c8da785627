//! Prevents etcd from starting on a kvraft data directory.
//!
//! If kvraft is installed under the name `etcd`, a package upgrade may restore the real etcd. It
//! would find none of its data and serve an empty store.

use std::{
    fs::OpenOptions,
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

/// The name of the guard file. etcd expects a directory of this name in its data directory, and
/// exits if it finds a file instead.
pub(crate) const GUARD_FILE: &str = "member";

const TEXT: &[u8] =
    b"This is a kvraft data directory. This file prevents etcd from starting here\n\
with an empty store.\n";

/// Creates the guard file, which keeps etcd from starting in `directory`, if it is missing. A
/// failure is only logged.
pub(crate) fn write_etcd_guard(directory: &Path) {
    let path = directory.join(GUARD_FILE);
    let made = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
    match made.and_then(|mut file| file.write_all(TEXT)) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {
            let fix = "check whether clients wrote to it, then move its folder away";
            tracing::warn!(path = %path.display(), "etcd has run on this data directory; {fix}");
        }
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            tracing::warn!(path = %path.display(), %error, "cannot write the guard file for etcd");
        }
        Ok(()) | Err(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::Disk as _;

    use super::*;
    use crate::disk::RealDisk;

    /// Directory listings omit the guard file, and an existing etcd `member` directory is
    /// preserved.
    #[test]
    fn guard_file_occupies_etcds_directory_name() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("member");
        write_etcd_guard(folder.path());
        assert!(path.is_file());
        assert!(RealDisk::inspect(folder.path()).unwrap().list("").unwrap().is_empty());
        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(&path).unwrap();
        write_etcd_guard(folder.path());
        assert!(path.is_dir());
    }
}

//! An open directory. Operations on its entries never resolve its path again, so they cannot reach
//! a volume that is mounted there later.

use std::{
    fs::File,
    io,
    os::fd::{AsFd, BorrowedFd},
    path::Path,
};

use rustix::{
    fs::{AtFlags, CWD, Dir, Gid, Mode, OFlags, Uid, chownat, fstat, openat, statat},
    io::Errno,
};

#[derive(Debug)]
pub(super) struct Directory(File);

/// The result of looking up a path that once named an open file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    /// The path names that file, or the comparison failed.
    Same,
    Missing,
    /// The path names another file.
    Other,
}

/// Looks up `path` from the directory `base`, and compares the result with `file`.
pub(super) fn look_up(base: impl AsFd, path: impl AsRef<Path>, file: impl AsFd) -> Lookup {
    match (statat(base, path.as_ref(), AtFlags::empty()), fstat(file)) {
        (Err(Errno::NOENT | Errno::NOTDIR), _) => Lookup::Missing,
        (Ok(named), Ok(open)) if (named.st_dev, named.st_ino) != (open.st_dev, open.st_ino) => {
            Lookup::Other
        }
        _ => Lookup::Same,
    }
}

impl Directory {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Self::open_in(CWD, path)
    }

    pub(super) fn open_in(base: impl AsFd, path: &Path) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(Self(openat(base, path, flags, Mode::empty())?.into()))
    }

    /// Opens a file. A new one is readable by its owner only.
    pub(super) fn open_file(&self, name: &str, flags: OFlags) -> io::Result<File> {
        let file = openat(self, name, flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?;
        if flags.contains(OFlags::CREATE) {
            self.give_to_owner(name);
        }
        Ok(file.into())
    }

    /// Creates a subdirectory, and returns false if it exists.
    pub(super) fn create_dir(&self, name: &str) -> io::Result<bool> {
        match rustix::fs::mkdirat(self, name, Mode::RWXU) {
            Ok(()) => self.give_to_owner(name),
            // Opening fails if the existing entry is not a directory.
            Err(Errno::EXIST) => return Self::open_in(self, name.as_ref()).map(|_| false),
            Err(error) => return Err(error.into()),
        }
        Ok(true)
    }

    /// See [`super::give_to_owner`].
    fn give_to_owner(&self, name: &str) {
        if rustix::process::geteuid().is_root()
            && let Ok(own) = fstat(self)
        {
            let user = Uid::from_raw(own.st_uid);
            let group = Gid::from_raw(own.st_gid);
            // If even root cannot change the owner, leave it.
            _ = chownat(self, name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW);
        }
    }

    /// The sorted names of the entries. Omits names that are not UTF-8: the store creates none.
    pub(super) fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in Dir::read_from(self)? {
            let entry = entry?;
            let name = entry.file_name().to_str().ok().filter(|name| !matches!(*name, "." | ".."));
            names.extend(name.map(str::to_owned));
        }
        names.sort();
        Ok(names)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    pub(super) fn is_deleted(&self) -> bool {
        fstat(self).is_ok_and(|own| own.st_nlink == 0)
    }
}

impl AsFd for Directory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

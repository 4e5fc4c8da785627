//! The guard of the member layout: entries named `snap` and `wal` on which etcd cannot start.
//!
//! Start scripts for etcd take a volume without these folders for a new one. Before etcd opens its
//! database or WAL, it writes the file `snap/.touch` to test its access, and exits if that fails.
//! The guard therefore has a folder of that name.
//!
//! The runbooks check that etcd still makes this test. A fake `db` would block a restore into
//! `snap`, and `cp -a` would copy it without an error. A script that tests only for `db` must
//! change.
//!
//! Invariants:
//! - there is no `snap/db`, so no way of copying it yields an empty backup;
//! - a folder appears and disappears with its contents, by a rename from or to [`STAGING`], or
//!   out of it;
//! - while `snap` changes its [`Form`], it or [`STAGING`] exists;
//! - a folder with files of another program is never deleted.

use std::{
    fs::{self, OpenOptions},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use kvraft_base::DiskError;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{
    concurrent::sync_each,
    failure, give_to_owner,
    layout::{SNAP, WAL, exists},
    make_directory, make_unsynced, parent_of, remove_durably, rename, sync_directory,
};

/// The entry that is about to become `snap` or `wal`, or to be deleted.
pub(super) const STAGING: &str = "kvraft.guard";
/// The file that distinguishes the guard's folders from etcd's.
const MARKER: &str = "KVRAFT";
/// The name of the file with which etcd tests its access to `snap`.
const ACCESS_TEST: &str = ".touch";

const TEXT: &[u8] =
    b"This is a kvraft data directory. This entry holds no data. It prevents etcd\n\
from starting here with an empty store.\n";

/// The type of the entry `snap`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// For builds up to cluster version 10, which mistake any `snap` folder for etcd's.
    File,
    Folder,
}

/// Whether `member/snap` holds etcd's database, or is any other folder than the guard.
pub(super) fn has_etcd_snap(member: &Path) -> bool {
    let snap = member.join(SNAP);
    let is_guard = exists(&snap.join(MARKER)) || snap.join(ACCESS_TEST).is_dir();
    snap.is_dir() && (!is_guard || exists(&snap.join("db")))
}

/// Whether `member/wal` holds a segment of etcd's WAL, or is any other folder than the guard.
pub(super) fn has_etcd_wal(member: &Path) -> bool {
    let wal = member.join(WAL);
    let mut paths = fs::read_dir(&wal).into_iter().flatten().flatten().map(|entry| entry.path());
    let has_segment = paths.any(|path| path.extension().is_some_and(|it| it == "wal"));
    wal.is_dir() && (has_segment || !exists(&wal.join(MARKER)))
}

/// The form of `member/snap`, or `None` if it is missing, emptied or etcd's.
fn form(member: &Path) -> Option<Form> {
    let snap = member.join(SNAP);
    let is_folder = exists(&snap.join(MARKER)) && !has_etcd_snap(member);
    if snap.is_file() { Some(Form::File) } else { is_folder.then_some(Form::Folder) }
}

/// Whether `member` has a part of the guard, and no `snap` of etcd.
pub(super) fn is_present(member: &Path) -> bool {
    let has_wal = member.join(WAL).is_dir() && !has_etcd_wal(member);
    form(member).is_some() || (has_wal && !has_etcd_snap(member))
}

/// Whether another program has deleted or emptied `member/snap`.
pub(super) fn is_deleted(member: &Path) -> bool {
    form(member).is_none() && !exists(&member.join(STAGING))
}

/// Changes the form of an existing guard, and completes it. A deleted guard is not recreated, so
/// that the next start detects the deletion.
pub(crate) fn update(member: &Path, wanted: Form) -> Result<(), DiskError> {
    if is_deleted(member) { Ok(()) } else { write(member, wanted) }
}

/// Creates the guard of a directory that is about to be formatted, and makes the folder `member`
/// durable. The format makes the guard durable, because it syncs `member` before its commit point.
pub(crate) fn create(member: &Path, form: Form) -> Result<(), DiskError> {
    let staging = member.join(STAGING);
    let mut changed = vec![parent_of(member).to_owned(), member.to_owned()];
    let has_leftovers = [SNAP, WAL, STAGING].iter().any(|name| exists(&member.join(name)));
    if has_leftovers {
        sync_each(&changed, |folder| sync_directory(folder))?;
        return write(member, form);
    }
    // Build both entries in the staging folder, so that all their syncs can run concurrently.
    let snap = staging.join(SNAP);
    let folders = match form {
        Form::File => vec![staging.join(WAL)],
        Form::Folder => vec![staging.join(WAL), snap.join(ACCESS_TEST), snap.clone()],
    };
    for folder in &folders {
        make_unsynced(folder)?;
        create_file(&folder.join(MARKER))?;
    }
    if form == Form::File {
        create_file(&snap)?;
    }
    // `member` is among these, because a guard without the folder `journal` is refused.
    changed.extend(folders);
    changed.push(staging.clone());
    sync_each(&changed, |folder| sync_directory(folder))?;
    for name in [SNAP, WAL] {
        rename(&staging.join(name), &member.join(name))?;
    }
    fs::remove_dir(&staging).map_err(|error| failure("remove", &staging, &error))
}

/// Durably creates the guard in this form, from any earlier state.
pub(crate) fn write(member: &Path, wanted: Form) -> Result<(), DiskError> {
    let snap = member.join(SNAP);
    let wal = member.join(WAL);
    let staging = member.join(STAGING);
    if has_etcd_snap(member) || (wanted == Form::File && has_other_files(&snap)) {
        return Err(failure("replace", &snap, &io::Error::other("it holds other files")));
    }
    // `snap` must exist before the staging entry is removed, or the guard would count as deleted.
    if !exists(&snap) {
        write_file(&snap)?;
    }
    remove_durably(&staging)?;
    if !exists(&wal) {
        write_folder(&staging)?;
        rename(&staging, &wal)?;
    }
    let write_snap = |path: &Path| match wanted {
        Form::File => write_file(path),
        Form::Folder => write_folder(&path.join(ACCESS_TEST)).and_then(|()| write_folder(path)),
    };
    let has_wanted_form = snap.is_dir() == (wanted == Form::Folder);
    if has_wanted_form {
        write_snap(&snap)?;
    } else {
        write_snap(&staging)?;
        // Some file systems cannot exchange two entries.
        if renameat_with(CWD, &staging, CWD, &snap, RenameFlags::EXCHANGE).is_err() {
            remove_durably(&snap)?;
            rename(&staging, &snap)?;
        }
    }
    sync_directory(member)?;
    remove_durably(&staging)
}

/// Durably removes the guard.
pub(super) fn remove(member: &Path) -> Result<(), DiskError> {
    let staging = member.join(STAGING);
    remove_durably(&staging)?;
    for path in [WAL, SNAP].map(|name| member.join(name)) {
        let is_guard = path.is_file() || (exists(&path.join(MARKER)) && !has_other_files(&path));
        if is_guard {
            rename(&path, &staging)?;
            sync_directory(member)?;
            remove_durably(&staging)?;
        }
    }
    Ok(())
}

/// Lets etcd start on files that were restored into the guard's folders.
pub(super) fn release(member: &Path) -> Result<(), DiskError> {
    let entries = [(WAL, MARKER), (SNAP, MARKER), (SNAP, ACCESS_TEST)];
    entries.iter().try_for_each(|(folder, name)| remove_durably(&member.join(folder).join(name)))
}

/// Whether `folder` has an entry that is not part of the guard.
fn has_other_files(folder: &Path) -> bool {
    let mut entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name() != MARKER && entry.file_name() != ACCESS_TEST)
}

/// Creates a folder with a file in it, because some backup tools omit empty folders.
fn write_folder(path: &Path) -> Result<(), DiskError> {
    make_directory(path)?;
    write_file(&path.join(MARKER))
}

/// Durably creates a file that explains the guard, if the name is unused.
fn write_file(path: &Path) -> Result<(), DiskError> {
    create_file(path)?;
    sync_directory(parent_of(path))
}

/// Like [`write_file`], without a sync.
pub(super) fn create_file(path: &Path) -> Result<(), DiskError> {
    match OpenOptions::new().write(true).create_new(true).mode(0o600).open(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        Err(error) => return Err(failure("create", path, &error)),
        Ok(mut file) => {
            // The guard works without its text, for which a full disk may have no room.
            drop(file.write_all(TEXT));
            give_to_owner(path);
        }
    }
    Ok(())
}

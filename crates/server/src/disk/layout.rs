//! The two layouts of a data directory.
//!
//! | layout | the server's files | guard |
//! |---|---|---|
//! | flat | `DATA` | the file `DATA/member` |
//! | member | `DATA/member` | `DATA/member/snap` and `wal`; see [`guard`] |
//!
//! Scripts for etcd copy, replace and delete `DATA/member`, so the member layout keeps all of the
//! server's files in it. If a package upgrade brings etcd back, the guard makes it exit instead of
//! serving an empty store.
//!
//! Invariants:
//! - a directory with data in two places is refused, and nothing in it changes;
//! - in the member layout, the guard is durable before the identity;
//! - while [`MOVING`] exists, each file is either in it or in `DATA`, and the next
//!   [`RealDisk::open`] completes or undoes the move.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use kvraft_base::DiskError;
use kvraft_replica::startup::Refusal;

use super::{
    RealDisk,
    etcd::{ADOPTED, is_committing},
    failure,
    guard::{self, Form},
    make_directory, make_unsynced,
    old_data::{REPLACED_DIRECTORY, STAGING_DIRECTORY},
    own_files, refusal, remove_durably, rename, sync_directory,
};

/// etcd's folder in a data directory, and the guard file of the flat layout.
pub(super) const MEMBER: &str = "member";
/// The folder of etcd's database.
pub(super) const SNAP: &str = "snap";
/// The folder of etcd's WAL.
pub(super) const WAL: &str = "wal";
/// A file that exists if `force-new-cluster` was set at the last start.
pub(super) const FORCED: &str = "forced";
pub(super) const FORCED_TEXT: &[u8] = b"force-new-cluster was set at the last start.\n";
/// The folder that becomes `member` once all files have moved into it.
pub(super) const MOVING: &str = "member.kvraft-move";

/// Whether the name is in use. Unlike [`Path::exists`], this is true for a dangling link.
pub(super) fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// The entries that change their place with the layout, with the identity last.
fn server_files(folder: &Path) -> Vec<String> {
    let mut names = vec![REPLACED_DIRECTORY.to_owned(), STAGING_DIRECTORY.to_owned()];
    names.retain(|name| !own_files::member_files(&folder.join(name)).is_empty());
    names.extend(own_files::server_files(folder));
    names
}

/// Whether `folder` directly contains an entry that may belong to a member's store.
pub(super) fn has_data(folder: &Path) -> bool {
    ["identity", "journal", "table", "records"]
        .iter()
        .any(|name| own_files::may_hold_data(folder, name))
}

/// Whether `folder` contains the data of a replaced member.
fn has_old_data(folder: &Path) -> bool {
    exists(&folder.join(REPLACED_DIRECTORY)) || exists(&folder.join(STAGING_DIRECTORY))
}

/// The folder in which the server keeps its files.
pub(crate) fn state_directory(data_dir: &Path) -> Result<PathBuf, DiskError> {
    let member = data_dir.join(MEMBER);
    // A folder that only root can read, as after a restore with sudo, must not count as empty.
    if member.is_dir() {
        fs::read_dir(&member).map_err(|error| failure("list", &member, &error))?;
    }
    let is_in_member = has_data(&member)
        || has_old_data(&member)
        || guard::is_present(&member)
        || is_committing(&member);
    let is_flat = has_data(data_dir) || is_moving(data_dir);
    match (is_flat, is_in_member) {
        (true, true) => Err(refusal(
            data_dir,
            &format_args!(
                "it holds kvraft's data twice: directly in {}, and in {}. To use the former, move \
                 the latter away. To use the latter, move all other entries away",
                data_dir.display(),
                member.display()
            ),
        )),
        (false, true) => Ok(member),
        (_, false) => Ok(data_dir.to_owned()),
    }
}

/// As [`state_directory`], for a reader that cannot complete an interrupted move or adoption.
pub(super) fn readable_directory(data_dir: &Path) -> Result<PathBuf, DiskError> {
    let folder = state_directory(data_dir)?;
    let mut pending = [MOVING, ADOPTED].map(|name| folder.join(name)).into_iter();
    Ok(pending.find(|it| exists(&it.join("identity"))).unwrap_or(folder))
}

/// Whether `member` holds etcd's files that are not adopted. A WAL beside kvraft's data does not
/// count, because one on a volume of its own stays there after an adoption.
fn has_etcd_files(data_dir: &Path) -> bool {
    let member = data_dir.join(MEMBER);
    let has_only_wal = guard::has_etcd_wal(&member) && !has_data(&member) && !has_old_data(&member);
    (guard::has_etcd_snap(&member) || has_only_wal) && !is_committing(&member)
}

/// Whether a data directory holds etcd's data, and none of kvraft's.
#[must_use]
pub fn holds_etcd_data(data_dir: &Path) -> bool {
    has_etcd_files(data_dir)
        && !has_data(data_dir)
        && !is_moving(data_dir)
        && !has_data(&data_dir.join(MEMBER))
}

/// Rejects a directory that a script for etcd has copied, replaced or deleted only in part, or in
/// which a start would use or destroy files that are not its own.
pub(crate) fn check(data_dir: &Path, member_directory: bool) -> Result<(), DiskError> {
    let folder = state_directory(data_dir)?;
    let member = data_dir.join(MEMBER);
    let is_flat = folder == data_dir;
    let snap = member.join(SNAP);
    let has_guard = if is_flat { member.is_file() } else { guard::is_present(&member) };
    let lacks_data = !has_data(&folder) && !has_old_data(&folder);
    let data = data_dir.display();
    let member_path = member.display();
    // Opening the directory completes these operations, so their partial state is expected.
    if is_moving(data_dir) || is_committing(&member) {
        return Ok(());
    }
    let has_store_in_member = !is_flat && exists(&member.join("identity")) && has_journal(&member);
    let problem = if holds_etcd_data(data_dir) && !member_directory {
        Refusal::EtcdData.to_string()
    } else if has_etcd_files(data_dir) && !lacks_data && !is_flat {
        format!(
            "{member_path} holds both kvraft's data and etcd's folder 'snap'. To serve etcd's, as \
             after a restore, keep only 'snap' and 'wal' in it. To serve kvraft's, move those two \
             away, and create the empty file {}",
            snap.display()
        )
    } else if has_etcd_files(data_dir) && !lacks_data && member_directory {
        format!(
            "it holds kvraft's data directly in {data}, and etcd's in {member_path}. To serve \
             etcd's, as after a restore, move all other entries of {data} away, or use 'kvraft \
             import'. To serve kvraft's, check whether clients have written to etcd, and move \
             {member_path} away"
        )
    } else if lacks_data && has_guard {
        format!(
            "it is an incomplete copy: {member_path} holds only kvraft's guard against etcd, and \
             no data. Copy the whole data directory, or restore a backup. To start without any \
             data, delete {member_path}"
        )
    } else if has_store_in_member && guard::is_deleted(&member) {
        format!(
            "{} was deleted or emptied, as by a script that resets etcd, but kvraft's data is \
             beside it. To start without any data, delete all of {member_path}. To keep the data, \
             put an empty file in its place",
            snap.display()
        )
    } else if member_directory && !has_data(data_dir) {
        return own_files::check(data_dir, &member);
    } else {
        return own_files::check(data_dir, &folder);
    };
    Err(refusal(data_dir, &problem))
}

fn has_journal(folder: &Path) -> bool {
    exists(&folder.join("journal"))
}

/// Gives a directory without data the member layout. [`guard::create`] makes that durable.
pub(crate) fn create_member_directory(data_dir: &Path) -> Result<(), DiskError> {
    let disk = RealDisk::open(data_dir)?;
    if disk.path() != data_dir || has_data(data_dir) {
        return Ok(());
    }
    remove_guard(data_dir, data_dir)?;
    // The folder `journal` makes `state_directory` choose `member` from now on.
    make_unsynced(&data_dir.join(MEMBER).join("journal"))?;
    own_files::remove_lock(data_dir)
}

/// Creates the guard file of the flat layout, if it is missing. A failure is only logged. Opening
/// the store makes the file durable.
pub(crate) fn write_flat_guard(data_dir: &Path) {
    let path = data_dir.join(MEMBER);
    if has_etcd_files(data_dir) {
        let fix = "check whether clients wrote to it, then move its folder away";
        tracing::warn!(path = %path.display(), "etcd has run on this data directory; {fix}");
    } else if let Err(error) = guard::create_file(&path) {
        tracing::warn!(path = %path.display(), %error, "cannot write the guard file for etcd");
    }
}

/// Removes the guard of the server that keeps its files in `folder`.
pub(super) fn remove_guard(data_dir: &Path, folder: &Path) -> Result<(), DiskError> {
    if folder != data_dir {
        return guard::remove(folder);
    }
    let flat_guard = data_dir.join(MEMBER);
    if flat_guard.is_file() { remove_durably(&flat_guard) } else { Ok(()) }
}

/// Whether `force-new-cluster` was set at the last start.
pub(crate) fn was_forced(data_dir: &Path) -> Result<bool, DiskError> {
    Ok(own_files::is_own(&state_directory(data_dir)?, FORCED))
}

/// Durably records whether `force-new-cluster` is set at this start.
pub(crate) fn set_forced(data_dir: &Path, is_forced: bool) -> Result<(), DiskError> {
    use kvraft_base::Disk as _;
    if was_forced(data_dir)? == is_forced {
        return Ok(());
    }
    let disk = RealDisk::open(data_dir)?;
    if is_forced {
        own_files::check(data_dir, disk.path())?;
        // Some copies omit empty files.
        let marker = disk.create(FORCED)?;
        marker.write_at(0, FORCED_TEXT)?;
        marker.sync()?;
    } else {
        disk.remove(FORCED)?;
    }
    disk.sync_dir("")
}

/// Whether a change from the flat to the member layout has begun, and is not complete.
pub(super) fn is_moving(data_dir: &Path) -> bool {
    exists(&data_dir.join(MOVING))
}

/// Converts the flat layout of `disk`, whose store is closed, to the member layout. After an error,
/// the layout is still flat.
pub(crate) fn move_to_member_directory(disk: RealDisk) -> Result<(), DiskError> {
    let data_dir = disk.path();
    let mut paths = server_files(data_dir).into_iter().map(|name| data_dir.join(name));
    if let Some(link) = paths.find(|path| path.is_symlink()) {
        let reason = io::Error::other("it is a symbolic link: replace it with its target");
        return Err(failure("move", &link, &reason));
    }
    make_directory(&data_dir.join(MOVING))?;
    complete_move(data_dir)?
}

/// Completes the move, or else undoes it and returns the cause as the inner error. The caller holds
/// the lock in `data_dir`, which is removed if the move succeeds.
pub(super) fn complete_move(data_dir: &Path) -> Result<Result<(), DiskError>, DiskError> {
    let moving = data_dir.join(MOVING);
    let member = data_dir.join(MEMBER);
    let moved = guard::write(&moving, Form::File)
        .and_then(|()| move_files(data_dir, &moving))
        .and_then(|()| remove_guard(data_dir, data_dir))
        .and_then(|()| rename(&moving, &member));
    if moved.is_ok() {
        sync_directory(data_dir)?;
        own_files::remove_lock(data_dir)?;
        sync_directory(data_dir)?;
    } else {
        move_files(&moving, data_dir)?;
        guard::remove(&moving)?;
        fs::remove_dir(&moving).map_err(|error| failure("remove", &moving, &error))?;
        sync_directory(data_dir)?;
    }
    Ok(moved)
}

fn move_files(from: &Path, to: &Path) -> Result<(), DiskError> {
    server_files(from).iter().try_for_each(|name| rename(&from.join(name), &to.join(name)))?;
    sync_directory(to)?;
    sync_directory(from)
}

#[cfg(test)]
mod tests;

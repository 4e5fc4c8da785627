//! Distinguishes a server's entries in a folder from those of its operator.
//!
//! A data directory is often the root of a volume, so a name such as `install` proves nothing.
//!
//! Invariants:
//! - a file counts as the server's only by its [`Signature`], by a numbered name in one of the
//!   [`FOLDERS`], or because the member's other files show that it is a damaged one;
//! - each of those folders is deleted only once it is empty;
//! - the store deletes and replaces files by name, so it is opened only after [`check`].

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read as _},
    path::Path,
};

use kvraft_base::DiskError;
use kvraft_store::{
    LOST_AND_FOUND, OpenError, RESTORE_MARKER_PATH, Signature, is_journal_name, is_records_name,
};

use super::{
    FLIGHT_DIRECTORY, HIDDEN_DIRECTORY, LOCK_FILE, RealDisk, failure,
    layout::{FORCED, FORCED_TEXT, MOVING, exists, has_data},
    old_data::STAGING_DIRECTORY,
    parent_of, refusal, second_cluster, sync_directory,
};

/// The folders in which a server creates files.
const FOLDERS: [&str; 4] = ["journal", "records", FLIGHT_DIRECTORY, HIDDEN_DIRECTORY];

/// An empty file that exists while audit lines may be unwritten.
pub(crate) const AUDIT_MARKER: &str = "audit-log.open";

/// The server's files that outlast a member.
const KEPT_AT_REJOIN: [&str; 4] = ["reserve", "probe", FORCED, AUDIT_MARKER];

/// The creator of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Server,
    /// Another program, and the server does not need the name.
    Unrelated,
    /// Another program, and the server would delete or replace the entry.
    Conflict,
}

/// Refuses to start on `data_dir` if the server's `folder` has a file of another data directory,
/// or another program's entry under one of the server's names.
pub(super) fn check(data_dir: &Path, folder: &Path) -> Result<(), DiskError> {
    let mut conflicts = Vec::new();
    for name in list(folder) {
        let path = folder.join(&name);
        let origin = origin_of(folder, &name).map_err(|error| failure("open", &path, &error))?;
        if origin == Origin::Conflict {
            conflicts.push(path.display().to_string());
        }
    }
    if !conflicts.is_empty() {
        let problem = format!(
            "these files or folders have names that kvraft reserves, but unknown contents: \
             {}. No file was changed. Move them away, and start again",
            conflicts.join(", ")
        );
        return Err(refusal(data_dir, &problem));
    }
    // The start creates a missing folder, and reports an unreadable one.
    let Ok(disk) = RealDisk::inspect_folder(folder) else { return Ok(()) };
    kvraft_store::check_bindings(&disk).map_err(|error| refusal(data_dir, &error))
}

/// Whether `folder` has an entry with this name that is not evidently another program's.
pub(super) fn may_hold_data(folder: &Path, name: &str) -> bool {
    let path = folder.join(name);
    let is_unrelated = match name {
        "identity" => false,
        "table" => path.is_dir() || read_head(&path).is_ok_and(|it| !Signature::Table.matches(&it)),
        _ => {
            let files = list(&path);
            let is_other = |file: &String| file != LOST_AND_FOUND && !is_own_name(name, file);
            let has_only_other_files = !files.is_empty() && files.iter().all(is_other);
            path.is_file() || has_only_other_files
        }
    };
    exists(&path) && !is_unrelated
}

/// Whether `folder` has an entry with this name that the server has created.
pub(super) fn is_own(folder: &Path, name: &str) -> bool {
    matches!(origin_of(folder, name), Ok(Origin::Server))
}

/// The entries of `folder` that the server has created, with the journal first and the ids
/// last. The lock, the guard and old data are not included.
pub(super) fn server_files(folder: &Path) -> Vec<String> {
    let mut names = list(folder);
    names.retain(|name| is_own(folder, name));
    names.sort_by_key(|name| match name.as_str() {
        "journal" => 0,
        "peers" => 2,
        "identity" => 3,
        _ => 1,
    });
    names
}

/// The [`server_files`] that belong to the current member.
pub(super) fn member_files(folder: &Path) -> Vec<String> {
    let mut names = server_files(folder);
    names.retain(|name| !KEPT_AT_REJOIN.contains(&name.as_str()));
    names
}

/// Durably removes these [`server_files`], in order.
pub(super) fn remove_all(folder: &Path, names: &[String]) -> Result<(), DiskError> {
    for name in names {
        let path = folder.join(name);
        // The target of a link may be in use by another member.
        if path.is_dir() && !path.is_symlink() {
            clear_folder(folder, name)?;
        } else {
            remove_file(&path)?;
            sync_directory(folder)?;
        }
    }
    Ok(())
}

/// Durably removes the server's files from one of the [`FOLDERS`], and then the folder if it is
/// empty.
pub(crate) fn clear_folder(parent: &Path, name: &str) -> Result<(), DiskError> {
    let folder = parent.join(name);
    for file in list(&folder).iter().filter(|file| is_own_name(name, file)) {
        let path = folder.join(file);
        if !path.is_dir() {
            remove_file(&path)?;
        } else if name == HIDDEN_DIRECTORY {
            // The volatile disk also hides whole folders.
            fs::remove_dir_all(&path).map_err(|error| failure("remove", &path, &error))?;
        }
    }
    remove_if_empty(&folder)
}

/// Durably removes an empty folder, or makes the removals from any other folder durable.
pub(super) fn remove_if_empty(folder: &Path) -> Result<(), DiskError> {
    if !folder.is_dir() {
        return Ok(());
    }
    match fs::remove_dir(folder) {
        Ok(()) => sync_directory(parent_of(folder)),
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty || folder.is_symlink() => {
            sync_directory(folder)
        }
        Err(error) => Err(failure("remove", folder, &error)),
    }
}

/// Whether the file at `path` holds no more than a process id.
pub(super) fn is_lock(path: &Path) -> bool {
    read_head(path).is_ok_and(|head| kvraft_store::is_lock_text(&head))
}

/// Removes the lock file from a folder that the server no longer uses, without a sync.
pub(super) fn remove_lock(folder: &Path) -> Result<(), DiskError> {
    let path = folder.join(LOCK_FILE);
    if is_lock(&path) { remove_file(&path) } else { Ok(()) }
}

fn remove_file(path: &Path) -> Result<(), DiskError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failure("remove", path, &error)),
        _ => Ok(()),
    }
}

fn origin_of(folder: &Path, name: &str) -> io::Result<Origin> {
    let signature = match name {
        // Opening the directory clears it, and it never moves.
        HIDDEN_DIRECTORY => None,
        FORCED => Some(Signature::Text(FORCED_TEXT)),
        AUDIT_MARKER | second_cluster::MARKER if is_empty_file(&folder.join(name)) => {
            return Ok(Origin::Server);
        }
        _ if FOLDERS.contains(&name) => return Ok(origin_of_folder(folder, name)),
        _ => Signature::of(name),
    };
    let Some(signature) = signature else { return Ok(Origin::Unrelated) };
    match is_own_file(folder, name, signature) {
        Ok(true) => Ok(Origin::Server),
        Ok(false) => Ok(Origin::Conflict),
        // A running server may have removed it.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Origin::Unrelated),
        // The store handles bad sectors in a member's files.
        Err(error) if error.kind() != ErrorKind::PermissionDenied && has_member(folder) => {
            Ok(Origin::Server)
        }
        Err(error) => Err(error),
    }
}

fn is_empty_file(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() == 0)
}

fn origin_of_folder(folder: &Path, name: &str) -> Origin {
    let path = folder.join(name);
    let mut files = list(&path);
    files.retain(|file| file != LOST_AND_FOUND);
    let is_unused = path.is_dir() && files.is_empty() && may_have_blank_files(folder);
    if is_unused || files.iter().any(|file| is_own_name(name, file)) {
        return Origin::Server;
    }
    // A running member only adds files, but a restore or an adoption replaces the whole folder.
    if name == FLIGHT_DIRECTORY || has_member(folder) || !path.exists() {
        Origin::Unrelated
    } else {
        Origin::Conflict
    }
}

/// Whether the server has created this file, judged by its first bytes and by the files beside it.
fn is_own_file(folder: &Path, name: &str, signature: Signature) -> io::Result<bool> {
    let path = folder.join(name);
    if !path.metadata()?.is_file() {
        return Ok(false);
    }
    let head = read_head(&path)?;
    // These get their names only once their contents are durable.
    if head.is_empty() && matches!(name, "install" | "refound") {
        return Ok(false);
    }
    // A restore creates its marker before any other file.
    if Signature::is_blank(&head) && name != RESTORE_MARKER_PATH {
        let is_from_earlier_member =
            KEPT_AT_REJOIN.contains(&name) && exists(&folder.join(LOCK_FILE));
        return Ok(is_from_earlier_member || may_have_blank_files(folder));
    }
    if signature.matches(&head) {
        return Ok(true);
    }
    // The member has created these files, so other contents are damage.
    Ok(match name {
        "identity" | "table" => has_member(folder),
        "peers" => has_initial_peers(folder),
        _ => name.starts_with("table.damaged") && has_member(folder),
    })
}

/// Whether a server may have left blank files in `folder`.
fn may_have_blank_files(folder: &Path) -> bool {
    has_data(folder) || folder.ends_with(MOVING)
}

/// Whether `folder` has a member's identity, table or journal, also in the staging folder.
fn has_member(folder: &Path) -> bool {
    let is_recognized = |name: &str| {
        let Ok(head) = read_head(&folder.join(name)) else { return false };
        !Signature::is_blank(&head) && Signature::of(name).is_some_and(|it| it.matches(&head))
    };
    let has_journal =
        |parent: &Path| list(&parent.join("journal")).iter().any(|name| is_journal_name(name));
    has_journal(folder)
        || has_journal(&folder.join(STAGING_DIRECTORY))
        || is_recognized("identity")
        || is_recognized("table")
}

/// Whether the member in `folder` may have begun with other members, and so has the file `peers`.
fn has_initial_peers(folder: &Path) -> bool {
    let Ok(disk) = RealDisk::inspect_folder(folder) else { return false };
    match kvraft_store::read_identity(&disk) {
        Ok(identity) => identity.members.ids().len() > 1,
        Err(OpenError::IdentityLost { .. }) => has_member(folder),
        Err(_) => false,
    }
}

/// Whether the server creates a file with this name in one of the [`FOLDERS`].
fn is_own_name(folder: &str, name: &str) -> bool {
    let is_number = |digits: &str| digits.parse::<u64>().is_ok();
    match folder {
        "journal" => is_journal_name(name),
        "records" => is_records_name(name),
        FLIGHT_DIRECTORY => {
            name.strip_suffix(".flight").is_some_and(|it| it.len() >= 12 && is_number(it))
        }
        HIDDEN_DIRECTORY => is_number(name),
        _ => false,
    }
}

/// Reads as much of a regular file as a [`Signature`] needs.
fn read_head(path: &Path) -> io::Result<Vec<u8>> {
    // Opening a named pipe would block.
    if !path.metadata()?.is_file() {
        return Err(ErrorKind::InvalidInput.into());
    }
    let mut head = Vec::new();
    File::open(path)?.take(Signature::HEAD_BYTES).read_to_end(&mut head)?;
    Ok(head)
}

/// The sorted names in a folder. One that cannot be listed has nothing that may be deleted.
fn list(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut names: Vec<_> = entries.filter_map(|it| it.file_name().into_string().ok()).collect();
    names.sort();
    names
}

#[cfg(test)]
mod tests;

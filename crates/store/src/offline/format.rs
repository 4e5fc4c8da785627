//! Creates an empty data directory.

use kvraft_base::{Disk, HardState, Position};

use crate::{
    directory::{
        identity::{IDENTITY_PATH, Identity, is_formatted, write_identity},
        restore::refuse_unfinished,
    },
    error::OpenError,
    journal,
    table::{self, records::files},
};

/// Creates a data directory: an empty journal, an empty table, and finally the identity file.
///
/// # Errors
/// [`OpenError::InUse`] when the directory already holds a member's data,
/// [`OpenError::IdentityLost`] when it holds such data without an identity,
/// [`OpenError::Unfinished`] when a restore was interrupted, and disk failures. An interrupted
/// format is restarted from the beginning.
pub fn format(disk: &dyn Disk, identity: &Identity) -> Result<(), OpenError> {
    prepare(disk)?;
    journal::create_first(disk, identity, Position::ZERO, HardState::default())?;
    table::create(disk)?;
    Ok(write_identity(disk, identity)?)
}

/// Replaces the identity of a directory that has stored no vote, entry or state. A crash leaves the
/// old identity, the new one, or an unformatted directory.
///
/// # Errors
/// [`OpenError::InUse`] if the directory has been used, which leaves it unchanged; disk failures.
pub fn reformat(disk: &dyn Disk, identity: &Identity) -> Result<(), OpenError> {
    journal::check_unused(disk)?;
    if table::is_used(disk)? {
        return Err(OpenError::InUse { path: table::TABLE_PATH.into() });
    }
    disk.remove(IDENTITY_PATH)?;
    disk.sync_dir("")?;
    format(disk, identity)
}

/// Rejects a directory that holds data, and removes the leftovers of an interrupted format.
pub(crate) fn prepare(disk: &dyn Disk) -> Result<(), OpenError> {
    if is_formatted(disk)? {
        return Err(OpenError::InUse { path: IDENTITY_PATH.into() });
    }
    refuse_unfinished(disk)?;
    disk.create_dir(journal::DIR)?;
    disk.sync_dir("")?;
    // A missing identity file does not prove that the directory is new.
    let missing = |found: String| OpenError::IdentityLost {
        path: IDENTITY_PATH.into(),
        detail: format!("no such file, though {found} holds a member's data"),
    };
    journal::clear_unused(disk).map_err(|error| match error {
        OpenError::InUse { path } => missing(path),
        other => other,
    })?;
    if table::is_used(disk)? {
        return Err(missing(table::TABLE_PATH.into()));
    }
    if !files::list_all(disk)?.is_empty() {
        return Err(missing(files::DIR.into()));
    }
    Ok(())
}

//! Creates an empty data directory.
//!
//! Invariants:
//! - a segment or a table gets its name only once its contents are durable, so the next attempt can
//!   verify that it is unused;
//! - the identity file gets its name only once everything else in the directory is durable.

use kvraft_base::{Disk, HardState, Position};

use crate::{
    directory::{
        identity::{IDENTITY_PATH, IDENTITY_TEMP_PATH, Identity, is_formatted, stage_identity},
        peers::PEERS_PATH,
        restore::refuse_unfinished,
    },
    error::{OpenError, found},
    journal,
    table::{self, SetAside, records::files},
};

/// Creates a data directory: an empty journal, an empty table, and finally the identity file.
///
/// # Errors
/// [`OpenError::InUse`] when the directory already holds a member's data,
/// [`OpenError::IdentityLost`] when it holds such data without an identity,
/// [`OpenError::Unfinished`] when a restore was interrupted, and disk failures. An interrupted
/// format is restarted from the beginning.
pub fn format(disk: &dyn Disk, identity: &Identity) -> Result<(), OpenError> {
    format_for_start(disk, identity)?;
    Ok(disk.sync_dir("")?)
}

/// Like [`format()`], for a caller that [opens](crate::open) the directory next. A power loss
/// before that may leave it unformatted.
///
/// # Errors
/// The same as [`format()`].
pub fn format_for_start(disk: &dyn Disk, identity: &Identity) -> Result<(), OpenError> {
    prepare(disk)?;
    let [segment, newest] =
        journal::stage_first(disk, identity, Position::ZERO, HardState::default())?;
    let table = table::stage_empty(disk)?;
    let identity = stage_identity(disk, identity)?;
    disk.sync_together(&[&*segment, &*newest, &*table, &*identity], &[])?;
    journal::publish_first(disk)?;
    disk.rename(table::TABLE_TEMP_PATH, table::TABLE_PATH)?;
    disk.sync_together(&[], &["", journal::DIR])?;
    Ok(disk.rename(IDENTITY_TEMP_PATH, IDENTITY_PATH)?)
}

/// Replaces the identity of a directory that has stored no vote, entry, record or state. A crash
/// leaves the old identity, the new one, or an unformatted directory.
///
/// # Errors
/// [`OpenError::InUse`] if the directory has been used, and [`OpenError::Unfinished`] if a restore
/// was interrupted, which both leave it unchanged; disk failures.
pub fn reformat(disk: &dyn Disk, identity: &Identity) -> Result<(), OpenError> {
    check_unused(disk)?;
    // A crash below could leave `table.damaged` without an identity, which a start refuses.
    if !SetAside::list(disk)?.is_empty() {
        return Err(OpenError::InUse { path: "table.damaged*".into() });
    }
    disk.remove(IDENTITY_PATH)?;
    disk.sync_dir("")?;
    format(disk, identity)
}

/// Rejects a directory that holds data, and removes the leftovers of an interrupted format.
pub(crate) fn prepare(disk: &dyn Disk) -> Result<(), OpenError> {
    check_unformatted(disk)?;
    disk.create_dir(journal::DIR)?;
    journal::clear_unused(disk)
}

/// Prepares a [`format()`] that changes the directory id, after which [`crate::check_bindings`]
/// would reject the files of an earlier member. If this refuses, it has changed nothing.
///
/// # Errors
/// The same as [`format()`].
pub fn clear_for_new_member(disk: &dyn Disk) -> Result<(), OpenError> {
    check_unformatted(disk)?;
    if !SetAside::list(disk)?.is_empty() {
        return Err(identity_lost_error("table.damaged".into()));
    }
    // The earlier member has stored no vote or entry. The format makes the removal durable.
    found(disk.remove(PEERS_PATH))?;
    Ok(())
}

fn identity_lost_error(evidence: String) -> OpenError {
    let detail = format!("no such file, though {evidence} holds a member's data");
    OpenError::IdentityLost { path: IDENTITY_PATH.into(), detail }
}

fn check_unformatted(disk: &dyn Disk) -> Result<(), OpenError> {
    if is_formatted(disk)? {
        return Err(OpenError::InUse { path: IDENTITY_PATH.into() });
    }
    // A missing identity file does not prove that the directory is new.
    check_unused(disk).map_err(|error| match error {
        OpenError::InUse { path } => identity_lost_error(path),
        other => other,
    })
}

/// Fails if a restore was interrupted, and with [`OpenError::InUse`] if a file holds data.
fn check_unused(disk: &dyn Disk) -> Result<(), OpenError> {
    refuse_unfinished(disk)?;
    journal::check_unused(disk)?;
    if table::is_used(disk)? {
        return Err(OpenError::InUse { path: table::TABLE_PATH.into() });
    }
    if !files::list_all(disk)?.is_empty() {
        return Err(OpenError::InUse { path: files::DIR.into() });
    }
    Ok(())
}

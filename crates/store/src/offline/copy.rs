//! Gives the table of one restore to each member of the restored cluster.
//!
//! The table stays unbound until each member's first start, so it can be copied as a file, also to
//! a server of an older build.

use kvraft_base::{Damage, Disk, DiskError, HardState};

use crate::{
    directory::identity::{Identity, write_identity},
    error::{OpenError, found},
    journal,
    table::{SalvagedTable, TABLE_PATH, records::files, write_binding},
};

/// The paths of the files that hold a restored directory's state.
///
/// # Errors
/// Disk failures.
pub fn state_files(disk: &dyn Disk) -> Result<Vec<String>, DiskError> {
    let segments = found(disk.list(files::DIR))?.unwrap_or_default();
    let segments = segments.iter().map(|name| format!("{}/{name}", files::DIR));
    Ok(segments.chain([TABLE_PATH.to_owned()]).collect())
}

/// Whether `path` has the form of one of the [`state_files`].
#[must_use]
pub fn is_state_file(path: &str) -> bool {
    match path.split_once('/') {
        Some((files::DIR, name)) => !name.contains('/') && name.starts_with(char::is_alphanumeric),
        _ => path == TABLE_PATH,
    }
}

/// Completes a directory that holds only durable [`state_files`], with an empty log and `identity`.
///
/// # Errors
/// Disk failures, and an unreadable table.
pub fn claim_state(disk: &dyn Disk, identity: &Identity) -> Result<(), OpenError> {
    let Some(position) = SalvagedTable::open_newest(disk, None)?.applied() else {
        let detail = "the restored table has no readable position".into();
        let damage = Damage::Lost { what: TABLE_PATH.into(), detail };
        return Err(OpenError::Table(damage.into()));
    };
    let hard_state = HardState { term: position.term, vote: None, commit: position.index };
    write_binding(disk, None)?;
    disk.create_dir(journal::DIR)?;
    disk.sync_dir("")?;
    journal::create_first(disk, identity, position, hard_state)?;
    Ok(write_identity(disk, identity)?)
}

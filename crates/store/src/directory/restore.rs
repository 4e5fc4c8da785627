//! The marker of an unfinished [restore](crate::RestoreWriter).

use kvraft_base::Disk;

use crate::error::{OpenError, found};

/// Name of the restore marker file.
pub const RESTORE_MARKER_PATH: &str = "restore";
pub(crate) const RESTORE_MARKER_TEXT: &[u8] = b"A restore into this directory has not finished.\n";

/// Rejects a directory whose restore did not finish.
///
/// # Errors
/// [`OpenError::Unfinished`], and disk failures.
pub fn refuse_unfinished(disk: &dyn Disk) -> Result<(), OpenError> {
    match found(disk.open(RESTORE_MARKER_PATH))? {
        Some(_) => Err(OpenError::Unfinished { path: RESTORE_MARKER_PATH.into() }),
        None => Ok(()),
    }
}

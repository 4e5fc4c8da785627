//! The names of the table's files, and the marker of a damaged table.
//!
//! Damage found while serving is immediately recorded in a marker file, because opening the table
//! may not detect it again. For example, a lost row goes unnoticed once nothing refers to it.

use kvraft_base::{Damage, Disk, DiskError};

use crate::{
    directory::unreadable::{UNREADABLE_PATH, read_around},
    error::found,
};

pub(crate) const TABLE_PATH: &str = "table";
pub(crate) const TABLE_TEMP_PATH: &str = "table.new";
/// Name of the marker file, which contains a description of the damage.
pub(crate) const REBUILD_PATH: &str = "table.rebuild";
/// The maximum bytes read from the marker file `table.rebuild`, in case that file is itself
/// damaged.
const TEXT_BYTES_MAX: u64 = 1024;

/// The content of the marker.
pub(crate) struct Marked {
    pub(crate) damage: Damage,
    /// Whether the damage is in the file's bytes, so that verifying all blocks finds it again.
    pub(crate) is_verifiable: bool,
}

/// Returns the damage recorded in the marker, if there is one.
pub(crate) fn marked_damage(disk: &dyn Disk) -> Result<Option<Marked>, DiskError> {
    let Some(file) = found(disk.open(REBUILD_PATH))? else { return Ok(None) };
    let size = usize::try_from(file.size()?.min(TEXT_BYTES_MAX)).expect("the size is bounded");
    let text = read_around(&*file, 0, size)?.bytes;
    let text = String::from_utf8_lossy(&text);
    // A crash or a full disk can leave the marker without its text.
    let cause = match text.trim_end_matches(['\0', '\n']) {
        "" => "the previous process logged the cause",
        cause => cause,
    };
    let detail = format!(
        "damage detected at runtime: {cause} (if you have put an intact table back, delete \
         {REBUILD_PATH})"
    );
    let is_verifiable =
        cause.starts_with("table at offset") || cause.ends_with("the file is missing");
    Ok(Some(Marked { damage: Damage::Lost { what: TABLE_PATH.into(), detail }, is_verifiable }))
}

/// Writes the marker, unless one exists.
pub(crate) fn mark_damaged(disk: &dyn Disk, damage: &Damage) -> Result<(), DiskError> {
    if found(disk.open(REBUILD_PATH))?.is_some() {
        return Ok(()); // Keep the first report.
    }
    let file = disk.create(REBUILD_PATH)?;
    file.write_at(0, format!("{damage}\n").as_bytes())?;
    file.sync()?;
    disk.sync_dir("")
}

/// Durably removes the records of damage and of a failed read, which no longer apply to the table.
pub(crate) fn clear_damage_markers(disk: &dyn Disk) -> Result<(), DiskError> {
    for path in [REBUILD_PATH, UNREADABLE_PATH] {
        if found(disk.remove(path))?.is_some() {
            disk.sync_dir("")?;
        }
    }
    Ok(())
}

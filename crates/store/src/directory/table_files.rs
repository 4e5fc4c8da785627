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
/// The description of a block that fails its checksum.
pub(crate) const BLOCK_MISMATCH: &str = "block checksum mismatch";
/// The maximum bytes read from the marker file `table.rebuild`, in case that file is itself
/// damaged.
const TEXT_BYTES_MAX: u64 = 1024;

/// The content of the marker.
pub(crate) struct Marked {
    pub(crate) damage: Damage,
    /// Whether a block failed its checksum, so that verifying all blocks finds the damage again.
    pub(crate) is_in_block: bool,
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
    let detail = format!("damage detected at runtime, and recorded in {REBUILD_PATH}: {cause}");
    let damage = Damage::Lost { what: TABLE_PATH.into(), detail };
    Ok(Some(Marked { damage, is_in_block: cause.ends_with(BLOCK_MISMATCH) }))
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

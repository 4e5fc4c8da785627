//! The names of the table's files, and the marker of a damaged table.
//!
//! Damage found while serving is immediately recorded in a marker file, because opening the table
//! may not detect it again. For example, a lost row goes unnoticed once nothing refers to it.

use kvraft_base::{Damage, Disk, DiskError};

use crate::{directory::unreadable::read_around, error::found};

pub(crate) const TABLE_PATH: &str = "table";
pub(crate) const TABLE_TEMP_PATH: &str = "table.new";
/// Name of the marker file, which contains a description of the damage.
pub(crate) const REBUILD_PATH: &str = "table.rebuild";
pub(crate) const DAMAGED_TABLE_PATH: &str = "table.damaged";
/// The maximum bytes read from the marker file `table.rebuild`, in case that file is itself
/// damaged.
const TEXT_BYTES_MAX: u64 = 1024;

/// Returns the damage recorded in the marker, if there is one.
pub(crate) fn marked_damage(disk: &dyn Disk) -> Result<Option<Damage>, DiskError> {
    let Some(file) = found(disk.open(REBUILD_PATH))? else { return Ok(None) };
    let size = usize::try_from(file.size()?.min(TEXT_BYTES_MAX)).expect("the size is bounded");
    let text = read_around(&*file, 0, size)?.bytes;
    let text = String::from_utf8_lossy(&text);
    // A crash or a full disk can leave the marker without its text.
    let detail = match text.trim_end_matches(['\0', '\n']) {
        "" => "damage detected at runtime; the previous process logged the cause".into(),
        cause => format!("damage detected at runtime: {cause}"),
    };
    Ok(Some(Damage::Lost { what: TABLE_PATH.into(), detail }))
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

pub(crate) fn remove_marker(disk: &dyn Disk) -> Result<(), DiskError> {
    disk.remove(REBUILD_PATH)?;
    disk.sync_dir("")
}

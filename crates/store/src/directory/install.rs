//! The install marker: a small file that records the position of a snapshot being installed.
//!
//! Recovery can find the table ahead of the journal for two reasons: a crash interrupted a snapshot
//! install after the table was renamed but before the journal was reset, or the journal has lost
//! its tail. Recovery must complete the install in the first case only, and this marker
//! distinguishes the two.
//!
//! Layout: magic, term, index, CRC-32C of all preceding bytes.
//!
//! Invariants:
//! - the marker is durable before the received table is renamed, and is removed only after the
//!   journal is reset;
//! - a marker whose position differs from the table's is ignored.

use kvraft_base::{Disk, DiskError, Position, Writer};

use crate::{
    directory::small_file,
    error::{OpenError, found},
};

pub(crate) const MARKER_PATH: &str = "install";
pub(crate) const MARKER_TEMP_PATH: &str = "install.new";
pub(crate) const MARKER_MAGIC: u64 = u64::from_le_bytes(*b"kvraftIN");
const MARKER_BYTES: usize = 8 + 8 + 8 + 4;

/// The state of a data directory's install marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InstallMarker {
    /// No install was in progress.
    Absent,
    /// An install of a snapshot at this position was in progress.
    At(Position),
    /// An install was in progress, but the marker is corrupt.
    Damaged,
}

/// Durably records that a table at `position` is about to replace the current table.
pub(crate) fn write_marker(disk: &dyn Disk, position: Position) -> Result<(), DiskError> {
    let mut writer = Writer::with_capacity(MARKER_BYTES);
    position.encode(writer.u64(MARKER_MAGIC));
    let bytes = small_file::finish_checked(writer);
    small_file::replace(disk, MARKER_PATH, MARKER_TEMP_PATH, &bytes)
}

pub(crate) fn read_marker(disk: &dyn Disk) -> Result<InstallMarker, OpenError> {
    let Some(file) = found(disk.open(MARKER_PATH))? else { return Ok(InstallMarker::Absent) };
    if file.size()? != MARKER_BYTES as u64 {
        return Ok(InstallMarker::Damaged);
    }
    let bytes = crate::directory::unreadable::read_around(&*file, 0, MARKER_BYTES)?.bytes;
    let reader = small_file::checked_reader(&bytes, MARKER_MAGIC);
    let position = reader.and_then(|mut reader| Position::decode(&mut reader).ok());
    Ok(position.map_or(InstallMarker::Damaged, InstallMarker::At))
}

/// Durably removes the marker, if it exists.
pub(crate) fn clear_marker(disk: &dyn Disk) -> Result<(), DiskError> {
    if found(disk.remove(MARKER_PATH))?.is_some() {
        disk.sync_dir("")?;
    }
    Ok(())
}

//! Distinguishes a read error that repeats from one that passes. Only the former is damage.
//!
//! A failed read of the table ends the process, and a start reads only a part of the table. So the
//! process records the failed range in the file `table.unreadable`, and the next start reads that
//! range first. Layout: magic, offset, size; CRC-32C of all preceding bytes.
//!
//! An unreadable sector of the journal is repaired like corruption, and a partly received snapshot
//! is discarded. With an unreadable `identity`, or more than 256 such sectors in a journal segment,
//! the server needs a new member id.

use kvraft_base::{Disk, DiskError, DiskFile, Writer};

use crate::{
    directory::{small_file, table_files::TABLE_PATH},
    error::found,
};

pub(crate) const UNREADABLE_PATH: &str = "table.unreadable";
pub(crate) const MARKER_MAGIC: u64 = u64::from_le_bytes(*b"kvraftUR");
const MARKER_BYTES: usize = 8 + 8 + 8 + 4;

const SECTOR_BYTES: usize = 512;

/// With more bad sectors in one read, the device has failed as a whole. Each failed attempt can
/// take seconds.
const SECTOR_COUNT_MAX: usize = 256;

/// Replaces unreadable bytes. It is not 0, which would look like space that was never written.
const FILLER: u8 = 0xff;

/// The result of [`read_around`].
pub(crate) struct Readable {
    /// The requested bytes. Those of bad sectors are replaced, so their checksums do not match.
    pub(crate) bytes: Vec<u8>,
    /// The offsets of the sectors that failed repeatedly.
    pub(crate) bad_sectors: Vec<u64>,
}

/// Reads `size` bytes from the sector at `offset`, skipping bad sectors.
pub(crate) fn read_around(
    file: &dyn DiskFile,
    offset: u64,
    size: usize,
) -> Result<Readable, DiskError> {
    match file.read_vec(offset, size) {
        Err(error) if error.is_read_failure() => {}
        read => return read.map(|bytes| Readable { bytes, bad_sectors: Vec::new() }),
    }
    let mut found = Readable { bytes: vec![0; size], bad_sectors: Vec::new() };
    bisect(file, offset, &mut found.bytes, &mut found.bad_sectors)?;
    Ok(found)
}

fn bisect(
    file: &dyn DiskFile,
    offset: u64,
    buffer: &mut [u8],
    bad_sectors: &mut Vec<u64>,
) -> Result<(), DiskError> {
    match file.read_at(offset, buffer) {
        Err(error) if error.is_read_failure() && bad_sectors.len() < SECTOR_COUNT_MAX => {}
        read => return read,
    }
    if buffer.len() <= SECTOR_BYTES {
        buffer.fill(FILLER);
        bad_sectors.push(offset);
        return Ok(());
    }
    let middle = (buffer.len() / 2).next_multiple_of(SECTOR_BYTES);
    let (first, second) = buffer.split_at_mut(middle);
    bisect(file, offset, first, bad_sectors)?;
    bisect(file, offset + middle as u64, second, bad_sectors)
}

/// Records that a read of the table has failed, unless an earlier failure is recorded.
pub(crate) fn mark_table(disk: &dyn Disk, offset: u64, size: usize) -> Result<(), DiskError> {
    if found(disk.open(UNREADABLE_PATH))?.is_some() {
        return Ok(());
    }
    let mut writer = Writer::with_capacity(MARKER_BYTES);
    writer.u64(MARKER_MAGIC).u64(offset).u64(size as u64);
    let file = disk.create(UNREADABLE_PATH)?;
    file.write_at(0, &small_file::finish_checked(writer))?;
    file.sync()?;
    disk.sync_dir("")
}

/// Repeats the recorded read of the table, if there is one.
pub(crate) fn retry_table(disk: &dyn Disk) -> Result<(), DiskError> {
    let Some(marker) = found(disk.open(UNREADABLE_PATH))? else { return Ok(()) };
    let Some(table) = found(disk.open(TABLE_PATH))? else { return Ok(()) };
    let bytes = read_around(&*marker, 0, MARKER_BYTES)?.bytes;
    let range = small_file::checked_reader(&bytes, MARKER_MAGIC)
        .and_then(|mut reader| reader.u64("offset").ok().zip(reader.u64("size").ok()));
    if let Some((offset, size)) = range
        && offset.saturating_add(size) <= table.size()?
        && let Ok(size) = usize::try_from(size)
    {
        table.read_uncached(offset, size)?;
    }
    Ok(())
}

/// Whether `error` is a failed read of the file `table`.
#[must_use]
pub fn is_table_unreadable(error: &DiskError) -> bool {
    error.is_read_failure() && error.path.rsplit('/').next() == Some(TABLE_PATH)
}

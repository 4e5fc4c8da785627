//! A file in the journal directory that records the number of the newest segment.
//!
//! A segment does not record that it has a successor. Without this file, a journal that has lost
//! its last segment would look complete, with a shorter log and possibly an outdated vote.
//!
//! Layout: magic, number, CRC-32C of both. It fits in one sector, which a disk writes atomically,
//! and is overwritten in place.
//!
//! Invariant: in a formatted directory, the recorded segment exists durably. A crash may leave the
//! previous segment's number.

use bytes::Bytes;
use kvraft_base::{Disk, DiskError, Writer};

use super::DIR;
use crate::{
    directory::{
        small_file::{checked_reader, finish_checked},
        unreadable::read_around,
    },
    error::found,
};

pub(super) const NAME: &str = "newest";
const MAGIC: u64 = u64::from_le_bytes(*b"kvraftJN");
const SIZE_BYTES: usize = 8 + 8 + 4;

pub(super) fn path() -> String {
    format!("{DIR}/{NAME}")
}

/// Durably records that this segment exists.
pub(super) fn write(disk: &dyn Disk, segment: u64) -> Result<(), DiskError> {
    let (file, is_new) = match found(disk.open(&path()))? {
        Some(file) => (file, false),
        None => (disk.create(&path())?, true),
    };
    file.write_at(0, &encode(segment))?;
    file.sync()?;
    if is_new { disk.sync_dir(DIR) } else { Ok(()) }
}

pub(super) fn encode(segment: u64) -> Bytes {
    let mut writer = Writer::with_capacity(SIZE_BYTES);
    writer.u64(MAGIC).u64(segment);
    finish_checked(writer)
}

/// Returns a lower bound on the newest segment's number, or 0 if none is recorded.
pub(super) fn read(disk: &dyn Disk) -> Result<u64, DiskError> {
    let Some(file) = found(disk.open(&path()))? else { return Ok(0) };
    if file.size()? != SIZE_BYTES as u64 {
        return Ok(0);
    }
    Ok(decode(&read_around(&*file, 0, SIZE_BYTES)?.bytes).unwrap_or(0))
}

pub(super) fn decode(bytes: &[u8]) -> Option<u64> {
    checked_reader(bytes, MAGIC)?.u64("segment").ok()
}

//! A file in the journal directory that records where the log ended at the last clean stop.
//!
//! No later batch attests the last ones, so zeroes in their place look like a torn write. The record
//! is in a file of its own, because damage to the segment's end would also erase a record there.
//!
//! Layout: magic, directory id, segment number, offset, last index, CRC-32C of all five. Older
//! builds ignore the file. A missing or damaged file records nothing, as after a crash.
//!
//! Invariant: all batches before the recorded offset were durable. That stays true after a restart,
//! because the batches of a segment are never overwritten.

use kvraft_base::{Disk, DiskError, Index, Writer};

use super::{DIR, Journal, layout::SECTOR};
use crate::{
    directory::{
        small_file::{checked_reader, finish_checked},
        unreadable::read_around,
    },
    error::found,
};

pub(super) const NAME: &str = "stopped";
const MAGIC: u64 = u64::from_le_bytes(*b"kvraftJS");
const SIZE_BYTES: usize = 5 * 8 + 4;

/// The end of the log at the last clean stop.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CleanStop {
    /// The offset after the last batch in the newest segment.
    pub(super) end: u64,
    pub(super) last: Index,
}

fn path() -> String {
    format!("{DIR}/{NAME}")
}

impl Journal {
    /// Syncs the log and records its end, so that recovery detects the loss of any batch so far.
    ///
    /// # Errors
    /// Disk errors, after which the journal rejects all further use.
    pub fn record_clean_stop(&mut self) -> Result<(), DiskError> {
        self.guarded("stop", |journal| {
            journal.try_sync()?;
            // A damaged log ends too early, and an earlier record may be the only evidence of that.
            if journal.deferred.is_some() || journal.end == SECTOR {
                return Ok(());
            }
            let mut writer = Writer::with_capacity(SIZE_BYTES);
            writer.u64(MAGIC).u64(journal.owner.directory);
            writer.u64(journal.active().number).u64(journal.end).u64(journal.last.index.0);
            let file = journal.disk.create(&path())?;
            file.write_at(0, &finish_checked(writer))?;
            journal.disk.sync_together(&[&*file], &[DIR])
        })
    }
}

/// Reads the record for this segment. Without one, the result requires nothing of the log.
pub(super) fn read(disk: &dyn Disk, directory: u64, segment: u64) -> Result<CleanStop, DiskError> {
    let Some(file) = found(disk.open(&path()))? else { return Ok(CleanStop::default()) };
    if file.size()? != SIZE_BYTES as u64 {
        return Ok(CleanStop::default());
    }
    let bytes = read_around(&*file, 0, SIZE_BYTES)?.bytes;
    Ok(decode(&bytes, directory, segment).unwrap_or_default())
}

fn decode(bytes: &[u8], directory: u64, segment: u64) -> Option<CleanStop> {
    let mut reader = checked_reader(bytes, MAGIC)?;
    let recorded_directory = reader.u64("directory").ok()?;
    let recorded_segment = reader.u64("segment").ok()?;
    let end = reader.u64("end").ok()?;
    let last = Index(reader.u64("last index").ok()?);
    let is_own = recorded_directory == directory && recorded_segment == segment;
    is_own.then_some(CleanStop { end, last })
}

/// Removes the record. The caller must sync the journal's directory.
pub(super) fn remove(disk: &dyn Disk) -> Result<(), DiskError> {
    found(disk.remove(&path())).map(drop)
}

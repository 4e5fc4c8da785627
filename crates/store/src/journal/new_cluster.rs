//! Stages a single segment that holds the complete log of a new cluster.
//!
//! A single segment is activated by one rename, so the journal is either the old one or the new
//! one. Its kind is `Reset`, so recovery ignores the old cluster's segments.
//!
//! Invariant: the last batch records all earlier ones as durable, and the header records the file's
//! size, so the loss of any entry is detected as damage and never truncated as a torn tail.

use kvraft_base::{Disk, DiskError, Entry, HardState, Index, Position, Writer};

use super::{
    DIR, Journal, clean_stop,
    layout::{
        BatchHeader, SECTOR, SegmentHeader, SegmentKind, batch_size, encode_batch,
        new_cluster_segment_path, segment_path,
    },
    newest,
};
use crate::directory::binding::Binding;

/// The log of a directory that is being converted to a new cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewLog<'a> {
    pub(crate) owner: Binding,
    /// The position before the first entry, which is the table's applied position.
    pub(crate) prev: Position,
    pub(crate) hard_state: HardState,
    /// All entries after `prev`.
    pub(crate) entries: &'a [Entry],
}

impl Journal {
    /// Writes all of `log` to a segment with a staging name, and returns the segment number. The
    /// segment is durable, but has no effect until [`publish_new_cluster_segment`] is called.
    pub(crate) fn write_new_cluster_segment(&self, log: NewLog<'_>) -> Result<u64, DiskError> {
        let last = self.segments.last().map_or(0, |last| last.number);
        // The newest segments may have been lost. Read the highest recorded segment number, so that
        // their numbers are not reused.
        let segment = last.max(newest::read(&*self.disk)?) + 1;
        let batches = split_into_batches(log.entries);
        let end = SECTOR + batches.iter().copied().map(batch_size).sum::<u64>();
        let file_size = end + SECTOR;
        let header = SegmentHeader {
            owner: log.owner,
            segment,
            kind: SegmentKind::Reset,
            prev: log.prev,
            sequence: self.sequence,
            attested: log.prev.index,
            hard_state: log.hard_state,
            // Store no configuration in the header: the old cluster's no longer applies, and the
            // new cluster's is in the log's last entry.
            members: None,
            file_size,
            is_zeroed: true,
        };
        // The directory may have been lost too.
        self.disk.create_dir(DIR)?;
        self.disk.sync_dir("")?;
        let file = self.disk.create(&new_cluster_segment_path(segment))?;
        file.write_at(0, &header.encode())?;
        let mut offset = SECTOR;
        let mut prev = log.prev;
        let mut bytes = Writer::new();
        for (sequence, entries) in (self.sequence..).zip(batches) {
            let mut header = BatchHeader {
                body_size: 0,
                body_sum: 0,
                blank_count: 0,
                sequence: sequence + 1,
                // Each batch can record the earlier ones as durable, because the whole file is
                // synced before it is renamed into place.
                synced: sequence,
                attested: prev.index,
                hard_state: log.hard_state,
                truncate_from: None,
                prev,
                entry_count: u32::try_from(entries.len())
                    .expect("a batch has fewer than 2^32 entries"),
                file_size,
            };
            encode_batch(segment, offset, &mut header, entries, &mut bytes);
            file.write_at(offset, bytes.as_slice())?;
            prev = entries.last().map_or(prev, Entry::position);
            offset += bytes.len() as u64;
        }
        file.set_len(file_size)?;
        file.sync()?;
        self.disk.sync_dir(DIR)?;
        Ok(segment)
    }
}

/// Durably renames the staged segment into place, unless that was already done.
pub(crate) fn publish_new_cluster_segment(disk: &dyn Disk, segment: u64) -> Result<(), DiskError> {
    let aside = new_cluster_segment_path(segment);
    let name = aside.rsplit('/').next().expect("a path has a file name");
    if disk.list(DIR)?.iter().any(|found| found == name) {
        disk.rename(&aside, &segment_path(segment))?;
    }
    // If all segments were lost, the new one may have the number that this record names.
    clean_stop::remove(disk)?;
    disk.sync_dir(DIR)?;
    newest::write(disk, segment)
}

/// Splits a log into batches. The final one is empty, and only records the others as durable.
fn split_into_batches(mut entries: &[Entry]) -> Vec<&[Entry]> {
    let mut batches = Vec::new();
    while !entries.is_empty() {
        let (batch, later) = entries.split_at(batch_length(entries));
        batches.push(batch);
        entries = later;
    }
    batches.push(&[]);
    batches
}

/// Number of entries for the next batch: as many as fit the size limit, but at least one.
fn batch_length(entries: &[Entry]) -> usize {
    let mut size = 0;
    let fits = |entry: &&Entry| {
        size += entry.size_bytes();
        size <= BATCH_SIZE_BYTES_MAX
    };
    entries.iter().take_while(fits).count().max(1)
}

/// Checks that `entries` form a valid log after `prev`.
///
/// # Panics
/// When they do not.
pub(crate) fn check_log(prev: Position, hard_state: HardState, entries: &[Entry]) {
    let last = super::check_contiguous(prev, entries);
    assert!(last.term <= hard_state.term, "no entry's term may exceed the current term");
    assert!(hard_state.commit <= last.index, "the commit index must be within the log");
    assert!(last.index > Index::ZERO, "a new cluster's log must contain its configuration");
}

/// Maximum size of the entries in one batch, similar to the limit on a running server's writes.
const BATCH_SIZE_BYTES_MAX: usize = 1024 * 1024;

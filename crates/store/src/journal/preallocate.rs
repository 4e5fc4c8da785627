//! Grows the active segment's file ahead of the log.
//!
//! Invariant: the durable size of the file exceeds the end of every batch that is written.

use kvraft_base::DiskError;

use super::{
    Journal,
    layout::SECTOR,
    segment_files::{FILL_BYTES, FIRST_BYTES},
};

impl Journal {
    /// Grows the file for a batch of `size` bytes. Returns the length of the write: the batch and
    /// its trailing zeroes.
    pub(super) fn preallocate(&mut self, size: u64) -> Result<usize, DiskError> {
        let batch_end = self.end + size;
        self.unsynced_size += size;
        // Grow the file ahead of the log. The sync of this batch then also persists the file size
        // that the next batches need.
        let step = self.fill_bytes();
        let burst_size = (2 * self.unsynced_size).min(self.headroom_bytes_max(size));
        let headroom = burst_size.max(step.min(batch_end));
        let ahead = (batch_end + headroom).next_multiple_of(step).min(self.segment_size);
        let wanted = ahead.max(batch_end + SECTOR);
        if self.filled < wanted && self.filled < batch_end + headroom {
            self.active().file.set_len(wanted)?;
            self.filled = wanted;
        }
        // The durable file size must exceed the batch's end, or a crash could look like truncation.
        if self.durable_file_size <= batch_end {
            self.active().file.sync()?;
            self.durable_file_size = self.filled;
        }
        // Zeroes take space even in a sparse file, so a nearly full disk gets only its small step.
        let zeroes_end_max = self.filled.min(batch_end.next_multiple_of(step));
        let write_end = self.zero_fill.advance(&self.runs, batch_end, zeroes_end_max);
        Ok(usize::try_from(write_end - self.end).expect("segments fit in memory"))
    }

    /// Without sparse files, growing the file ahead takes space at once. A nearly full disk needs
    /// that space for a batch of `size` bytes, and for the table's copy of it.
    fn headroom_bytes_max(&self, size: u64) -> u64 {
        let free_bytes = if self.is_scarce { self.disk.free_bytes().ok() } else { None };
        free_bytes.map_or(u64::MAX, |free_bytes| free_bytes.saturating_sub(2 * size))
    }

    /// The preallocation step, which is smaller on a nearly full disk.
    pub(super) fn fill_bytes(&self) -> u64 {
        if self.is_scarce { FIRST_BYTES } else { FILL_BYTES }
    }
}

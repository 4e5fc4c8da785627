//! Decides how far ahead of the log the active segment is written with zeroes.
//!
//! A sync that allocates blocks takes about twice as long as one that overwrites them. Zeroes avoid
//! that, but double the bytes written. They pay off only while batches are small.
//!
//! Recovery does not depend on this choice, because a hole in the file also reads as zeroes.

use std::collections::VecDeque;

use super::{Run, segment_files::FILL_BYTES};

/// The number of recent batches that are averaged. Under a steady load, single batches vary widely.
const WINDOW_COUNT: usize = 32;

/// The average size from which batches get no zeroes.
const LARGE_BATCH_BYTES: u64 = 16 << 10;

/// Batches also get no zeroes from this average size and entry count, because many writes then
/// share the slower sync.
const SHARED_BATCH_BYTES: u64 = 4 << 10;
const SHARED_BATCH_ENTRY_COUNT: u64 = 8;

const STEP_BYTES_MIN: u64 = 64 << 10;

#[derive(Debug)]
pub(super) struct ZeroFill {
    /// The offset up to which the active segment counts as written.
    written_end: u64,
    /// The size of the last step. It doubles while batches stay small, so that a short pause in a
    /// heavy load costs few zeroes.
    step_bytes: u64,
}

impl ZeroFill {
    /// Starts at the end of a segment's file. A hole that an earlier process left gets no zeroes.
    pub(super) fn new(file_size: u64) -> Self {
        Self { written_end: file_size, step_bytes: 0 }
    }

    /// Returns the offset up to which to write, for a batch that follows `runs`.
    /// Invariant: `batch_end <= result <= end_max`.
    pub(super) fn advance(&mut self, runs: &VecDeque<Run>, batch_end: u64, end_max: u64) -> u64 {
        if batch_end <= self.written_end {
            return batch_end;
        }
        if is_bulk(runs) {
            self.step_bytes = 0;
            self.written_end = batch_end;
        } else {
            self.step_bytes = (2 * self.step_bytes).clamp(STEP_BYTES_MIN, FILL_BYTES);
            self.written_end = batch_end.next_multiple_of(self.step_bytes).min(end_max);
        }
        self.written_end
    }
}

fn is_bulk(runs: &VecDeque<Run>) -> bool {
    let recent = runs.iter().rev().take(WINDOW_COUNT);
    let batch_count = recent.len().max(1) as u64;
    let total_bytes: u64 = recent.clone().map(|run| run.size).sum();
    let entry_count: u64 = recent.map(|run| run.batch_last.0 + 1 - run.first.0).sum();
    let is_shared = entry_count / batch_count >= SHARED_BATCH_ENTRY_COUNT;
    total_bytes / batch_count >= if is_shared { SHARED_BATCH_BYTES } else { LARGE_BATCH_BYTES }
}

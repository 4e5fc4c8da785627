//! Copies of a disk taken at critical moments, so that the simulator can test power loss without
//! interrupting the run.
//!
//! A copy is taken after a file is created, renamed, removed or truncated, since any data that the
//! change relies on must be durable by then. One is also taken before syncing a file whose size has
//! changed.

use std::sync::{Arc, Mutex};

use super::{DiskState, SimDisk, lock};

/// Numbers of disk copies, by the kind of change that caused them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyCounts {
    /// Copies taken after a file was created, renamed or removed.
    pub names: usize,
    /// Copies taken after a truncation, or before syncing a file whose size has changed.
    pub sizes: usize,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Copies {
    kept: Vec<DiskState>,
    made: CopyCounts,
    limit: CopyCounts,
}

impl SimDisk {
    /// Starts copying the disk whenever a file's name or size changes (see [`CopyCounts`]), up to
    /// `limit` copies of each kind.
    pub fn keep_copies(&self, limit: CopyCounts) {
        lock(&self.state).copies = Copies { limit, ..Copies::default() };
    }

    /// Returns the disk copies in order, with the count of each kind, and stops taking copies.
    pub fn take_copies(&self) -> (Vec<Self>, CopyCounts) {
        let copies = std::mem::take(&mut lock(&self.state).copies);
        (copies.kept.into_iter().map(Self::of).collect(), copies.made)
    }

    /// Returns an independent copy of this disk, with no failures armed.
    pub fn copy(&self) -> Self {
        Self::of(lock(&self.state).copy())
    }

    /// Whether two copies of one disk are identical byte for byte, with no unsynced state on
    /// either.
    pub fn is_same(&self, other: &Self) -> bool {
        lock(&self.state).is_same(&lock(&other.state))
    }

    fn of(state: DiskState) -> Self {
        let cycle = state.cycle;
        Self { state: Arc::new(Mutex::new(state)), cycle }
    }
}

impl DiskState {
    /// Takes a copy after a name change, which a power loss may undo. Record segments are created
    /// and removed whenever the table changes size, so they count against the `sizes` limit. That
    /// saves the `names` limit for rarer name changes.
    pub(super) fn copy_at_name(&mut self, path: &str) {
        if path.starts_with("records/") {
            self.copy_at_size();
        } else if self.copies.made.names < self.copies.limit.names {
            self.copies.made.names += 1;
            self.keep_copy();
        }
    }

    /// Takes a copy after a truncation, or before syncing a file whose size has changed.
    pub(super) fn copy_at_size(&mut self) {
        if self.copies.made.sizes < self.copies.limit.sizes {
            self.copies.made.sizes += 1;
            self.keep_copy();
        }
    }

    fn keep_copy(&mut self) {
        let copy = self.copy();
        self.copies.kept.push(copy);
    }

    fn is_same(&self, other: &Self) -> bool {
        let both = self.files.iter().zip(&other.files);
        let mut both = both.map(|((left_id, left), (right_id, right))| {
            let is_shared = Arc::ptr_eq(&left.image, &right.image) && !left.image.is_dirty();
            left_id == right_id && (is_shared || left.image.is_same(&right.image))
        });
        self.names.is_same(&other.names)
            && self.files.len() == other.files.len()
            && both.all(|is_same| is_same)
    }

    fn copy(&mut self) -> Self {
        let copies = std::mem::take(&mut self.copies);
        let mut copy = self.clone();
        self.copies = copies;
        copy.crash_countdown = None;
        copy.operation_countdown = None;
        copy.capacity_bytes = None;
        copy.sync_failure = None;
        copy.write_failure = None;
        copy.read_failure = None;
        copy.mend_sectors();
        copy
    }
}

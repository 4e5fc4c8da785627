//! Postpones checkpoints and index writes that do not fit on the disk.
//!
//! A failed commit would end the process, and every restart would repeat it. While a write waits,
//! the server keeps answering from memory, and the journal keeps the entries.
//!
//! Invariant: with a disk reserve, a checkpoint or index write starts only if it fits.

use std::time::Duration;

use kvraft_base::{Damage, Instant, TableOp};
use kvraft_kv::{IndexStep, PendingCheckpoint};
use kvraft_store::{TableError, make_room};

use super::TableLane;
use crate::messages::{Fatal, LaneOutput, Now};

pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Each write needs `reserve / MARGIN_PART` bytes beyond its rows, for the pages that it copies.
const MARGIN_PART: u64 = 64;

/// Caps that margin, so that a very large reserve does not stop checkpoints, and with them backups.
const MARGIN_BYTES_MAX: u64 = 64 << 20;

/// The writes that wait for space, and when to retry them.
#[derive(Debug, Default)]
pub(super) struct Postponed {
    pub(super) checkpoint: Option<(PendingCheckpoint, Instant)>,
    pub(super) index_step: Option<(IndexStep, Instant)>,
}

impl TableLane {
    pub(super) fn postponed_deadline(&self) -> Instant {
        let Postponed { checkpoint, index_step } = &self.postponed;
        let index_step = index_step.as_ref().filter(|_| !self.is_upkeep_queued).map(|it| it.1);
        checkpoint.iter().map(|it| it.1).chain(index_step).min().unwrap_or(Instant::NEVER)
    }

    pub(super) fn retry_checkpoint(
        &mut self,
        now: Now,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        match self.postponed.checkpoint.take_if(|(_, retry_at)| *retry_at <= now.instant) {
            Some((pending, _)) => self.commit(now, &pending, out),
            None => Ok(()),
        }
    }

    pub(super) fn postpone_checkpoint(&mut self, now: Instant, pending: &PendingCheckpoint) {
        self.postponed.checkpoint = Some((pending.clone(), now + RETRY_INTERVAL));
    }

    /// Commits a checkpoint. Returns false if the record segments ran out of space, which leaves
    /// the table usable. The commit that enables segments cannot wait, because the next write of
    /// any kind would enable them.
    pub(super) fn try_commit(
        &mut self,
        pending: &PendingCheckpoint,
        had_segments: bool,
    ) -> Result<bool, TableError> {
        let may_wait = had_segments && self.options.reserve_size_bytes > 0;
        match self.table.commit(&pending.checkpoint()) {
            Err(TableError::Damage(Damage::Disk(_))) if may_wait && !self.table.has_failed() => {
                // The journal needs the space of the partial append.
                if self.incoming.is_none() && self.suspended.is_none() {
                    self.table.remove_unlisted_segments()?;
                }
                Ok(false)
            }
            result => result.map(|()| true),
        }
    }

    /// Whether an index step fits. One that reuses free pages still needs half of the margin,
    /// because a page that was never written is not allocated on disk. Needing only half lets it
    /// free space while checkpoints are postponed.
    pub(super) fn fits_index_step(&self, step: &IndexStep) -> Result<bool, TableError> {
        let puts = step.ops.iter().filter(|op| matches!(op, TableOp::Put { .. }));
        // A row may fill only half of its pages, and the free pages are only an estimate.
        let size_bytes = 2 * puts.map(TableOp::size_bytes).sum::<usize>() as u64;
        match size_bytes.saturating_sub(self.table.file_space().free_bytes() / 2) {
            _ if step.ops.is_empty() => Ok(true),
            0 => self.has_room_for(self.margin_bytes() / 2),
            size_bytes => self.fits(size_bytes),
        }
    }

    pub(super) fn fits(&self, size_bytes: u64) -> Result<bool, TableError> {
        self.has_room_for(size_bytes + self.margin_bytes())
    }

    fn margin_bytes(&self) -> u64 {
        (self.options.reserve_size_bytes / MARGIN_PART).min(MARGIN_BYTES_MAX)
    }

    fn has_room_for(&self, size_bytes: u64) -> Result<bool, TableError> {
        Ok(self.options.reserve_size_bytes == 0 || make_room(&*self.disk, size_bytes)?)
    }
}

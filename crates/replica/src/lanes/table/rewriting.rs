//! Scheduling and progress of rewrites of the table's own file (defragmentation).
//!
//! A rewrite starts automatically when the file's free space exceeds both a threshold and half of
//! the file, so it writes less than it reclaims. On a nearly full disk, a fifth of the file is
//! enough. It starts immediately on request.
//!
//! Invariants:
//! - it proceeds one slice at a time, and the lane handles other inputs in between;
//! - it never runs while a snapshot is being received, because both use the same temporary file
//!   name;
//! - it never runs before the machine has loaded the last snapshot's table, because the machine
//!   would otherwise receive the two tables in the wrong order;
//! - if the disk has no space for a second table, the first stays unchanged and nothing else fails.

use std::time::Duration;

use kvraft_base::{Damage, Disk, DiskError, DiskErrorKind, Instant};
use kvraft_store::{Options, Rewrite, Space, Table, TableError, TableReader};

use crate::budget::{Purpose, SpaceBudget};

/// The delay before the next automatic rewrite after one ran out of space. It ends early at a
/// compaction, or when the data to copy has halved.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(crate) struct RewriteScheduler {
    rewrite: Option<Rewrite>,
    /// The peak bytes in use in the table's file during that rewrite.
    peak_bytes: u64,
    /// Whether the copy began before the last request. It may then hold the pages of rows that were
    /// deleted for that request.
    predates_request: bool,
    /// Whether a caller is waiting for a rewrite.
    is_asked: bool,
    /// Whether the table was just written, by a rewrite or a snapshot, with no checkpoint since.
    is_fresh: bool,
    /// The free bytes in the file right after the last rewrite. They do not count towards the next
    /// rewrite, which could not reclaim them either.
    residue_bytes: u64,
    /// The reason why the last rewrite was abandoned.
    refusal: Option<DiskError>,
    not_before: Instant,
    /// The number of readers that are on their way to the machine. For each, the machine returns
    /// its previous reader.
    readers_in_flight: usize,
    /// Whether one of those readers belongs to an installed snapshot.
    is_snapshot_in_flight: bool,
}

impl RewriteScheduler {
    /// Requests a rewrite, unless a rewrite or snapshot has produced the table since the last
    /// checkpoint.
    pub(crate) fn ask(&mut self) {
        self.refusal = None;
        self.predates_request |= self.is_running() && !self.is_asked;
        self.is_asked = !self.is_fresh;
    }

    pub(crate) fn on_compaction(&mut self) {
        self.not_before = Instant::ZERO;
    }

    /// Requests a rewrite even if the table is freshly rewritten. Used to repair a damaged file.
    pub(crate) fn force(&mut self) {
        self.refusal = None;
        self.is_asked = true;
    }

    /// The result of the requested rewrite, once it has finished.
    pub(crate) fn outcome(&self) -> Option<Result<(), &DiskError>> {
        (!self.is_asked).then(|| self.refusal.as_ref().map_or(Ok(()), Err))
    }

    pub(crate) fn is_running(&self) -> bool {
        self.rewrite.is_some()
    }

    pub(crate) fn purpose(&self, file: Space, budget: &SpaceBudget) -> Purpose {
        budget.rewrite_purpose(file.in_use_bytes, self.gain_bytes(file))
    }

    fn gain_bytes(&self, file: Space) -> u64 {
        file.free_bytes().saturating_sub(self.residue_bytes)
    }

    /// Whether a rewrite is in progress, requested or due, and need not wait for the machine.
    pub(crate) fn is_wanted(
        &self,
        now: Instant,
        file: Space,
        options: &Options,
        unmeasured: SpaceBudget,
        measure: impl FnOnce() -> SpaceBudget,
    ) -> bool {
        let is_due = || {
            let purpose = self.purpose(file, &unmeasured);
            let gain_bytes = self.gain_bytes(file);
            let is_sparse =
                options.rewrite_from_bytes <= gain_bytes && file.size_bytes < 2 * gain_bytes;
            // Decide without measuring the disk where possible.
            if !is_sparse && purpose == Purpose::Optional {
                return false;
            }
            let budget = measure();
            // Puts can use free pages, but only while the journal has space.
            let next =
                if budget.has_free_pages { Purpose::ReplicatedPut } else { Purpose::Optional };
            let is_needed = !budget.allows(next);
            (is_sparse || is_needed) && budget.fits(purpose, file.in_use_bytes)
        };
        // Much less live data may fit where the last attempt did not.
        let may_retry = self.not_before <= now || file.in_use_bytes < self.peak_bytes / 2;
        let may_start = !self.is_fresh && may_retry;
        !self.is_snapshot_in_flight
            && (self.is_running() || self.is_asked || (may_start && is_due()))
    }

    /// Copies about `slice` bytes, or abandons the copy if `slice` is an error. Returns true when
    /// the copy is complete and ready for [`RewriteScheduler::install`].
    pub(crate) fn run_slice(
        &mut self,
        now: Instant,
        disk: &dyn Disk,
        table: &Table,
        slice: Result<usize, DiskError>,
    ) -> Result<bool, TableError> {
        let copied =
            slice.map_err(TableError::from).and_then(|it| self.copy_slice(disk, table, it));
        self.unless_full(now, copied)
    }

    fn copy_slice(
        &mut self,
        disk: &dyn Disk,
        table: &Table,
        size_bytes: usize,
    ) -> Result<bool, TableError> {
        // The partial copy may hold the free space that the request is meant to reclaim.
        if std::mem::take(&mut self.predates_request) {
            self.abandon()?;
        }
        let rewrite = match &mut self.rewrite {
            Some(rewrite) => rewrite,
            none => {
                self.peak_bytes = 0;
                none.insert(Rewrite::begin(disk)?)
            }
        };
        self.peak_bytes = self.peak_bytes.max(table.file_space().in_use_bytes);
        rewrite.copy_slice(table, size_bytes)
    }

    /// Mirrors a write to the table into the copy.
    pub(crate) fn follow(&mut self, now: Instant, table: &mut Table) -> Result<(), TableError> {
        self.is_fresh = false;
        self.peak_bytes = self.peak_bytes.max(table.file_space().in_use_bytes);
        let changes = table.take_changes();
        let followed = self.rewrite.as_mut().map_or(Ok(()), |rewrite| rewrite.follow(changes));
        self.unless_full(now, followed)
    }

    fn unless_full<T: Default>(
        &mut self,
        now: Instant,
        result: Result<T, TableError>,
    ) -> Result<T, TableError> {
        match result {
            Err(TableError::Damage(Damage::Disk(error))) if error.kind == DiskErrorKind::Full => {
                if self.is_running() || !self.is_asked {
                    self.not_before = now + RETRY_INTERVAL;
                }
                self.abandon()?;
                self.is_asked = false;
                self.refusal = Some(error);
                Ok(T::default())
            }
            other => other,
        }
    }

    /// Replaces the table with the completed copy.
    pub(crate) fn install(
        &mut self,
        disk: &dyn Disk,
        options: &Options,
    ) -> Result<Table, TableError> {
        let rewrite = self.rewrite.take().expect("the copy is complete");
        let table = rewrite.install(disk, options)?;
        self.on_installed();
        // Rows that were deleted during the copy have left pages that the next rewrite can reclaim.
        let file = table.file_space();
        self.is_fresh = self.peak_bytes <= file.in_use_bytes;
        self.residue_bytes = file.size_bytes.saturating_sub(self.peak_bytes.max(file.in_use_bytes));
        Ok(table)
    }

    /// Abandons the copy, as when a snapshot starts to arrive. A pending request is served
    /// afterwards.
    pub(crate) fn abandon(&mut self) -> Result<(), TableError> {
        self.rewrite.take().map_or(Ok(()), Rewrite::abandon)
    }

    /// Records that a snapshot has replaced the table. Its reader reaches the machine through the
    /// node, perhaps only after a journal reset, so the reader of a rewrite could overtake it.
    pub(crate) fn on_snapshot_installed(&mut self) {
        self.on_installed();
        self.is_snapshot_in_flight = true;
    }

    /// Records that the table was replaced with a freshly written one, whose reader is sent to the
    /// machine.
    fn on_installed(&mut self) {
        self.is_asked = false;
        self.is_fresh = true;
        self.refusal = None;
        self.residue_bytes = 0;
        self.on_reader_sent();
    }

    pub(crate) fn on_reader_sent(&mut self) {
        self.readers_in_flight += 1;
    }

    /// Closes the reader that the machine has replaced with a newer one.
    pub(crate) fn close_reader(&mut self, reader: TableReader) {
        drop(reader);
        self.readers_in_flight = self.readers_in_flight.saturating_sub(1);
        self.is_snapshot_in_flight &= self.readers_in_flight > 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_wanted(scheduler: &RewriteScheduler, free_bytes: u64) -> bool {
        let file = Space { size_bytes: 9 << 20, in_use_bytes: 1_000 };
        let budget = SpaceBudget { free_bytes, has_free_pages: true, ..SpaceBudget::new(4 << 20) };
        let options = Options { rewrite_from_bytes: 64 << 20, ..Options::default() };
        scheduler.is_wanted(Instant::ZERO, file, &options, budget, || budget)
    }

    #[test]
    fn free_pages_are_returned_when_the_journal_lacks_space() {
        assert!(!is_wanted(&RewriteScheduler::default(), 3 << 20));
        assert!(is_wanted(&RewriteScheduler::default(), 1 << 20));
    }

    #[test]
    fn failed_rewrite_is_retried_when_the_data_has_halved() {
        let not_before = Instant::ZERO + RETRY_INTERVAL;
        let failed = |peak_bytes| RewriteScheduler { not_before, peak_bytes, ..Default::default() };
        assert!(!is_wanted(&failed(1_500), 1 << 20));
        assert!(is_wanted(&failed(3_000), 1 << 20));
    }
}

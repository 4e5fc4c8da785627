//! Scheduling and progress of rewrites of the table's own file (defragmentation).
//!
//! A rewrite starts automatically when the file's free space exceeds both a threshold and half of
//! the file, so it writes less than it reclaims. It starts immediately on request.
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
use kvraft_store::{Options, Rewrite, RowChange, Space, Table, TableError, TableReader};

/// The delay before the next automatic rewrite after one failed for lack of space.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(crate) struct RewriteScheduler {
    rewrite: Option<Rewrite>,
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
        self.is_asked = !self.is_fresh;
    }

    /// Requests a rewrite even if the table is freshly rewritten. Used to repair a damaged file.
    pub(crate) fn force(&mut self) {
        (self.refusal, self.is_asked) = (None, true);
    }

    /// The result of the requested rewrite, once it has finished.
    pub(crate) fn outcome(&self) -> Option<Result<(), &DiskError>> {
        (!self.is_asked).then(|| self.refusal.as_ref().map_or(Ok(()), Err))
    }

    pub(crate) fn is_running(&self) -> bool {
        self.rewrite.is_some()
    }

    /// Whether a rewrite is in progress, requested or due, and need not wait for the machine.
    pub(crate) fn is_wanted(&self, now: Instant, space: Space, options: &Options) -> bool {
        let free = space.free_bytes().saturating_sub(self.residue_bytes);
        let is_due = options.rewrite_from_bytes <= free
            && space.size_bytes < 2 * free
            && !self.is_fresh
            && self.not_before <= now;
        !self.is_snapshot_in_flight && (self.rewrite.is_some() || self.is_asked || is_due)
    }

    /// Copies about `size_bytes`. Returns true when the copy is complete and ready for
    /// [`RewriteScheduler::install`].
    pub(crate) fn run_slice(
        &mut self,
        now: Instant,
        disk: &dyn Disk,
        (table, margin_bytes): (&Table, u64),
        size_bytes: usize,
    ) -> Result<bool, TableError> {
        let copied = self.copy_slice(disk, (table, margin_bytes), size_bytes);
        self.unless_full(now, copied)
    }

    fn copy_slice(
        &mut self,
        disk: &dyn Disk,
        (table, margin_bytes): (&Table, u64),
        size_bytes: usize,
    ) -> Result<bool, TableError> {
        let rewrite = match &mut self.rewrite {
            Some(rewrite) => rewrite,
            none => {
                let space = table.file_space();
                check_room(disk, space, margin_bytes)?;
                none.insert(Rewrite::begin(disk)?)
            }
        };
        rewrite.copy_slice(table, size_bytes)
    }

    /// Mirrors a write to the table into the copy.
    pub(crate) fn follow(
        &mut self,
        now: Instant,
        changes: Vec<RowChange>,
    ) -> Result<(), TableError> {
        self.is_fresh = false;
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
                self.abandon()?;
                self.is_asked = false;
                self.refusal = Some(error);
                self.not_before = now + RETRY_INTERVAL;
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
        self.residue_bytes = table.file_space().free_bytes();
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
        (self.is_asked, self.is_fresh, self.refusal) = (false, true, None);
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

/// Checks that the disk has space for a copy of the table and the margin. A margin of 0 disables
/// the check.
pub(crate) fn check_room(
    disk: &dyn Disk,
    space: Space,
    margin_bytes: u64,
) -> Result<(), DiskError> {
    let needed = space.in_use_bytes.saturating_add(margin_bytes);
    let free = disk.free_bytes()?;
    if needed <= free || margin_bytes == 0 {
        return Ok(());
    }
    let (kind, operation, path) = (DiskErrorKind::Full, "copy", "table".to_owned());
    let detail = format!("no space for a second table: {free} bytes are free, {needed} are needed");
    Err(DiskError { kind, operation, path, detail })
}

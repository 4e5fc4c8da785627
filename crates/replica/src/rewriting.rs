//! When the table is written anew, and how far that has come.
//!
//! It happens by itself when enough of the file, and more than half of it, holds no rows: so what
//! is written for it is less than what comes back. It happens at once when somebody asks.
//!
//! Invariants:
//! - a slice at a time, and whatever else waits for the lane has its turn in between;
//! - never while a snapshot arrives: both would have the same temporary name;
//! - never before the machine reads the table that the last snapshot has brought: it would be told
//!   of the newer table first, and of the older one last;
//! - a disk without room for a second table leaves the first as it is, and nothing else fails.

use std::time::Duration;

use kvraft_base::{Damage, Disk, DiskError, DiskErrorKind, Instant, TableOp};
use kvraft_store::{Options, Rewrite, Space, Table, TableError};

/// After a want of room none begins by itself for so long.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(crate) struct Rewriting {
    under_way: Option<Rewrite>,
    /// Somebody waits for it.
    is_asked: bool,
    /// The table has just been written, here or by a snapshot, and nothing was checkpointed in it
    /// since.
    is_fresh: bool,
    /// What was free right after the last one, in bytes: no other would give it back either.
    residue_bytes: u64,
    /// Why the last one was given up.
    refusal: Option<DiskError>,
    not_before: Instant,
}

impl Rewriting {
    /// Somebody wants it. A table that has just been written needs it no more.
    pub(crate) fn ask(&mut self) {
        self.refusal = None;
        self.is_asked = !self.is_fresh;
    }

    /// What became of it, once it is over.
    pub(crate) fn outcome(&self) -> Option<Result<(), &DiskError>> {
        (!self.is_asked).then(|| self.refusal.as_ref().map_or(Ok(()), Err))
    }

    pub(crate) fn is_under_way(&self) -> bool {
        self.under_way.is_some()
    }

    /// Whether there is something to do.
    pub(crate) fn is_wanted(&self, now: Instant, space: Space, options: &Options) -> bool {
        let free = space.free_bytes().saturating_sub(self.residue_bytes);
        let is_due = options.rewrite_from_bytes <= free
            && space.size_bytes < 2 * free
            && !self.is_fresh
            && self.not_before <= now;
        self.under_way.is_some() || self.is_asked || is_due
    }

    /// Copies a slice of about this size. True: the copy is whole, and [`Rewriting::install`] follows.
    pub(crate) fn go_on(
        &mut self,
        now: Instant,
        disk: &dyn Disk,
        options: &Options,
        table: &Table,
        size_bytes: usize,
    ) -> Result<bool, TableError> {
        let copied = self.copy_slice(disk, options, table, size_bytes);
        self.unless_full(now, copied)
    }

    fn copy_slice(
        &mut self,
        disk: &dyn Disk,
        options: &Options,
        table: &Table,
        size_bytes: usize,
    ) -> Result<bool, TableError> {
        let rewrite = match &mut self.under_way {
            Some(rewrite) => rewrite,
            none => {
                check_room(disk, options, table.space())?;
                none.insert(Rewrite::begin(disk)?)
            }
        };
        rewrite.copy_slice(table, size_bytes)
    }

    /// This was done in the table.
    pub(crate) fn follow(&mut self, now: Instant, ops: &[TableOp]) -> Result<(), TableError> {
        self.is_fresh = false;
        let followed = self.under_way.as_mut().map_or(Ok(()), |rewrite| rewrite.follow(ops));
        self.unless_full(now, followed)
    }

    /// Gives the copy up if there was no room for it.
    fn unless_full<T: Default>(
        &mut self,
        now: Instant,
        result: Result<T, TableError>,
    ) -> Result<T, TableError> {
        match result {
            Err(TableError::Damage(Damage::Disk(error))) if error.kind == DiskErrorKind::Full => {
                self.give_up()?;
                self.is_asked = false;
                self.refusal = Some(error);
                self.not_before = now + RETRY_INTERVAL;
                Ok(T::default())
            }
            other => other,
        }
    }

    /// Makes the whole copy the table.
    pub(crate) fn install(
        &mut self,
        disk: &dyn Disk,
        options: &Options,
    ) -> Result<Table, TableError> {
        let rewrite = self.under_way.take().expect("a whole copy is under way");
        let table = rewrite.install(disk, options)?;
        self.on_installed();
        self.residue_bytes = table.space().free_bytes();
        Ok(table)
    }

    /// A snapshot begins to arrive. Who has asked is served afterwards.
    pub(crate) fn give_up(&mut self) -> Result<(), TableError> {
        self.under_way.take().map_or(Ok(()), Rewrite::abandon)
    }

    /// The table was replaced by one that has just been written.
    pub(crate) fn on_installed(&mut self) {
        (self.is_asked, self.is_fresh, self.refusal) = (false, true, None);
        self.residue_bytes = 0;
    }
}

/// A copy must leave the disk's reserve alone: it would make the server refuse puts.
pub(crate) fn check_room(
    disk: &dyn Disk,
    options: &Options,
    space: Space,
) -> Result<(), DiskError> {
    let needed = space.in_use_bytes.saturating_add(options.reserve_size_bytes.saturating_mul(2));
    let free = disk.free_bytes()?;
    if needed <= free || options.reserve_size_bytes == 0 {
        return Ok(());
    }
    let (kind, operation, path) = (DiskErrorKind::Full, "copy", "table".to_owned());
    let detail = format!("no space for a second table: {free} bytes are free, {needed} are needed");
    Err(DiskError { kind, operation, path, detail })
}

//! Upkeep of the record segments: migrating older records, and cleaning.
//!
//! Invariants:
//! - a migration never uses the disk reserve, and cleaning leaves a quarter of it;
//! - a full disk postpones this work, and nothing else fails.

use kvraft_base::{Damage, DiskError, DiskErrorKind, Instant};
use kvraft_store::{CleaningGoal, Table, TableError};

use super::TableLane;
use crate::{
    lanes::table::rewriting::check_room,
    messages::{Fatal, LaneOutput, MachineIn},
};

/// The delay after a step that ran out of space although the disk seemed to have enough.
const RETRY_INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);

/// Segment cleaning never counts as behind with less dead space than this, because unthrottled
/// cleaning slows clients down.
const BACKLOG_BYTES_MIN: u64 = 256 << 20;

/// The progress of moving an older table's records into segments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Migration {
    /// The number of records that are still to be moved.
    pub remaining_count: u64,
    /// The out-of-space error that has paused the migration, if any.
    pub obstacle: Option<DiskError>,
}

#[derive(Debug, Default)]
pub(super) struct SegmentUpkeep {
    /// The segments that a requested defragmentation has to clean; `None` if none is pending.
    asked: Option<CleaningGoal>,
    /// The reason why the last defragmentation failed.
    refusal: Option<DiskError>,
    not_before: Instant,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum SegmentTask {
    Migrate,
    Clean {
        goal: CleaningGoal,
        room_bytes: u64,
    },
    /// Ends a defragmentation. `needed_bytes` is `None` if it is complete. Otherwise it has failed,
    /// because cleaning the next segment needs that much free space.
    Answer {
        needed_bytes: Option<u64>,
    },
}

impl SegmentUpkeep {
    /// Requests that all dead records are freed.
    pub(super) fn ask(&mut self, table: &Table) {
        let goal = CleaningGoal::AllBelow(table.next_segment_number());
        let asked = table.cleaning_bytes(goal).map(|_| goal);
        *self = Self { asked, ..Self::default() };
    }

    /// The result of the requested cleaning, once it has finished.
    pub(super) fn outcome(&self) -> Option<Result<(), &DiskError>> {
        self.asked.is_none().then(|| self.refusal.as_ref().map_or(Ok(()), Err))
    }
}

impl TableLane {
    /// The migration in progress, if any.
    #[must_use]
    pub fn migration(&self) -> Option<Migration> {
        let remaining_count = self.table.is_migrating().then(|| self.table.unmigrated_count())?;
        let obstacle = self.check_room_for_copy().err();
        Some(Migration { remaining_count: remaining_count.ok()?, obstacle })
    }

    /// Whether a migration is in progress. Unlike [`TableLane::migration`], it reads nothing.
    #[must_use]
    pub fn is_migrating(&self) -> bool {
        self.table.is_migrating()
    }

    /// The number of record segment files.
    #[must_use]
    pub fn segment_count(&self) -> usize {
        self.table.segment_count()
    }

    /// Whether dead records accumulate in the segments faster than throttled cleaning reclaims
    /// them.
    pub(super) fn is_cleaning_behind(&self) -> bool {
        let (all, own) = (self.table.space(), self.table.file_space());
        let dead_bytes = all.free_bytes().saturating_sub(own.free_bytes());
        dead_bytes > all.in_use_bytes.saturating_mul(2).max(BACKLOG_BYTES_MIN)
    }

    /// Checks that the disk has space for a second copy of the table's file, besides twice the
    /// reserve. A migration needs that, because the file shrinks only when it is rewritten later.
    pub(super) fn check_room_for_copy(&self) -> Result<(), DiskError> {
        let margin_bytes = self.options.reserve_size_bytes.saturating_mul(2);
        check_room(&*self.disk, self.table.file_space(), margin_bytes, self.set_aside_bytes)
    }

    /// The next step of work on the segments, if one can run now.
    pub(super) fn segment_task(&self, now: Instant) -> Option<SegmentTask> {
        if self.incoming.is_some() || now < self.segments.not_before {
            return None;
        }
        if self.table.is_migrating() && self.check_room_for_copy().is_ok() {
            return Some(SegmentTask::Migrate);
        }
        let asked = self.segments.asked;
        // Usually there is nothing to clean, so return before the system call that measures free
        // space.
        if asked.is_none() && self.table.cleaning_bytes(CleaningGoal::Scarce).is_none() {
            return None;
        }
        let (free_bytes, reserve) = (self.disk.free_bytes().ok()?, self.options.reserve_size_bytes);
        let room_bytes = free_bytes.saturating_sub(reserve / 4);
        let automatic = if free_bytes < reserve.saturating_mul(2) {
            CleaningGoal::Scarce
        } else {
            CleaningGoal::Sparse { dead_bytes_min: self.options.rewrite_from_bytes }
        };
        let goal = asked.unwrap_or(automatic);
        match self.table.cleaning_bytes(goal) {
            Some(needed) if needed <= room_bytes => Some(SegmentTask::Clean { goal, room_bytes }),
            needed_bytes => asked.map(|_| SegmentTask::Answer { needed_bytes }),
        }
    }

    pub(super) fn run_segment_task(
        &mut self,
        now: Instant,
        task: SegmentTask,
        size_bytes: usize,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let result = match task {
            SegmentTask::Migrate => self.table.migrate(size_bytes),
            SegmentTask::Clean { goal, room_bytes } => {
                self.table.clean(goal, room_bytes, size_bytes)
            }
            SegmentTask::Answer { needed_bytes } => {
                (self.segments.asked, self.segments.refusal) = (None, needed_bytes.map(no_space));
                return Ok(());
            }
        };
        match result {
            Err(TableError::Damage(Damage::Disk(error))) if !self.table.has_failed() => {
                let refusal = self.segments.asked.map(|_| error);
                self.segments =
                    SegmentUpkeep { asked: None, refusal, not_before: now + RETRY_INTERVAL };
                return Ok(());
            }
            result => result?,
        }
        // `Checkpointed` makes `MachineLane` drop its view of the table, which frees the old pages
        // and files.
        out.push(LaneOutput::Machine(MachineIn::Checkpointed(self.table.applied())));
        self.on_table_written(now, out)
    }
}

fn no_space(needed_bytes: u64) -> DiskError {
    let detail = format!("no space to move the {needed_bytes} live bytes of a record segment");
    DiskError { kind: DiskErrorKind::Full, operation: "clean", path: "records".to_owned(), detail }
}

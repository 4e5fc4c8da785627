//! Upkeep of the record segments: migrating older records, and cleaning.
//!
//! Invariants:
//! - each step stays within the budget of its purpose;
//! - a full disk postpones this work, and nothing else fails.

use kvraft_base::{Damage, DiskError, DiskErrorKind, Instant};
use kvraft_store::{CleaningGoal, Table, TableError};

use crate::{
    budget::{Purpose, SpaceBudget},
    lanes::table::storage::Storage,
    messages::{Fatal, LaneOutput},
};

/// The delay after a step that ran out of space although the disk seemed to have enough.
const RETRY_INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);

/// The longest time for which backups and snapshots postpone cleaning on a low disk.
const PIN_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(300);

/// The size of a large backlog, in segments: 256 MiB by default.
const BACKLOG_SEGMENT_COUNT: u64 = 8;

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
    /// The time since which backups or snapshots have pinned the segments without a gap.
    pinned_since: Option<Instant>,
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
        *self = Self { asked, pinned_since: self.pinned_since, ..Self::default() };
    }

    pub(super) fn track_pins(&mut self, table: &Table, now: Instant) {
        let since = self.pinned_since.unwrap_or(now);
        self.pinned_since = table.has_pinned_segments().then_some(since);
    }

    /// The result of the requested cleaning, once it has finished.
    pub(super) fn outcome(&self) -> Option<Result<(), &DiskError>> {
        self.asked.is_none().then(|| self.refusal.as_ref().map_or(Ok(()), Err))
    }

    /// The next step of work on the segments, if one can run now.
    pub(super) fn next_task(&self, storage: &Storage, now: Instant) -> Option<SegmentTask> {
        if now < self.not_before {
            return None;
        }
        // A migration needs space for a copy, because the table's file shrinks only afterwards.
        if storage.table.is_migrating() && storage.check_copy(Purpose::Optional).is_ok() {
            return Some(SegmentTask::Migrate);
        }
        let asked = self.asked;
        // Usually there is nothing to clean, so return before the system call that measures free
        // space.
        if asked.is_none() && storage.table.cleaning_bytes(CleaningGoal::Scarce).is_none() {
            return None;
        }
        let budget = storage.budget();
        let room_bytes = budget.available(Purpose::Reclaim);
        let has_waited = self.pinned_since.is_some_and(|since| now >= since + PIN_WAIT_MAX);
        let goal = asked.or_else(|| automatic_goal(storage, &budget, has_waited))?;
        match storage.table.cleaning_bytes(goal) {
            Some(needed) if needed <= room_bytes => Some(SegmentTask::Clean { goal, room_bytes }),
            needed_bytes => asked.map(|_| SegmentTask::Answer { needed_bytes }),
        }
    }

    pub(super) fn run(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        task: SegmentTask,
        size_bytes: usize,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let result = match task {
            SegmentTask::Migrate => storage.table.migrate(size_bytes),
            SegmentTask::Clean { goal, room_bytes } => {
                storage.table.clean(goal, room_bytes, size_bytes)
            }
            SegmentTask::Answer { needed_bytes } => {
                self.asked = None;
                self.refusal = needed_bytes.map(no_space);
                return Ok(());
            }
        };
        match result {
            // The table is still usable, and this work can wait.
            Err(TableError::Damage(Damage::Disk(error))) if !storage.table.has_failed() => {
                self.refusal = self.asked.take().map(|_| error);
                self.not_before = now + RETRY_INTERVAL;
                return Ok(());
            }
            result => result?,
        }
        storage.release_view(out);
        storage.on_written(now, out)
    }
}

/// The goal of cleaning without a defragmentation, or `None` while it waits for a backup or
/// snapshot. Those keep the old files open, so cleaning would only take more space.
///
/// The wait is limited, because backups may follow each other without a gap. A later backup does
/// not pin the segments that were cleaned before it began.
fn automatic_goal(
    storage: &Storage,
    budget: &SpaceBudget,
    has_waited: bool,
) -> Option<CleaningGoal> {
    let is_pinned = storage.table.has_pinned_segments();
    if !budget.allows(Purpose::Optional) {
        return (!is_pinned || has_waited).then_some(CleaningGoal::Scarce);
    }
    (!is_pinned || is_cleaning_behind(storage)).then(|| sparse_goal(storage))
}

pub(super) fn sparse_goal(storage: &Storage) -> CleaningGoal {
    CleaningGoal::Sparse { dead_bytes_min: storage.options.rewrite_from_bytes }
}

/// The amount of dead records from which freeing their space is worth slowing clients down.
pub(super) fn large_backlog_bytes(storage: &Storage) -> u64 {
    storage.options.record_segment_size_bytes.saturating_mul(BACKLOG_SEGMENT_COUNT)
}

fn no_space(needed_bytes: u64) -> DiskError {
    let detail = format!("no space to move the {needed_bytes} live bytes of a record segment");
    DiskError { kind: DiskErrorKind::Full, operation: "clean", path: "records".to_owned(), detail }
}

/// Whether dead records accumulate in the segments faster than throttled cleaning reclaims
/// them.
pub(super) fn is_cleaning_behind(storage: &Storage) -> bool {
    let all = storage.table.space();
    let own = storage.table.file_space();
    let dead_bytes = all.free_bytes().saturating_sub(own.free_bytes());
    dead_bytes > all.in_use_bytes.saturating_mul(2).max(large_backlog_bytes(storage))
}

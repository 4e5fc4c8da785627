//! Cleaning: moves the live records of sparse segments to a new one, so that their files can be
//! removed. Each step is a commit of its own, so a crash loses no progress.
//!
//! Invariants:
//! - a cleaning needs space for at most one segment;
//! - for [`CleaningGoal::Sparse`], a cleaning writes at most twice what it frees;
//! - a damaged record is never moved. Its segment is skipped until a repair or a removal.

use std::{collections::BTreeSet, sync::Weak};

use bytes::Bytes;
use kvraft_base::Damage;

use super::{
    Segment, SegmentList, Sizes,
    edit::Edit,
    read::{Unreadable, unless_severed},
    sequential::SequentialReader,
    successor,
};
use crate::{error::TableError, table::Table};

/// Bytes counted against the size limit of [`Table::clean`] for each index row that it visits.
const ROW_COST_BYTES: usize = 64;

/// Dead records that would fill no more than this many segments are not worth extra writes.
const TOLERATED_SEGMENT_COUNT: u64 = 8;

/// Selects the segments to clean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CleaningGoal {
    /// Segments in which removed (dead) records take more than half of the bytes, so that cleaning
    /// writes less than it frees. A third is enough while over a third of a large table is dead.
    /// The newest segment also needs `dead_bytes_min` dead bytes, or a quarter of a full segment if
    /// that is less.
    Sparse {
        /// The bytes of removed records that the newest segment needs before it is cleaned.
        dead_bytes_min: u64,
    },
    /// Segments in which removed records take more than a sixteenth of the bytes. Used when the
    /// disk is nearly full.
    Scarce,
    /// All segments with dead records and a number below this one, for a defragmentation.
    AllBelow(u64),
}

/// The cleaning in progress, and the segments that cannot be cleaned.
#[derive(Debug, Default)]
pub(in crate::table) struct Cleaning {
    job: Option<Job>,
    pub(super) damaged: BTreeSet<u64>,
    /// Counts the pinned views of the tables of which this one is a rewrite.
    pub(in crate::table) inherited_pins: Vec<Weak<()>>,
}

#[derive(Clone, Debug)]
struct Job {
    sources: BTreeSet<u64>,
    /// The row keys that are still to be visited: `next..=last`.
    next: Bytes,
    last: Bytes,
    output: Option<u64>,
}

impl SegmentList {
    /// The live bytes that cleaning may write for each byte that it frees.
    fn write_factor(&self, sizes: Sizes) -> u64 {
        let dead: u64 = self.segments.values().map(Segment::dead_bytes).sum();
        let (_, live) = self.space();
        let tolerated = sizes.segment_bytes.saturating_mul(TOLERATED_SEGMENT_COUNT);
        if dead > tolerated.max(live / 2) { 2 } else { 1 }
    }

    fn due(&self, goal: CleaningGoal, sizes: Sizes) -> impl Iterator<Item = (u64, &Segment)> {
        let write_factor = self.write_factor(sizes);
        let segments = self.segments.iter().map(|(number, segment)| (*number, segment));
        segments.filter(move |&(number, segment)| {
            let dead = segment.dead_bytes();
            match goal {
                CleaningGoal::Sparse { dead_bytes_min } => {
                    // The head is still growing, so a few dead bytes are no reason to replace it.
                    let is_worthwhile = dead >= dead_bytes_min.min(sizes.segment_bytes / 4);
                    dead * write_factor > segment.live_bytes
                        && (self.head != Some(number) || is_worthwhile)
                }
                CleaningGoal::Scarce => dead > segment.written_bytes / 16,
                CleaningGoal::AllBelow(end) => dead > 0 && number < end,
            }
        })
    }
}

impl Table {
    /// A number above those of all existing segments, for [`CleaningGoal::AllBelow`].
    #[must_use]
    pub fn next_segment_number(&self) -> u64 {
        self.segments.as_ref().map_or(0, |list| list.state.next_number)
    }

    /// The number of segment files.
    #[must_use]
    pub fn segment_count(&self) -> usize {
        self.segments.as_ref().map_or(0, |list| list.segments.len())
    }

    /// Whether a [`Table::pinned_view`] keeps segments open, so that removing them frees no space.
    #[must_use]
    pub fn has_pinned_segments(&self) -> bool {
        self.is_pinned() || self.cleaning.inherited_pins.iter().any(|pin| pin.strong_count() > 0)
    }

    /// The free disk space needed to clean the next segment, or `None` if `goal` is met. It is 0
    /// while a cleaning is in progress.
    #[must_use]
    pub fn cleaning_bytes(&self, goal: CleaningGoal) -> Option<u64> {
        if self.cleaning.job.is_some() {
            return Some(0);
        }
        self.sparsest(goal).map(|(_, segment)| segment.live_bytes)
    }

    /// The size of the dead records in the segments that `goal` selects.
    #[must_use]
    pub fn cleanable_bytes(&self, goal: CleaningGoal) -> u64 {
        self.cleanable(goal).map(|(_, segment)| segment.dead_bytes()).sum()
    }

    fn cleanable(&self, goal: CleaningGoal) -> impl Iterator<Item = (u64, &Segment)> {
        let due = self.segments.iter().flat_map(move |list| list.due(goal, self.sizes));
        due.filter(|(number, _)| !self.cleaning.damaged.contains(number))
    }

    fn sparsest(&self, goal: CleaningGoal) -> Option<(u64, &Segment)> {
        self.cleanable(goal).min_by_key(|(_, segment)| segment.live_bytes)
    }

    /// Plans a job that cleans the eligible segment with the fewest live bytes. Segments adjacent
    /// in key order are added as long as the job writes less than it frees. For a small file it
    /// may write twice as much, because each file takes a descriptor.
    fn plan_job(&self, goal: CleaningGoal, room_bytes: u64) -> Option<Job> {
        let list = self.segments.as_ref()?;
        let (first, segment) = self.sparsest(goal)?;
        let mut ordered: Vec<(&u64, &Segment)> = list.segments.iter().collect();
        ordered.sort_by_key(|(_, segment)| &segment.last);
        let at = ordered.iter().position(|(number, _)| **number == first)?;
        let mut live = segment.live_bytes;
        let mut dead = segment.dead_bytes();
        let next = segment.first.clone();
        let last = segment.last.clone();
        let mut job = Job { sources: BTreeSet::from([first]), next, last, output: None };
        let before: Vec<_> = ordered[..at].iter().rev().copied().collect();
        for side in [&before[..], &ordered[at + 1..]] {
            for (number, segment) in side {
                let more_live = live + segment.live_bytes;
                let more_dead = dead + segment.dead_bytes();
                let is_excluded =
                    list.head == Some(**number) || self.cleaning.damaged.contains(number);
                let is_small = segment.length <= self.sizes.segment_bytes / 2;
                let worthwhile_bytes = if is_small { 2 * more_dead } else { more_dead };
                if is_excluded
                    || more_live > worthwhile_bytes.min(self.sizes.segment_bytes).min(room_bytes)
                {
                    break;
                }
                live = more_live;
                dead = more_dead;
                job.sources.insert(**number);
                job.next = job.next.min(segment.first.clone());
                job.last = job.last.max(segment.last.clone());
            }
        }
        Some(job)
    }

    /// Moves about `size_bytes` of live records out of sparse segments. Continues the current
    /// cleaning job, or starts one for `goal` that may use up to `room_bytes` of disk space.
    ///
    /// # Errors
    /// The same as [`Table::migrate`].
    pub fn clean(
        &mut self,
        goal: CleaningGoal,
        room_bytes: u64,
        size_bytes: usize,
    ) -> Result<(), TableError> {
        let job = self.cleaning.job.take().or_else(|| self.plan_job(goal, room_bytes));
        let Some(mut job) = job else { return Ok(()) };
        self.write(self.applied, |table| {
            let view = table.view()?;
            let (plan, damaged) = Edit::run(table, &view, |edit| job.step(edit, size_bytes))?;
            table.cleaning.damaged.extend(damaged);
            Ok(plan)
        })?;
        self.cleaning.job = Some(job).filter(|job| job.next <= job.last);
        Ok(())
    }
}

impl Job {
    /// Moves blocks, and returns the segments in which it found damage.
    fn step(&mut self, edit: &mut Edit<'_>, size_bytes: usize) -> Result<Vec<u64>, Damage> {
        // New records must not go to a segment that is about to be removed.
        edit.list.head = edit.list.head.filter(|head| !self.sources.contains(head));
        edit.target = self.output;
        let view = edit.view;
        let mut damaged = Vec::new();
        let mut visited_bytes = 0;
        let mut reader = SequentialReader::for_sparse(view, size_bytes);
        let mut blocks = view.blocks(&self.next)?;
        while visited_bytes < size_bytes.max(1) {
            let found = blocks.next().transpose()?.filter(|(row_key, _)| *row_key <= self.last);
            let Some((row_key, block)) = found else {
                self.next = successor(&self.last);
                break;
            };
            self.next = successor(&row_key);
            visited_bytes += ROW_COST_BYTES;
            if !self.sources.contains(&block.segment) {
                edit.end_block();
                continue;
            }
            visited_bytes += block.size;
            reader.advance(&block, &row_key)?;
            let data = unless_severed(reader.read(&block))?;
            let bytes = data.as_deref().unwrap_or_default();
            if let Some(record) = block.records().find(|record| record.value_in(bytes).is_none()) {
                view.store().segments.report(&Unreadable::new(&block, &record, &data).record);
                self.sources.remove(&block.segment);
                damaged.push(block.segment);
                edit.end_block();
                continue;
            }
            edit.remove_block(row_key, &block);
            for record in block.records() {
                edit.append(record.key, &bytes[record.value], record.checksum)?;
            }
        }
        self.output = edit.target;
        Ok(damaged)
    }
}

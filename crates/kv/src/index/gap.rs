//! Finds the end of a sequence of deleted keys in the memtables, without visiting them.
//!
//! Counting the live keys in an interval takes logarithmic time, so a binary search over a
//! memtable's keys finds the last one that has no live key before it.
//!
//! Invariant: a key is returned only if the count up to it was exactly 0.

use std::ops::Bound;

use kvraft_base::{Damage, Records};

use super::{
    Count, Index,
    runs::{RunCursor, Target},
};
use crate::types::{span::Interval, work_budget::WorkBudget};

impl Index {
    /// The number of deleted keys whose visit costs about as much as one count: 63 by default.
    pub(crate) fn gap_length_min(&self) -> usize {
        (self.block_size_bytes() / 64).max(1)
    }

    /// Returns a key of `keys` before which none is live at `revision`, unless the gap is short.
    pub(crate) fn find_gap_end(
        &self,
        records: &dyn Records,
        keys: &Interval<'_>,
        revision: i64,
        budget: &mut WorkBudget,
    ) -> Result<Option<&[u8]>, Damage> {
        // A walk already skips the gaps in the runs, and reads only blocks that were prefetched.
        if !self.memtables().any(|it| it.contains(&keys.first)) {
            return Ok(None);
        }
        let mut counter = GapCounter { index: self, records, keys, revision, runs: None };
        let mut end: Option<&[u8]> = None;
        for memtable in self.memtables() {
            // Probe a short distance ahead first, because a short gap is not worth a search.
            let mut rest = memtable.keys.iter_from(Bound::Included(end.unwrap_or(&keys.first)));
            let Some((mut last, _)) = rest.nth(self.gap_length_min()) else { continue };
            if !counter.is_empty_before(last, budget)? {
                continue;
            }
            let mut outcome = Ok(true);
            memtable.keys.bisect(|key| {
                if key > last && outcome.is_ok() {
                    outcome = counter.is_empty_before(key, budget);
                    if matches!(outcome, Ok(true)) {
                        last = key;
                    }
                }
                key <= last
            });
            outcome?;
            end = Some(last);
        }
        Ok(end)
    }
}

/// Counts the live keys from the start of an interval, like [`Index::count`], but searches only the
/// runs that have entries there.
struct GapCounter<'a> {
    index: &'a Index,
    records: &'a dyn Records,
    keys: &'a Interval<'a>,
    revision: i64,
    /// A cursor at the start of the interval in each run. Created by the first count.
    runs: Option<Vec<RunCursor>>,
}

impl GapCounter<'_> {
    /// Whether the interval has no live key before `end`. False if that cannot be counted.
    fn is_empty_before(&mut self, end: &[u8], budget: &mut WorkBudget) -> Result<bool, Damage> {
        if !self.keys.contains(end) {
            return Ok(false);
        }
        let gap = Interval { first: (*self.keys.first).into(), end: Some(end) };
        let Count::Exact(later_delta) = self.index.count_log.sum_after(self.revision, &gap, budget)
        else {
            return Ok(false);
        };
        let mut count = self.index.memtables().map(|it| it.sum(&gap)).sum::<i64>() - later_delta;
        let Some((reader, runs)) = self.index.runs(self.records) else { return Ok(count == 0) };
        if self.runs.is_none() {
            let seek = |run| RunCursor::after(reader, run, Target::before(&gap.first));
            self.runs = Some(runs.iter().map(seek).collect::<Result<_, _>>()?);
        }
        for (run, cursor) in runs.iter().zip(self.runs.iter().flatten()) {
            if cursor.current().is_some_and(|(key, _)| key < end) {
                count = count.saturating_add(reader.sum(&[*run], &gap)?);
            }
        }
        Ok(count == 0)
    }
}

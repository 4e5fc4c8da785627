//! Finds the keys of records by revision. The index is ordered by key, so this visits all of it.
//!
//! Invariant: the position between slices is a key, so flushes and merges cannot hide a change.

use std::ops::{Bound, RangeInclusive};

use kvraft_base::{Damage, Records};

use super::{
    Index,
    runs::{RunCursor, Target},
};
use crate::types::{indexed_change::IndexedChange, work_budget::WorkBudget};

impl Index {
    /// Visits the changes in `revisions`, and possibly others, of the keys from `first` on. Returns
    /// the key at which to continue, if the budget does not cover them all.
    pub(crate) fn search(
        &self,
        records: &dyn Records,
        first: &[u8],
        revisions: RangeInclusive<i64>,
        budget: &mut WorkBudget,
        visit: &mut dyn FnMut(&[u8], &IndexedChange),
    ) -> Result<Option<Vec<u8>>, Damage> {
        let disk = self.runs(records);
        let runs = disk.iter().flat_map(|(reader, runs)| runs.iter().map(|run| (*reader, run)));
        let runs = runs.filter(|(_, run)| {
            run.first_revision <= *revisions.end() && *revisions.start() <= run.last_revision
        });
        let source_count = self.memtables().count() + runs.clone().count();
        let share = budget.take_share(source_count);

        // Each source runs until its share is spent, and the next slice starts at the lowest key
        // that any of them has left. All of them pass `first`, which guarantees progress.
        let mut unvisited = Vec::new();
        for memtable in self.memtables() {
            let mut left = share;
            for (key, history) in memtable.keys.iter_from(Bound::Included(first)) {
                if left.is_spent() && key > first {
                    unvisited.push(key.to_vec());
                    break;
                }
                history.changes().for_each(|change| visit(key, change));
                left.spend_keys(history.count());
            }
        }
        for (reader, run) in runs {
            let mut left = share;
            let mut cursor = RunCursor::after(reader, run, Target::before(first))?;
            while let Some((key, entry)) = cursor.current() {
                if left.is_spent() && key > first {
                    unvisited.push(key.to_vec());
                    break;
                }
                visit(key, &entry.change);
                left.spend_entry(key.len());
                cursor.advance(reader)?;
            }
        }
        Ok(unvisited.into_iter().min())
    }
}

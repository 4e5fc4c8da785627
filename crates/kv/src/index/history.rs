//! The changes of one key.
//!
//! Invariant: a history is non-empty and sorted by `(main, sub)`. A tombstone ends a generation and
//! the next change starts another, as in etcd's `treeIndex`.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::{
    index::{Generation, Totals},
    types::{indexed_change::IndexedChange, rev_key::RevKey},
};

/// All changes of one key that have not been compacted away.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct History {
    /// The newest change. It is stored inline so that puts and current reads need not load the
    /// older changes from elsewhere in memory.
    last: IndexedChange,
    /// The generation of the last change that was not a tombstone.
    newest: Generation,
    /// The older changes, oldest first. Most keys have none and need no allocation.
    #[expect(clippy::box_collection, reason = "an unboxed `Vec` would make `History` larger")]
    older: Option<Box<Vec<IndexedChange>>>,
}

impl History {
    /// Creates a history from a key's first known change. `generation` is `None` for a tombstone,
    /// which can be the only change after a compaction at its revision.
    pub(crate) fn new(change: IndexedChange, generation: Option<Generation>) -> Self {
        let newest = generation.unwrap_or(Generation { create_revision: 0, version: 0 });
        Self { last: change, newest, older: None }
    }

    /// Adds the newest change.
    pub(crate) fn push(&mut self, change: IndexedChange, generation: Option<Generation>) {
        let place = |change: &IndexedChange| (change.rev.main, change.rev.sub);
        assert!(place(&self.last) < place(&change), "a key's changes are added in revision order");
        self.newest = generation.unwrap_or(self.newest);
        let before = std::mem::replace(&mut self.last, change);
        match &mut self.older {
            Some(older) => older.push(before),
            None => self.older = Some(Box::new(vec![before])),
        }
    }

    fn older(&self) -> &[IndexedChange] {
        match &self.older {
            Some(older) => older,
            None => &[],
        }
    }

    pub(crate) fn changes(&self) -> impl Iterator<Item = &IndexedChange> {
        self.older().iter().chain([&self.last])
    }

    pub(crate) fn count(&self) -> usize {
        self.older().len() + 1
    }

    pub(crate) fn last(&self) -> &IndexedChange {
        &self.last
    }

    /// The key's generation, if the key currently exists.
    pub(crate) fn generation(&self) -> Option<Generation> {
        self.is_live().then_some(self.newest)
    }

    /// The newest change up to `revision`, which may be a tombstone.
    pub(crate) fn upto(&self, revision: i64) -> Option<&IndexedChange> {
        if self.last.rev.main <= revision {
            return Some(&self.last);
        }
        let older = self.older();
        older[..older.partition_point(|change| change.rev.main <= revision)].last()
    }

    pub(crate) fn is_live(&self) -> bool {
        !self.last.rev.tombstone
    }

    /// The changes in `revisions` that have a previous value, each with that value's change.
    pub(crate) fn predecessors(
        &self,
        revisions: &RangeInclusive<i64>,
    ) -> impl Iterator<Item = (RevKey, IndexedChange)> {
        let newest_first = std::iter::once(&self.last).chain(self.older().iter().rev());
        let revs = newest_first.map(|change| change.rev);
        let revs = revs.take_while(|rev| rev.main >= *revisions.start());
        revs.filter(|rev| rev.main <= *revisions.end()).filter_map(|rev| {
            let previous = self.upto(rev.main - 1)?;
            (!previous.rev.tombstone).then_some((rev, *previous))
        })
    }

    /// Drops the changes that no read at `revision` or later can see, and adds them to `removed`.
    /// Returns whether any change remains. The newest change up to `revision` is kept unless it is
    /// a tombstone before `revision`. As in etcd 3.5.16 and 3.4.34, a tombstone exactly at
    /// `revision` is kept for watchers.
    pub(crate) fn compact(
        &mut self,
        revision: i64,
        totals: &mut Totals,
        removed: &mut Vec<RevKey>,
    ) -> bool {
        let stays = |change: &IndexedChange| !change.rev.tombstone || change.rev.main == revision;
        let mut forget = |change: &IndexedChange| {
            totals.remove(change);
            removed.push(change.rev);
        };

        // The older changes up to `revision` are dropped, except one that is visible at it.
        let reaches_last = self.last.rev.main <= revision;
        let older = self.older();
        let upto = older.partition_point(|change| change.rev.main <= revision);
        let keeps_older = !reaches_last && older[..upto].last().is_some_and(stays);
        let (gone, left) = older.split_at(upto - usize::from(keeps_older));
        gone.iter().for_each(&mut forget);
        if reaches_last && !stays(&self.last) {
            forget(&self.last);
            return false;
        }
        if !gone.is_empty() {
            // Reallocate to free the memory. Removing elements in place would keep the capacity.
            self.older = (!left.is_empty()).then(|| Box::new(left.to_vec()));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(main: i64, tombstone: bool) -> IndexedChange {
        IndexedChange { rev: RevKey { main, sub: 0, tombstone }, size_bytes: 1, checksum: 0 }
    }

    /// Builds a history and its totals from these changes.
    fn history_of(changes: impl IntoIterator<Item = IndexedChange>) -> (History, Totals) {
        let mut history = None::<History>;
        let mut totals = Totals::default();
        for change in changes {
            let generation = Generation { create_revision: 1, version: change.rev.main };
            let generation = (!change.rev.tombstone).then_some(generation);
            totals.add(&change, 0);
            match &mut history {
                Some(history) => history.push(change, generation),
                None => history = Some(History::new(change, generation)),
            }
        }
        (history.expect("at least one change"), totals)
    }

    #[test]
    fn compaction_frees_memory() {
        let (mut history, mut totals) = history_of((1..=1000).map(|main| change(main, false)));
        assert!(history.compact(998, &mut totals, &mut Vec::new()));
        let older = history.older.as_ref().expect("three changes remain");
        assert_eq!((older.len(), older.capacity()), (2, 2));
        assert!(history.compact(1000, &mut totals, &mut Vec::new()));
        assert_eq!(history.older, None);
    }

    /// Checks every combination of puts and deletions in a history of six changes.
    #[test]
    fn compaction_preserves_reads_from_its_revision_on() {
        for deleted in 0..64_u32 {
            let (before, totals) =
                history_of((0..6).map(|at| change(2 + at, deleted >> at & 1 == 1)));
            for revision in 1..9 {
                let mut after = before.clone();
                let mut totals = totals;
                let mut removed = Vec::new();
                let is_left = after.compact(revision, &mut totals, &mut removed);
                for later in revision..9 {
                    let at = |it: &History| it.upto(later).copied().filter(|it| !it.rev.tombstone);
                    let found = if is_left { at(&after) } else { None };
                    assert_eq!(found, at(&before), "{deleted:b}, {revision}, {later}");
                }
                let left = if is_left { after.count() } else { 0 };
                assert_eq!((removed.len() + left, totals.change_count), (6, left as u64));
            }
        }
    }
}

//! A range walk whose cost depends mostly on the live keys, so finding a queue's head stays fast.

use kvraft_base::Damage;

use crate::{
    index::{Visit, Walk},
    read::view::View,
    types::{span::Span, work_budget::WorkBudget},
};

/// Limits the sorting of the count log for one skip at a past revision.
const SEARCH_WORK_BYTES: usize = 64 << 10;

/// A [`Walk`] that also skips long sequences of deleted keys in the memtables.
pub(super) struct LiveWalk<'a> {
    view: &'a View<'a>,
    span: Span<'a>,
    revision: i64,
    walk: Walk<'a>,
    /// The number of keys visited since the last live one or the last skip.
    deleted_count: usize,
    /// The last key visited, if a skip is due.
    gap_start: Option<Vec<u8>>,
}

impl<'a> LiveWalk<'a> {
    pub(super) fn new(
        view: &'a View<'a>,
        (span, from): (Span<'a>, &[u8]),
        revision: i64,
        budget: &mut WorkBudget,
    ) -> Result<Self, Damage> {
        let walk = view.walk(span, from, revision, budget)?;
        Ok(Self { view, span, revision, walk, deleted_count: 0, gap_start: None })
    }

    pub(super) fn next_key(
        &mut self,
        budget: &mut WorkBudget,
    ) -> Result<Option<Visit<'_>>, Damage> {
        if let Some(start) = self.gap_start.take() {
            self.skip(&start, budget)?;
        }
        let visit = self.walk.next_key()?;
        match visit {
            Some((_, None)) if self.deleted_count < self.view.index.gap_length_min() => {
                self.deleted_count += 1;
            }
            Some((key, None)) => {
                self.deleted_count = 0;
                self.gap_start = Some(key.to_vec());
            }
            _ => self.deleted_count = 0,
        }
        Ok(visit)
    }

    /// Restarts the walk at the end of the deleted keys from `start` on, if they are many.
    fn skip(&mut self, start: &[u8], budget: &mut WorkBudget) -> Result<(), Damage> {
        let Self { view, span, revision, .. } = *self;
        // A replay must split an entry into the same steps, but its memtable has another shape.
        // Entries are recorded only while the index is in memory.
        let is_replayed = view.is_applying && view.index.manifest().is_none();
        let search = &mut WorkBudget::of_bytes(SEARCH_WORK_BYTES);
        if !is_replayed
            && let Some(keys) = span.interval(start)
            && let Some(end) = view.index.find_gap_end(view.records, &keys, revision, search)?
        {
            self.walk = view.walk(span, end, revision, search)?;
            // At least this many were skipped, so a skip never costs more than the visits.
            budget.spend_keys(view.index.gap_length_min() - 1);
        }
        Ok(())
    }
}

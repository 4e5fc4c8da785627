//! Selects the keys for one slice of a deletion. They are copied, because the index cannot change
//! during a walk.

use std::ops::Range;

use kvraft_base::{Damage, Records};

use super::Index;
use crate::types::{
    indexed_change::IndexedChange,
    span::{Span, successor},
    work_budget::WorkBudget,
};

#[derive(Debug, Default)]
pub(crate) struct DeletionSlice {
    /// The keys, concatenated.
    keys: Vec<u8>,
    /// The place of each key in `keys`, and its newest change.
    live: Vec<(Range<usize>, IndexedChange)>,
    /// The key at which the next slice begins, or `None` if this is the last.
    pub(crate) next: Option<Vec<u8>>,
}

impl DeletionSlice {
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&[u8], &IndexedChange)> {
        self.live.iter().map(|(key, change)| (&self.keys[key.clone()], change))
    }
}

impl Index {
    /// Selects the live keys of [`Index::walk`] that can be deleted within the budget.
    pub(crate) fn keys_to_delete(
        &self,
        records: &dyn Records,
        (span, from): (Span<'_>, &[u8]),
        revision: i64,
        budget: &mut WorkBudget,
    ) -> Result<DeletionSlice, Damage> {
        let mut slice = DeletionSlice::default();
        let mut walk = self.walk(records, (span, from), revision, budget)?;
        while let Some((key, found)) = walk.next_key()? {
            budget.spend_key();
            if let Some(found) = found {
                budget.spend_changes(1);
                let start = slice.keys.len();
                slice.keys.extend_from_slice(key);
                slice.live.push((start..slice.keys.len(), found.change));
            }
            if budget.is_spent() {
                slice.next = Some(successor(key));
                break;
            }
        }
        Ok(slice)
    }
}

//! Measures the keys of a range in slices, without copying them.

use kvraft_base::Damage;

use crate::{
    api::request::DeleteRangeRequest,
    read::view::View,
    types::{
        span::{Span, successor},
        work_budget::WorkBudget,
    },
};

#[derive(Clone, Debug, Default)]
pub(crate) struct KeysSizeCursor {
    /// The key at which measuring continues, and the size of the live keys before it.
    from: Vec<u8>,
    size_bytes: u64,
}

impl KeysSizeCursor {
    /// Returns the total size, or `None` when the budget is spent.
    pub(crate) fn advance(
        &mut self,
        view: &View<'_>,
        delete: &DeleteRangeRequest,
        budget: &mut WorkBudget,
    ) -> Result<Option<u64>, Damage> {
        let span = Span::new(&delete.key, &delete.range_end);
        let mut walk = view.walk(span, &self.from, view.revision, budget)?;
        while let Some((key, found)) = walk.next_key()? {
            budget.spend_entry(key.len());
            if found.is_some() {
                self.size_bytes += key.len() as u64;
            }
            if budget.is_spent() {
                self.from = successor(key);
                return Ok(None);
            }
        }
        Ok(Some(self.size_bytes))
    }
}

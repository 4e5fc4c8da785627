//! Tracks the terms of which this server has applied every entry that will ever be committed.

use kvraft_base::{Entry, Index, Term};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct AppliedTerms {
    /// The term of the newest committed entry.
    committed_term: Term,
    /// The index of a committed entry of that term.
    began: Index,
    applied: Index,
}

impl AppliedTerms {
    pub(crate) fn on_committed(&mut self, entries: &[Entry]) {
        if let Some(last) = entries.last().filter(|last| self.committed_term < last.term) {
            let first = entries.iter().find(|entry| entry.term == last.term).unwrap_or(last);
            self.committed_term = last.term;
            self.began = first.index;
        }
    }

    pub(crate) fn on_applied(&mut self, index: Index) {
        self.applied = index;
    }

    pub(crate) fn committed_term(&self) -> Term {
        self.committed_term
    }

    /// Whether an entry of a later term than `term` has been applied.
    pub(crate) fn is_complete(&self, term: Term) -> bool {
        term < self.committed_term && self.began <= self.applied
    }
}

//! Records that compactions have removed from the state, on their way out of the table.
//!
//! Why not with the compaction's checkpoint: that may be millions of them, and all writes would wait
//! for it. The table drops them afterwards, a part at a time, as etcd does.
//!
//! Invariants:
//! - none leaves the table before that says what is compacted: until then a crash needs them;
//! - of each key the oldest leaves first. What a crash leaves behind is then a history without gaps,
//!   of which [`Kv::load`](crate::Kv::load) finds again what has to go;
//! - what the state of a replaced table has removed says nothing of the table that came after it.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, VecDeque},
};

use bytes::Bytes;
use kvraft_base::{Index, Position};

use crate::rev_key::RevKey;

/// What one compaction has removed, in no order.
#[derive(Clone, Debug)]
pub struct Removed {
    /// The state began as that of a table with everything up to here.
    pub(crate) loaded: Position,
    /// When the table has this entry, it has the compaction.
    pub(crate) at: Index,
    /// In parts, since a list that grows is copied.
    pub(crate) records: Vec<Vec<RevKey>>,
}

/// What a table still has to remove.
#[derive(Clone, Debug, Default)]
pub struct Removing {
    loaded: Position,
    /// By that entry. A heap, since sorting millions takes seconds.
    compactions: VecDeque<(Index, BinaryHeap<Reverse<RevKey>>)>,
    /// The newest compaction arrived while an earlier one was still being removed.
    is_behind: bool,
}

impl Removing {
    /// Nothing yet, for a table that was opened with everything up to `applied`.
    #[must_use]
    pub fn from_table(applied: Position) -> Self {
        Self { loaded: applied, ..Self::default() }
    }

    /// These are to be removed, too.
    pub fn add(&mut self, removed: Removed) {
        if removed.loaded != self.loaded {
            return;
        }
        let count = removed.records.iter().map(Vec::len).sum();
        let mut records = Vec::with_capacity(count);
        records.extend(removed.records.into_iter().flatten().map(Reverse));
        self.is_behind = !self.is_empty();
        self.compactions.push_back((removed.at, records.into()));
    }

    /// Whether nothing is to be removed, now or later.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.compactions.is_empty()
    }

    /// Whether compactions arrive faster than they are removed. Stays true until the queue is empty.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.is_behind && !self.is_empty()
    }

    /// Whether the table still has something that entries up to here have removed.
    #[must_use]
    pub fn has_any(&self, upto: Index) -> bool {
        self.compactions.front().is_some_and(|(at, _)| *at <= upto)
    }

    /// The key of the next record to remove from a table with everything up to `checkpointed`.
    pub fn next_key(&mut self, checkpointed: Index) -> Option<Bytes> {
        let (_, records) = self.compactions.front_mut().filter(|(at, _)| *at <= checkpointed)?;
        let next = records.pop();
        if records.is_empty() {
            self.compactions.pop_front();
        }
        next.map(|Reverse(rev)| rev.encode())
    }
}

//! Deferred deletion of compacted records from the table.
//!
//! A compaction may drop millions of records, and deleting them in its checkpoint would block all
//! writes. As in etcd, the table deletes them later, in batches.
//!
//! Invariants:
//! - a record is deleted only after its compaction is checkpointed, because recovery needs it until
//!   then;
//! - each key's records are deleted oldest first. A crash therefore leaves a history without gaps,
//!   from which [`Kv::load`](crate::Kv::load) or the [`Indexer`](crate::Indexer) recomputes the
//!   remaining deletions;
//! - a record stays while a response or a watcher has pinned it, but for at most [`PIN_TIME_MAX`];
//! - deletions computed for a table are ignored once a snapshot has replaced that table.

use std::{cmp::Reverse, collections::VecDeque};

use bytes::Bytes;
use kvraft_base::{Index, Instant, Position};

use crate::types::{
    record_pin::{PIN_TIME_MAX, PinCount},
    rev_key::RevKey,
};

/// The least number of records that are sorted at once.
const SORT_COUNT_MIN: usize = if cfg!(test) { 4 } else { 1 << 16 };

/// The records that one compaction dropped, unordered.
#[derive(Clone, Debug)]
pub struct CompactedRecords {
    /// The applied position of the table that the state was loaded from.
    pub(crate) loaded: Position,
    /// The records may be deleted once the entry at this index has been checkpointed.
    pub(crate) at: Index,
    /// The keys of the dropped records. They are stored in chunks because growing a single `Vec`
    /// would copy it.
    pub(crate) records: Vec<Vec<RevKey>>,
    /// Counts the readers that may still read these records.
    pub(crate) pins: PinCount,
}

/// The records that one compaction has yet to delete.
#[derive(Clone, Debug)]
struct Compaction {
    at: Index,
    /// The records to delete, which are taken from the end.
    records: Vec<Reverse<RevKey>>,
    /// The records from this index on are the oldest, and are sorted newest first.
    sorted_from: usize,
    pins: PinCount,
    pins_expire: Instant,
}

/// The queue of records that a table still has to remove.
#[derive(Clone, Debug, Default)]
pub struct RemovalQueue {
    loaded: Position,
    /// In log order.
    compactions: VecDeque<Compaction>,
    /// The newest compaction arrived while an earlier one was still being removed.
    is_behind: bool,
}

impl Compaction {
    fn pop_oldest(&mut self) -> Option<RevKey> {
        let count = self.records.len();
        if count > 0 && count == self.sorted_from {
            // Sorting millions of records at once would take seconds. Taking a fixed fraction each
            // time keeps the total cost of the selections linear.
            self.sorted_from = count.saturating_sub(SORT_COUNT_MIN.max(count / 16));
            self.records.select_nth_unstable(self.sorted_from);
            self.records[self.sorted_from..].sort_unstable();
        }
        self.records.pop().map(|Reverse(rev)| rev)
    }
}

impl CompactedRecords {
    /// Returns the index of the compaction's entry.
    #[must_use]
    pub fn index(&self) -> Index {
        self.at
    }

    /// Returns the number of records.
    #[must_use]
    pub fn record_count(&self) -> usize {
        self.records.iter().map(Vec::len).sum()
    }
}

impl RemovalQueue {
    /// Creates an empty queue for a table that was opened at `applied`.
    #[must_use]
    pub fn from_table(applied: Position) -> Self {
        Self { loaded: applied, ..Self::default() }
    }

    /// Queues a compaction's records, unless a snapshot has since replaced the table that held
    /// them.
    pub fn add(&mut self, now: Instant, removed: CompactedRecords) {
        if removed.loaded != self.loaded {
            return;
        }
        let mut records = Vec::with_capacity(removed.record_count());
        records.extend(removed.records.into_iter().flatten().map(Reverse));
        self.is_behind = !self.is_empty();
        let CompactedRecords { at, pins, .. } = removed;
        let sorted_from = records.len();
        let pins_expire = now + PIN_TIME_MAX;
        self.compactions.push_back(Compaction { at, records, sorted_from, pins, pins_expire });
    }

    /// Whether the queue is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.compactions.is_empty()
    }

    /// Whether compactions arrive faster than their records are removed. Stays true until the queue
    /// is empty.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.is_behind && !self.is_empty()
    }

    /// Whether the table still has records that were compacted by entries up to `upto`.
    #[must_use]
    pub fn has_any(&self, upto: Index) -> bool {
        self.compactions.front().is_some_and(|first| first.at <= upto)
    }

    /// Whether [`RemovalQueue::next_key`] would return a key.
    #[must_use]
    pub fn is_due(&self, now: Instant, checkpointed: Index) -> bool {
        self.compactions.front().is_some_and(|first| {
            let is_pinned = first.pins.is_pinned(now >= first.pins_expire);
            first.at <= checkpointed && !is_pinned
        })
    }

    /// Takes the key of the next record to delete, given that the table holds all entries up to
    /// `checkpointed`.
    pub fn next_key(&mut self, now: Instant, checkpointed: Index) -> Option<Bytes> {
        if !self.is_due(now, checkpointed) {
            return None;
        }
        let compaction = self.compactions.front_mut()?;
        let next = compaction.pop_oldest();
        if compaction.records.is_empty() {
            self.compactions.pop_front();
        }
        next.map(RevKey::encode)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn all_records_are_removed_oldest_first(mains in vec(2..1_000_i64, 0..300)) {
            let rev_of = |main| RevKey { main, sub: 0, tombstone: false };
            let mut revs: Vec<_> = mains.into_iter().map(rev_of).collect();
            let mut queue = RemovalQueue::default();
            let compacted = CompactedRecords {
                loaded: Position::default(),
                at: Index::ZERO,
                records: vec![revs.clone()],
                pins: PinCount::default(),
            };
            queue.add(Instant::ZERO, compacted);
            let removed = std::iter::from_fn(|| queue.next_key(Instant::ZERO, Index::ZERO));
            revs.sort();
            assert!(removed.eq(revs.into_iter().map(RevKey::encode)));
        }
    }
}

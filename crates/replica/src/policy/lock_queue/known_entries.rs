//! The entries of each queue that this server's waiters have seen. The waiters share them, so that
//! one scan of a queue serves all of them.
//!
//! This is sufficient because create revisions only grow: an entry never gains a predecessor.
//!
//! Invariant: `entries` has every existing key of the queue that was created before
//! `complete_before`. It may also have newer keys, and keys that were deleted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvraft_base::Revision;
use kvraft_kv::RangeResponse;

/// An entry's create revision and key.
pub(super) type Entry = (Revision, Bytes);

/// The queues that have a waiter on this server.
#[derive(Debug)]
pub struct KnownQueues {
    by_prefix: BTreeMap<Bytes, Queue>,
    pub(super) scan_count_max: i64,
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    waiter_count: usize,
    entries: BTreeSet<Entry>,
    complete_before: Revision,
}

pub(super) enum Predecessor {
    /// The newest known entry before the waiter. It may have been deleted.
    Entry(Entry),
    /// The waiter is first.
    None,
    /// The queue must be scanned.
    Unknown,
}

impl KnownQueues {
    /// `scan_count_max` is the number of entries that one scan of a queue returns.
    #[must_use]
    pub fn new(scan_count_max: i64) -> Self {
        Self { by_prefix: BTreeMap::new(), scan_count_max }
    }

    /// Whether no call is waiting.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_prefix.is_empty()
    }

    pub(super) fn join(&mut self, prefix: &Bytes, entry: Entry) {
        let queue = self.by_prefix.entry(prefix.clone()).or_default();
        queue.waiter_count += 1;
        queue.entries.insert(entry);
    }

    pub(super) fn get(&mut self, prefix: &Bytes) -> &mut Queue {
        self.by_prefix.get_mut(prefix).expect("a queue with a waiter is kept")
    }

    pub(super) fn leave(&mut self, prefix: &Bytes) {
        let queue = self.get(prefix);
        queue.waiter_count -= 1;
        if queue.waiter_count == 0 {
            self.by_prefix.remove(prefix);
        }
    }
}

impl Queue {
    pub(super) fn predecessor(&self, created: Revision) -> Predecessor {
        match self.entries.range(..(created, Bytes::new())).next_back() {
            Some(entry) => Predecessor::Entry(entry.clone()),
            None if created <= self.complete_before => Predecessor::None,
            None => Predecessor::Unknown,
        }
    }

    pub(super) fn on_deleted(&mut self, entry: &Entry) {
        self.entries.remove(entry);
    }

    /// Adds the oldest entries of the queue, which are sorted by create revision.
    pub(super) fn on_scanned(&mut self, oldest: &RangeResponse) {
        let complete_before = match oldest.kvs.last() {
            Some(last) if oldest.more => last.create_revision,
            _ => Revision(oldest.revision.0 + 1),
        };
        self.entries.extend(oldest.kvs.iter().map(|kv| (kv.create_revision, kv.key.clone())));
        self.complete_before = self.complete_before.max(complete_before);
    }
}

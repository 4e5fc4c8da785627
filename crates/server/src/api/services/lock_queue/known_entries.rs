//! The entries of each queue that this server's waiters have seen. The waiters share them, so that
//! one scan of a queue serves all of them.
//!
//! This is sufficient because create revisions only grow: an entry never gains a predecessor.
//!
//! Invariant: `entries` has every existing key of the queue that was created before
//! `complete_before`. It may also have newer keys, and keys that were deleted.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use kvraft_base::Revision;
use kvraft_kv::RangeResponse;
use parking_lot::Mutex;

/// An entry's create revision and key.
type Entry = (Revision, Bytes);

/// The queues that have a waiter on this server, by prefix.
#[derive(Clone, Default)]
pub(crate) struct KnownQueues(Arc<Mutex<HashMap<Bytes, Queue>>>);

#[derive(Default)]
struct Queue {
    waiter_count: usize,
    entries: BTreeSet<Entry>,
    complete_before: Revision,
}

/// One waiter's handle to the known entries of its queue.
pub(super) struct KnownEntries {
    queues: KnownQueues,
    prefix: Bytes,
    created: Revision,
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
    pub(super) fn join(&self, prefix: &Bytes, entry: Entry) -> KnownEntries {
        let (mut queues, created) = (self.0.lock(), entry.0);
        let queue = queues.entry(prefix.clone()).or_default();
        queue.waiter_count += 1;
        queue.entries.insert(entry);
        KnownEntries { queues: self.clone(), prefix: prefix.clone(), created }
    }
}

impl KnownEntries {
    fn with_queue<R>(&self, access: impl FnOnce(&mut Queue) -> R) -> R {
        access(self.queues.0.lock().get_mut(&self.prefix).expect("a queue with a waiter is kept"))
    }

    pub(super) fn predecessor(&self) -> Predecessor {
        self.with_queue(|queue| {
            match queue.entries.range(..(self.created, Bytes::new())).next_back() {
                Some(entry) => Predecessor::Entry(entry.clone()),
                None if self.created <= queue.complete_before => Predecessor::None,
                None => Predecessor::Unknown,
            }
        })
    }

    pub(super) fn on_deleted(&self, entry: &Entry) {
        self.with_queue(|queue| queue.entries.remove(entry));
    }

    /// Adds the oldest entries of the queue, which are sorted by create revision.
    pub(super) fn on_scanned(&self, oldest: &RangeResponse) {
        let complete_before = match oldest.kvs.last().filter(|_| oldest.more) {
            Some(last) => last.create_revision,
            None => Revision(oldest.revision.0 + 1),
        };
        self.with_queue(|queue| {
            queue.entries.extend(oldest.kvs.iter().map(|kv| (kv.create_revision, kv.key.clone())));
            queue.complete_before = queue.complete_before.max(complete_before);
        });
    }
}

impl Drop for KnownEntries {
    fn drop(&mut self) {
        let mut queues = self.queues.0.lock();
        let Some(queue) = queues.get_mut(&self.prefix) else { return };
        queue.waiter_count -= 1;
        if queue.waiter_count == 0 {
            queues.remove(&self.prefix);
        }
    }
}

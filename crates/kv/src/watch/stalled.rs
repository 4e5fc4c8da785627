//! Suspends the lagging watchers of a client that has stopped reading.
//!
//! Every step visits all lagging watchers, and every change visits all watchers of its key. A
//! client with many stalled watchers would thus take CPU time from all others. A suspended watcher
//! costs nothing: it keeps only its next revision, and resumes like a new watcher that starts
//! there.
//!
//! Invariant: a stream with suspended watchers has queued responses, so the hub learns when its
//! client reads again.

use std::time::Duration;

use kvraft_base::Instant;

use super::{WatchHub, WatcherId, stream::Watcher};

/// A client is stalled if it reads nothing from a full queue for this long. A busy client that
/// still reads must not be suspended and resumed all the time.
const STALL_TIME: Duration = Duration::from_millis(100);

impl WatchHub {
    pub(super) fn suspend_stalled_watchers(&mut self, now: Instant) {
        let Self { streams, behind, interests, suspended_count, waiting_size_bytes, .. } = self;
        behind.retain(|&(id, watch_id)| {
            let stream = streams.get_mut(&id).expect("a watcher has a stream");
            if stream.has_room(*waiting_size_bytes, &self.options)
                || now.since(*stream.full_since.get_or_insert(now)) < STALL_TIME
            {
                return true;
            }
            let watcher = stream.watchers.get_mut(&watch_id).expect("a lagging watcher exists");
            interests.remove(&watcher.interest, (id, watch_id));
            (watcher.is_suspended, stream.has_suspended) = (true, true);
            *suspended_count += 1;
            false
        });
    }

    /// Handles a read by the stream's client. Resumes its watchers if its queue has room.
    pub(super) fn resume_watchers(&mut self, id: u64) {
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        stream.full_since = None;
        if !stream.has_suspended || !stream.has_room(self.waiting_size_bytes, &self.options) {
            return;
        }
        stream.has_suspended = false;
        for (watch_id, watcher) in stream.watchers.iter_mut().filter(|(_, it)| it.is_suspended) {
            let next = watcher.next_behind().expect("a suspended watcher is behind");
            watcher.interest = self.interests.add(&watcher.interest, (id, *watch_id));
            (watcher.is_suspended, watcher.skips_page) =
                (false, self.catch_up.is_partially_read(next));
            self.behind.push((id, *watch_id));
            self.suspended_count -= 1;
        }
    }

    /// Removes a watcher from the index of watched keys, unless its suspension already has.
    pub(super) fn remove_interest(&mut self, watcher: &Watcher, id: WatcherId) {
        if watcher.is_suspended {
            self.suspended_count -= 1;
        } else {
            self.interests.remove(&watcher.interest, id);
        }
    }

    /// The number of lagging watchers that each step visits.
    #[cfg(test)]
    pub(crate) fn active_behind_count(&self) -> usize {
        self.behind.len()
    }
}

//! Suspends the lagging watchers of a client that has stopped reading.
//!
//! The hub visits lagging watchers when it schedules and delivers a page of history, even if their
//! stream is full. A client with many stalled watchers would thus take CPU time from all others. A
//! suspended watcher costs nothing: it keeps only its next revision, and resumes like a new watcher
//! that starts there.
//!
//! Invariant: a stream with suspended watchers has queued responses, so the hub learns when its
//! client reads again.

use std::time::Duration;

use kvraft_base::Instant;

use super::{WatchHub, stream::State};

/// A client is stalled if it reads nothing from a full queue for this long. A busy client that
/// still reads must not be suspended and resumed all the time.
const STALL_TIME: Duration = Duration::from_millis(100);

impl WatchHub {
    /// Checks the streams that have lagging watchers, at most once per [`STALL_TIME`].
    pub(super) fn suspend_stalled_watchers(&mut self, now: Instant) {
        if now < self.stall_check_due {
            return;
        }
        self.stall_check_due = now + STALL_TIME;
        for id in self.behind.streams().collect::<Vec<_>>() {
            let stream = self.streams.get_mut(&id).expect("a watcher has a stream");
            if stream.has_room(self.waiting_size_bytes, &self.options) {
                continue;
            }
            let full_since = *stream.full_since.get_or_insert(now);
            if now.since(full_since) < STALL_TIME {
                continue;
            }
            for watcher in self.behind.of_stream(id) {
                let next = self.behind.remove(watcher).expect("the watcher is behind");
                self.set_state(watcher, State::Suspended);
                let stream = self.streams.get_mut(&id).expect("a watcher has a stream");
                stream.suspended.insert(watcher.1, next);
            }
        }
    }

    /// Handles a read by the stream's client. Resumes its watchers if its queue has room.
    pub(super) fn resume_watchers(&mut self, id: u64) {
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        stream.full_since = None;
        if stream.has_room(self.waiting_size_bytes, &self.options) {
            for (watch_id, next) in std::mem::take(&mut stream.suspended) {
                self.fall_behind((id, watch_id), next);
            }
        }
    }

    /// The number of lagging watchers that are not suspended.
    #[cfg(test)]
    pub(crate) fn active_behind_count(&self) -> usize {
        self.behind.len()
    }
}

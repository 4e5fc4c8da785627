//! Suspends the lagging watchers of a client that has stopped reading.
//!
//! The hub visits lagging watchers when it schedules and delivers a page of history, even if their
//! stream is full. A client with many stalled watchers would thus take CPU time from all others. A
//! suspended watcher costs no CPU time: it keeps only its next revision. A prompt one also pins its
//! history until `stall_timeout` has passed.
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
            self.suspend_watchers(id, full_since);
        }
    }

    fn suspend_watchers(&mut self, id: u64, full_since: Instant) {
        let mut oldest_prompt = i64::MAX;
        for watcher in self.behind.of_stream(id) {
            let is_prompt = self.behind.is_prompt_watcher(watcher);
            let next = self.behind.remove(watcher).expect("the watcher is behind");
            if is_prompt {
                oldest_prompt = oldest_prompt.min(next);
            }
            self.set_state(watcher, State::Suspended);
            let stream = self.streams.get_mut(&id).expect("a watcher has a stream");
            stream.suspended.insert(watcher.1, next);
        }
        // The client may only be decoding a large response, so it keeps its history for longer.
        if oldest_prompt < i64::MAX {
            let stalls_at = full_since + self.options.stall_timeout;
            self.pinned.pin(id, oldest_prompt, self.streams[&id].waiting_size_bytes, stalls_at);
        }
    }

    /// Handles a read by the stream's client. Resumes its watchers if its queue has room.
    pub(super) fn resume_watchers(&mut self, id: u64) {
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        stream.full_since = None;
        if stream.has_room(self.waiting_size_bytes, &self.options) {
            for (watch_id, next) in std::mem::take(&mut stream.suspended) {
                let is_prompt = self.pinned.oldest_of(id).is_some_and(|oldest| oldest <= next);
                self.fall_behind((id, watch_id), next, is_prompt);
            }
        }
    }

    /// Releases the revisions of the responses that were sent, except for suspended watchers.
    pub(super) fn renew_pins(&mut self, now: Instant, id: u64, sent_bytes: usize) {
        let Some(oldest) = self.pinned.oldest_of(id) else { return };
        let stalls_at = now + self.options.stall_timeout;
        self.pinned.on_sent(id, sent_bytes, stalls_at);
        let stream = &self.streams[&id];
        if !stream.suspended.is_empty() {
            self.pinned.pin(id, oldest, stream.waiting_size_bytes, stalls_at);
        }
    }

    /// The number of lagging watchers that are not suspended.
    #[cfg(test)]
    pub(crate) fn active_behind_count(&self) -> usize {
        self.behind.len()
    }
}

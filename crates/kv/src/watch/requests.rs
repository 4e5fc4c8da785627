//! Decides which changes the hub requests next, and which ones the state machine must keep.

use std::sync::Arc;

use kvraft_base::Instant;

use super::{WatchHub, WatchOut, source::Source};
use crate::api::changes::{ChangesRequest, Cursor, Feed};

impl WatchHub {
    /// Requests the next changes from the state machine, for both up-to-date and lagging watchers.
    pub(super) fn request_changes(&mut self, now: Instant, out: &mut Vec<WatchOut>) {
        if self.watcher_count == 0 {
            return self.stop_feeds(out);
        }
        // Skip the batching delay if a progress request waits for the live feed. A request that
        // waits for a lagging watcher is due at `i64::MAX`, and may stay pending indefinitely.
        let is_awaited = self.progress_streams.first().is_some_and(|(due, _)| *due < i64::MAX);
        let is_due = self.live_due <= now || is_awaited;
        if is_due && self.live.requested != Some(self.live.next) {
            self.request_page(Feed::Live, out);
        }
        self.request_history(out);
        // An idle feed repeats its request to release history.
        if self.live.requested.is_some() && self.kept_from != self.keep_from() {
            self.request_page(Feed::Live, out);
        }
    }

    /// History is read one page at a time, and only for streams that can accept events.
    fn request_history(&mut self, out: &mut Vec<WatchOut>) {
        if self.catch_up.requested.is_some() {
            return;
        }
        if self.behind.is_empty() {
            self.catch_up = Source::default();
            return;
        }
        let Self { streams, waiting_size_bytes, options, large, .. } = self;
        let is_ready =
            |id| streams[&id].has_room(*waiting_size_bytes, options) && !large.is_blocked(id);
        let read_upto = self.catch_up.next.revision;
        let Some(next) = self.behind.next(read_upto, is_ready) else { return };
        if self.catch_up.next.revision != next {
            self.catch_up = Source::at(next);
        }
        self.request_page(Feed::CatchUp, out);
    }

    /// Frees the feeds and their history. The next watcher restarts the live feed.
    fn stop_feeds(&mut self, out: &mut Vec<WatchOut>) {
        self.live.release();
        self.catch_up = Source::default();
        let keep_from = self.keep_from();
        if self.kept_from != keep_from {
            self.kept_from = keep_from;
            out.push(WatchOut::ReadChanges(ChangesRequest {
                feed: Feed::Live,
                // No change ever follows this position.
                from: Cursor::at(i64::MAX),
                with_prev: Arc::default(),
                is_prompt: true,
                keep_from,
            }));
        }
    }

    /// The oldest revision that a prompt watcher needs, or that is being read. The earlier pages of
    /// a revision refer to its records.
    fn keep_from(&self) -> Option<i64> {
        let live = (self.watcher_count > 0).then_some(self.live.next.revision);
        let reading = self.catch_up.requested.map(|from| from.revision);
        let prompt = self.behind.oldest_prompt();
        [live, reading, prompt, self.pinned.oldest()].into_iter().flatten().min()
    }

    fn request_page(&mut self, feed: Feed, out: &mut Vec<WatchOut>) {
        let is_prompt = feed == Feed::Live || self.behind.is_prompt(self.catch_up.next.revision);
        let (source, interests) = self.feed(feed);
        let from = source.next;
        source.requested = Some(from);
        let with_prev = interests.with_prev();
        let keep_from = self.keep_from();
        self.kept_from = keep_from;
        out.push(WatchOut::ReadChanges(ChangesRequest {
            feed,
            from,
            with_prev,
            is_prompt,
            keep_from,
        }));
    }
}

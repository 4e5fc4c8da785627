//! One client's stream and its watchers.

use std::collections::BTreeMap;

use kvraft_base::Instant;

use super::{WatchOptions, WatchResponse, interests::Interest};
use crate::api::changes::Feed;

/// One client's stream and its watchers.
#[derive(Clone, Debug, Default)]
pub(super) struct Stream {
    pub(super) watchers: BTreeMap<i64, Watcher>,
    /// The next watch id that the server assigns.
    id_next: i64,
    /// The queued bytes that the client has not consumed.
    pub(super) waiting_size_bytes: usize,
    /// The oldest and newest revision of the client's pending progress requests.
    pub(super) progress_wanted: Option<(i64, i64)>,
    /// When the stream's idle watchers get their next progress notification.
    pub(super) progress_due: Instant,
    /// The time since which the queue has been full without the client reading from it.
    pub(super) full_since: Option<Instant>,
    /// Whether any watcher may be suspended.
    pub(super) has_suspended: bool,
}

impl Stream {
    pub(super) fn new(progress_due: Instant) -> Self {
        Self { progress_due, ..Self::default() }
    }

    /// The id for a new watcher: `wanted`, or the next free id if that is 0.
    pub(super) fn id_for(&mut self, wanted: i64) -> i64 {
        if wanted != 0 {
            return wanted;
        }
        while self.watchers.contains_key(&self.id_next) {
            self.id_next += 1;
        }
        self.id_next += 1;
        self.id_next - 1
    }

    /// Whether more responses may be queued. An empty queue always accepts one. `all_size_bytes` is
    /// the total queued for all streams.
    pub(super) fn has_room(&self, all_size_bytes: usize, options: &WatchOptions) -> bool {
        let is_small = self.waiting_size_bytes < options.stream_size_bytes_max;
        let are_small = all_size_bytes < options.streams_size_bytes_max;
        self.waiting_size_bytes == 0 || (is_small && are_small)
    }

    /// Accounts for a queued response and returns its size.
    pub(super) fn add(&mut self, response: &WatchResponse) -> usize {
        self.waiting_size_bytes += response.size_bytes();
        response.size_bytes()
    }
}

/// A watcher's delivery progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The watcher is up to date, and needs only the events from revision `from` on.
    Live { from: i64 },
    /// Catching up. The watcher has received all its events before `next`.
    Behind { next: i64 },
}

#[derive(Clone, Debug)]
pub(super) struct Watcher {
    pub(super) interest: Interest,
    /// The start revision that the client requested, or 0 for none.
    pub(super) start_revision: i64,
    pub(super) state: State,
    /// Whether the watcher skips the current page of history, either because its stream was full,
    /// or because a revision that it needs was already partially read when it was added.
    pub(super) skips_page: bool,
    pub(super) progress_notify: bool,
    /// Whether the watcher has received no events since the last progress check.
    pub(super) is_idle: bool,
    pub(super) fragment: bool,
    /// Whether the hub skips this lagging watcher because its client has stopped reading. The
    /// watcher resumes when the client reads again.
    pub(super) is_suspended: bool,
}

impl Watcher {
    pub(super) fn is_behind(&self) -> bool {
        matches!(self.state, State::Behind { .. })
    }

    /// The next revision that the watcher needs, if it is behind.
    pub(super) fn next_behind(&self) -> Option<i64> {
        match self.state {
            State::Behind { next } => Some(next),
            State::Live { .. } => None,
        }
    }

    /// The first revision that the watcher needs from a feed's page that starts at `begin`, or
    /// `None` if the page is not for this watcher.
    pub(super) fn wants_from(&self, feed: Feed, begin: i64) -> Option<i64> {
        match (feed, self.state) {
            (Feed::Live, State::Live { from }) => Some(from),
            (Feed::CatchUp, State::Behind { next }) if begin <= next && !self.skips_page => {
                Some(next)
            }
            (Feed::Live | Feed::CatchUp, _) => None,
        }
    }

    /// Whether the watcher has received everything up to `revision` and may be sent a progress
    /// notification for it.
    pub(super) fn is_synced(&self, revision: i64) -> bool {
        // A watcher that has just caught up may already have received events after `revision`. It
        // must not be notified of that older revision.
        let has_no_more = matches!(self.state, State::Live { from } if from <= revision + 1);
        has_no_more && self.start_revision <= revision
    }
}

//! One client's stream and its watchers.

use std::collections::{BTreeMap, BTreeSet};

use kvraft_base::Instant;

use super::{WatchOptions, WatchResponse, visits};
use crate::api::changes::Interest;

/// The number of watchers that raises a stream's queue limit by `stream_size_bytes_max`. With a
/// fixed limit, a revision with an event for every watcher would be reread once per full queue.
const WATCHERS_PER_QUEUE_LIMIT: usize = 4096;
/// The maximum factor by which a stream's watchers raise its queue limit.
const QUEUE_LIMIT_FACTOR_MAX: usize = 32;

/// One client's stream and its watchers.
#[derive(Clone, Debug, Default)]
pub(super) struct Stream {
    pub(super) watchers: BTreeMap<i64, Watcher>,
    /// The watchers that requested periodic progress notifications.
    pub(super) progress_notify_ids: BTreeSet<i64>,
    /// The suspended watchers, each with the revision that it needs next.
    pub(super) suspended: BTreeMap<i64, i64>,
    /// The number of watchers for each value of [`Watcher::synced_from`].
    synced_counts: BTreeMap<i64, usize>,
    /// The next watch id that the server assigns.
    id_next: i64,
    /// The queued bytes that the client has not consumed.
    pub(super) waiting_size_bytes: usize,
    /// The oldest and newest revision of the client's pending progress requests.
    pub(super) progress_wanted: Option<(i64, i64)>,
    /// The revision at which the oldest pending progress request can be answered.
    pub(super) progress_revision: Option<i64>,
    /// When the stream's idle watchers get their next progress notification.
    pub(super) progress_due: Instant,
    /// The time since which the queue has been full without the client reading from it.
    pub(super) full_since: Option<Instant>,
}

impl Stream {
    pub(super) fn new(progress_due: Instant) -> Self {
        Self { progress_due, ..Self::default() }
    }

    pub(super) fn insert(&mut self, watch_id: i64, watcher: Watcher) {
        *self.synced_counts.entry(watcher.synced_from()).or_default() += 1;
        if watcher.progress_notify {
            self.progress_notify_ids.insert(watch_id);
        }
        self.watchers.insert(watch_id, watcher);
    }

    pub(super) fn remove(&mut self, watch_id: i64) -> Option<Watcher> {
        let watcher = self.watchers.remove(&watch_id)?;
        self.progress_notify_ids.remove(&watch_id);
        self.suspended.remove(&watch_id);
        let synced_from = watcher.synced_from();
        let count = self.synced_counts.get_mut(&synced_from).expect("every watcher is counted");
        *count -= 1;
        if *count == 0 {
            self.synced_counts.remove(&synced_from);
        }
        Some(watcher)
    }

    /// The first revision for which all watchers may be sent a progress notification.
    pub(super) fn synced_from(&self) -> i64 {
        visits::record();
        self.synced_counts.last_key_value().map_or(0, |(revision, _)| *revision)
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
        let factor = QUEUE_LIMIT_FACTOR_MAX.min(1 + self.watchers.len() / WATCHERS_PER_QUEUE_LIMIT);
        let stream_has_room = self.waiting_size_bytes / factor < options.stream_size_bytes_max;
        let server_has_room = all_size_bytes < options.streams_size_bytes_max;
        self.waiting_size_bytes == 0 || (stream_has_room && server_has_room)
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
    /// The watcher is catching up. `LaggingWatchers` has its position.
    Behind,
    /// The watcher is behind, and its client has stopped reading. [`Stream::suspended`] has its
    /// position.
    Suspended,
}

#[derive(Clone, Debug)]
pub(super) struct Watcher {
    pub(super) interest: Interest,
    /// The start revision that the client requested, or 0 for none.
    pub(super) start_revision: i64,
    pub(super) state: State,
    pub(super) progress_notify: bool,
    /// Whether the watcher has received no events since the last progress check.
    pub(super) is_idle: bool,
    pub(super) fragment: bool,
}

impl Watcher {
    /// The first revision for which the watcher may be sent a progress notification, once the live
    /// feed has delivered that revision.
    pub(super) fn synced_from(&self) -> i64 {
        visits::record();
        match self.state {
            // A watcher that has just caught up may be ahead of the live feed. It must not be
            // notified of a revision that is older than its events.
            State::Live { from } => self.start_revision.max(from - 1),
            State::Behind | State::Suspended => i64::MAX,
        }
    }
}

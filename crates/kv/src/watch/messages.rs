//! What goes into [`Watching`](super::Watching) and comes out of it, and its sizes and paces.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::Revision;

use crate::changes::{ChangesFound, ChangesWanted};

/// What a response takes beside its events.
const RESPONSE_OVERHEAD_BYTES: usize = 128;
pub(super) const WATCH_ID_SIZE_BYTES: usize = size_of::<i64>();

/// Asks for a watcher, as etcd's message does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchRequest {
    /// First key; empty is the smallest there is.
    pub key: Bytes,
    /// Exclusive end, as in a range.
    pub range_end: Bytes,
    /// The first revision that is wanted; 0 is the next one.
    pub start_revision: i64,
    /// The number that the client wants for it; 0 leaves that to the server.
    pub watch_id: i64,
    /// With what each key was before.
    pub prev_kv: bool,
    /// Say from time to time that there was nothing.
    pub progress_notify: bool,
    /// Split what would be a large response.
    pub fragment: bool,
    /// Without puts.
    pub no_put: bool,
    /// Without deletions.
    pub no_delete: bool,
}

/// Into [`Watching`](super::Watching).
#[derive(Clone, Debug)]
pub enum WatchIn {
    /// A client wants to watch.
    Create {
        /// The stream.
        stream: u64,
        /// What it wants.
        request: WatchRequest,
        /// The server's, when the message came.
        revision: Revision,
    },
    /// A client has seen enough.
    Cancel {
        /// The stream.
        stream: u64,
        /// The watcher.
        watch_id: i64,
    },
    /// A client asks how far it has been told.
    Progress {
        /// The stream.
        stream: u64,
        /// The server's, when the message came.
        revision: Revision,
    },
    /// Responses of this total [`WatchResponse::size_bytes`] have left the stream's queue. A size
    /// of 0 reports progress within a large response.
    Taken {
        /// The stream.
        stream: u64,
        /// How much.
        size_bytes: usize,
    },
    /// A stream has ended.
    Close(u64),
    /// From the state machine.
    Changes(ChangesFound),
}

/// Out of [`Watching`](super::Watching).
#[derive(Clone, Debug)]
pub enum WatchOut {
    /// To a client.
    Tell {
        /// The stream.
        stream: u64,
        /// What.
        response: WatchResponse,
    },
    /// To the state machine. Replaces an earlier question for the same feed.
    Ask(ChangesWanted),
    /// Ends a stalled stream and drops its queued responses, because other streams need the memory.
    /// Its inputs are ignored until [`WatchIn::Close`].
    Evict(u64),
}

/// What a client is told, as in etcd's message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchResponse {
    /// The watcher; -1 is all of the stream, or none.
    pub watch_id: i64,
    /// For the header: the watcher has been told of everything up to here.
    pub revision: i64,
    /// The watcher exists from now on.
    pub created: bool,
    /// It exists no more.
    pub canceled: bool,
    /// Why: the history that it needs ends here.
    pub compact_revision: i64,
    /// Why else.
    pub cancel_reason: &'static str,
    /// More of the same revision follows.
    pub fragment: bool,
    /// Encoded, with their field number: see [`decode_events`](crate::decode_events).
    pub events: Bytes,
    /// Other watchers of the stream that are told of the same events.
    pub also: Vec<i64>,
}

impl WatchResponse {
    /// What it takes while it waits.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        RESPONSE_OVERHEAD_BYTES + self.events.len() + self.also.len() * WATCH_ID_SIZE_BYTES
    }

    /// Splits off what some of the other watchers are told: about so many bytes for all of them,
    /// and at least one. `None`: the whole response is no more than that.
    pub fn split_off(&mut self, size_bytes: usize) -> Option<Self> {
        let count = size_bytes / (RESPONSE_OVERHEAD_BYTES + self.events.len());
        let left_count = self.also.len().checked_sub(count.max(1))?;
        let mut also = self.also.split_off(left_count);
        let watch_id = also.pop()?;
        let (revision, events) = (self.revision, self.events.clone());
        Some(Self { watch_id, revision, events, also, ..Self::default() })
    }
}

/// Sizes and paces.
#[derive(Clone, Copy, Debug)]
pub struct WatchOptions {
    /// How often an idle watcher is told so, if it wants that.
    pub progress_interval: Duration,
    /// Events of a watcher that takes fragments are split beyond this size, in bytes.
    pub fragment_size_bytes: usize,
    /// With so much waiting for a stream, in bytes, its watchers are left behind.
    pub stream_size_bytes_max: usize,
    /// With so much waiting for all streams together, whoever has not read is left behind.
    pub streams_size_bytes_max: usize,
    /// Encoded events of at least this size need a large buffer.
    pub large_size_bytes: usize,
    /// Total size of large buffers at which further large responses wait.
    pub large_buffers_size_bytes_max: usize,
    /// Time without progress after which a stream with a large buffer can be evicted.
    pub stall_timeout: Duration,
    /// Changes gather for so long for each response to the last ones. Telling many streams costs about
    /// as much for one change as for ten, and whoever writes would wait for that.
    pub gathering_time: Duration,
}

/// Telling that takes less is nothing to save.
const GATHERING_TIME_MIN: Duration = Duration::from_millis(3);
const GATHERING_TIME_MAX: Duration = Duration::from_millis(10);
/// Most time that changes gather after responses with many: who writes so much waits for the
/// processor already.
const GATHERING_TIME_MAX_BUSY: Duration = Duration::from_millis(30);
const BUSY_CHANGE_COUNT: usize = 50;

impl WatchOptions {
    /// The default of [`Self::large_size_bytes`].
    pub const LARGE_SIZE_BYTES: usize = 64 << 10;

    /// How long changes gather after so many responses, each with so many changes.
    pub(super) fn gathering_time(&self, response_count: usize, change_count: usize) -> Duration {
        let count = u32::try_from(response_count).unwrap_or(u32::MAX);
        let time = self.gathering_time.saturating_mul(count);
        let time_max = match change_count < BUSY_CHANGE_COUNT {
            true => GATHERING_TIME_MAX,
            false => GATHERING_TIME_MAX_BUSY,
        };
        if time < GATHERING_TIME_MIN { Duration::ZERO } else { time.min(time_max) }
    }
}

impl Default for WatchOptions {
    fn default() -> Self {
        Self {
            progress_interval: Duration::from_secs(600),
            fragment_size_bytes: kvraft_base::limits::REQUEST_SIZE_BYTES_MAX + 512 * 1024,
            stream_size_bytes_max: 1 << 20,
            streams_size_bytes_max: 128 << 20,
            large_size_bytes: Self::LARGE_SIZE_BYTES,
            large_buffers_size_bytes_max: 128 << 20,
            stall_timeout: Duration::from_secs(5),
            gathering_time: Duration::from_micros(300),
        }
    }
}

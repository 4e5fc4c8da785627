//! The inputs, outputs and options of [`WatchHub`](super::WatchHub).

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::Revision;

use super::DeferredEvents;
use crate::api::changes::{ChangesRequest, ChangesResponse};

const RESPONSE_OVERHEAD_BYTES: usize = 128;
pub(super) const WATCH_ID_SIZE_BYTES: usize = size_of::<i64>();

/// A request to create a watcher, like etcd's message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchRequest {
    /// The first key. Empty means the smallest possible key.
    pub key: Bytes,
    /// Exclusive end, as in a range.
    pub range_end: Bytes,
    /// The first revision to report. 0 means the next one.
    pub start_revision: i64,
    /// The watch id chosen by the client. 0 lets the server assign one.
    pub watch_id: i64,
    /// Include each key's previous pair.
    pub prev_kv: bool,
    /// Send periodic progress notifications while there are no events.
    pub progress_notify: bool,
    /// Split large responses into fragments.
    pub fragment: bool,
    /// Omit put events.
    pub no_put: bool,
    /// Omit delete events.
    pub no_delete: bool,
}

/// An input to [`WatchHub`](super::WatchHub).
#[derive(Clone, Debug)]
pub enum WatchIn {
    /// A client creates a watcher.
    Create {
        /// The stream.
        stream: u64,
        /// The watcher's parameters.
        request: WatchRequest,
        /// The server's revision when the request arrived.
        revision: Revision,
    },
    /// A client cancels a watcher.
    Cancel {
        /// The stream.
        stream: u64,
        /// The watcher.
        watch_id: i64,
    },
    /// A client requests a progress notification.
    Progress {
        /// The stream.
        stream: u64,
        /// The server's revision when the request arrived.
        revision: Revision,
    },
    /// Responses have left the stream's queue, and their [`WatchResponse::size_bytes`] add up to
    /// `size_bytes`. A size of 0 means that the client is still reading a large response.
    Sent {
        /// The stream.
        stream: u64,
        /// The bytes consumed, as counted by [`WatchResponse::size_bytes`].
        size_bytes: usize,
    },
    /// A stream has ended.
    Close(u64),
    /// Changes from the state machine.
    Changes(ChangesResponse),
}

/// An output of [`WatchHub`](super::WatchHub).
#[derive(Clone, Debug)]
pub enum WatchOut {
    /// A response to a client.
    Respond {
        /// The stream.
        stream: u64,
        /// The response.
        response: WatchResponse,
    },
    /// A request to the state machine. It replaces any earlier request for the same feed.
    ReadChanges(ChangesRequest),
    /// Ends a stream and drops its queued responses. Its client can resume the watches on a new
    /// stream. Its inputs are ignored until [`WatchIn::Close`].
    Evict(u64, EvictionCause),
}

/// The reason why the server ends a watch stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionCause {
    /// The client has stopped reading, and other streams need the memory.
    Stalled,
    /// A watcher needs a record that is damaged on this server.
    Damaged,
}

/// A response on a watch stream, like etcd's message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchResponse {
    /// The watch id, or -1 if the response is for the whole stream or no watcher was created.
    pub watch_id: i64,
    /// The header revision. The watcher has been sent all events up to it.
    pub revision: i64,
    /// Whether the watcher was created.
    pub created: bool,
    /// Whether the watcher was cancelled.
    pub canceled: bool,
    /// The compaction revision, if the watcher was cancelled because it needs compacted history.
    pub compact_revision: i64,
    /// The reason for the cancellation, if it is not a compaction.
    pub cancel_reason: &'static str,
    /// Whether more fragments of the same revision follow.
    pub fragment: bool,
    /// The encoded events, including their field tags. See [`decode_events`](crate::decode_events).
    pub events: Bytes,
    /// Other watchers on the stream that receive the same events.
    pub also: Vec<i64>,
    /// The events of a large revision, in place of `events`.
    pub deferred: Option<Box<DeferredEvents>>,
}

impl WatchResponse {
    /// The encoded size of the events, even if they are deferred.
    #[must_use]
    pub fn events_size_bytes(&self) -> usize {
        self.deferred.as_ref().map_or(self.events.len(), |deferred| deferred.size_bytes())
    }

    /// The size with which the response counts towards its stream's queue.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        RESPONSE_OVERHEAD_BYTES + self.events_size_bytes() + self.also.len() * WATCH_ID_SIZE_BYTES
    }

    /// Moves some watchers from `also` into a new response. Counting one copy of the events per
    /// watcher, it moves as many as fit into about `size_bytes`, but at least one. Returns `None`
    /// if the whole response fits in that size.
    pub(crate) fn split_off(&mut self, size_bytes: usize) -> Option<Self> {
        let count = match self.deferred {
            // Deferred events are read for one watcher at a time.
            Some(_) => 1,
            None => size_bytes / (RESPONSE_OVERHEAD_BYTES + self.events.len()),
        };
        let left_count = self.also.len().checked_sub(count.max(1))?;
        let mut also = self.also.split_off(left_count);
        let watch_id = also.pop()?;
        Some(Self {
            watch_id,
            revision: self.revision,
            events: self.events.clone(),
            also,
            deferred: self.deferred.clone(),
            ..Self::default()
        })
    }
}

/// Size limits and intervals for watchers.
#[derive(Clone, Copy, Debug)]
pub struct WatchOptions {
    /// The interval between progress notifications for idle watchers that request them.
    pub progress_interval: Duration,
    /// The size, in bytes, above which events are split for a watcher that accepts fragments.
    pub fragment_size_bytes: usize,
    /// The limit on one stream's queued bytes. At the limit, the stream gets no more events, and
    /// its watchers must catch up from history later. A stream with thousands of watchers gets a
    /// multiple of this limit.
    pub stream_size_bytes_max: usize,
    /// The limit on the queued bytes of all streams. At the limit, a stream with unread responses
    /// gets no more events, and its watchers must catch up from history later.
    pub streams_size_bytes_max: usize,
    /// The memory limit for the watchers themselves. At the limit, new ones are rejected.
    pub watchers_size_bytes_max: usize,
    /// The size from which a buffer of encoded events counts as large, and so counts toward
    /// `large_buffers_size_bytes_max`.
    pub large_size_bytes: usize,
    /// The memory limit for all large buffers of encoded events. Once it is reached, further large
    /// responses wait.
    pub large_buffers_size_bytes_max: usize,
    /// The size above which a revision's events are [deferred](DeferredEvents).
    pub revision_size_bytes_max: usize,
    /// How long a client may read nothing before its stream can be evicted for the memory of a large
    /// response, and no longer keeps compacted records.
    pub stall_timeout: Duration,
    /// The delay before the next batch of events is this duration times the number of responses in
    /// the previous batch. Notifying many streams costs about the same for one change as for ten,
    /// so batching leaves CPU time for writers.
    pub batch_delay: Duration,
}

/// The minimum batching delay. A shorter delay would save too little CPU time, so it is skipped.
const BATCH_DELAY_MIN: Duration = Duration::from_millis(3);
const BATCH_DELAY_MAX: Duration = Duration::from_millis(10);
/// The maximum batching delay after responses with many changes. Under such load, writers are
/// already waiting for the CPU.
const BATCH_DELAY_MAX_BUSY: Duration = Duration::from_millis(30);
const BUSY_CHANGE_COUNT: usize = 50;

impl WatchOptions {
    /// The default of [`Self::large_size_bytes`].
    pub const LARGE_SIZE_BYTES: usize = 64 << 10;

    /// The size from which a response is charged as a large buffer, given the bytes that all streams
    /// have queued. An empty queue accepts a response even above the limit on those bytes, so many
    /// stalled streams could otherwise hold any amount of memory.
    pub(super) fn charged_size_bytes_min(&self, queued_bytes: usize) -> usize {
        let is_full = queued_bytes >= self.streams_size_bytes_max;
        if is_full { self.large_size_bytes / 16 } else { self.large_size_bytes }
    }

    /// The most bytes of a large revision's events that stay in memory.
    pub(super) fn kept_size_bytes_max(&self) -> usize {
        self.large_buffers_size_bytes_max / 4
    }

    /// The most bytes of deferred events that are read at once, unless a single event is larger.
    pub(super) fn piece_size_bytes_max(&self) -> usize {
        self.large_size_bytes.saturating_mul(2).min(self.fragment_size_bytes)
    }

    /// The batching delay after `response_count` responses with `change_count` changes each.
    pub(super) fn batch_delay(&self, response_count: usize, change_count: usize) -> Duration {
        let count = u32::try_from(response_count).unwrap_or(u32::MAX);
        let time = self.batch_delay.saturating_mul(count);
        let time_max = match change_count < BUSY_CHANGE_COUNT {
            true => BATCH_DELAY_MAX,
            false => BATCH_DELAY_MAX_BUSY,
        };
        if time < BATCH_DELAY_MIN { Duration::ZERO } else { time.min(time_max) }
    }
}

impl Default for WatchOptions {
    fn default() -> Self {
        Self {
            progress_interval: Duration::from_secs(600),
            fragment_size_bytes: kvraft_base::limits::REQUEST_SIZE_BYTES_MAX + 512 * 1024,
            stream_size_bytes_max: 1 << 20,
            streams_size_bytes_max: 128 << 20,
            watchers_size_bytes_max: 2 << 30,
            large_size_bytes: Self::LARGE_SIZE_BYTES,
            large_buffers_size_bytes_max: 128 << 20,
            revision_size_bytes_max: 1 << 20,
            stall_timeout: Duration::from_secs(5),
            batch_delay: Duration::from_micros(300),
        }
    }
}

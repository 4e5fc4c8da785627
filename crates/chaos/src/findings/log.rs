//! The record of a run: the program's requests, and every change of the store.
//!
//! Invariants:
//! - `calls` and `watches` are in order of arrival, and `changes` is in order of revision;
//! - `changes` may have holes, so the absence of a change is never evidence.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Range,
    time::Duration,
};

use bytes::Bytes;

use super::Evidence;

/// Longer keys and values are abbreviated in findings.
const SHOWN_SIZE_BYTES_MAX: usize = 60;

/// Quotes a key or value, and escapes everything but printable ASCII.
pub(crate) fn quoted(bytes: &[u8]) -> String {
    let shown = &bytes[..bytes.len().min(SHOWN_SIZE_BYTES_MAX)];
    format!("\"{}{}\"", shown.escape_ascii(), if shown.len() < bytes.len() { "..." } else { "" })
}

/// The part of a key up to and including its last slash.
pub(super) fn directory(key: &[u8]) -> &[u8] {
    &key[..key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1)]
}

/// A range as in etcd: an empty `end` selects one key, and a zero byte all keys from `start` on.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyRange {
    pub(crate) start: Bytes,
    pub(crate) end: Bytes,
}

impl KeyRange {
    /// Copies the bounds, so that they do not keep a large message in memory.
    pub(crate) fn new(start: &[u8], end: &[u8]) -> Self {
        Self { start: Bytes::copy_from_slice(start), end: Bytes::copy_from_slice(end) }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        match &*self.end {
            [] => key == self.start,
            [0] => key >= &*self.start,
            end => &*self.start <= key && key < end,
        }
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.contains(&other.start) || other.contains(&self.start)
    }
}

impl fmt::Display for KeyRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = quoted(&self.start);
        if self.end.is_empty() {
            formatter.write_str(&start)
        } else if self.end == kvraft_client::prefix_end(&self.start) {
            write!(formatter, "prefix {start}")
        } else {
            write!(formatter, "{start}..{}", quoted(&self.end))
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Put {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) lease: i64,
}

/// A request with a single response.
#[derive(Clone, Debug, Default)]
pub(crate) struct Call {
    pub(crate) server: u64,
    pub(crate) sent_at: Duration,
    /// The highest revision that the program had received when it sent the request.
    pub(crate) revision_seen: i64,
    pub(crate) text: String,
    /// The ranges that the call reads, each with the requested revision, or 0 for the latest.
    pub(crate) reads: Vec<(KeyRange, i64)>,
    /// The puts of the branch that ran, or of the success branch if there is no response.
    pub(crate) puts: Vec<Put>,
    /// The ranges that the call may delete. For a transaction, this covers both branches.
    pub(crate) deletes: Vec<KeyRange>,
    pub(crate) revoked_lease: Option<i64>,
    /// The key and lease with which the call takes a lock or waits for one.
    pub(crate) lock: Option<(Bytes, i64)>,
    /// Whether the call is a transaction with a comparison.
    pub(crate) is_guarded: bool,
    /// Whether a fault delayed the call until a lock's lease had expired.
    pub(crate) is_delayed_past_expiry: bool,
    /// `None` if the call failed or is pending.
    pub(crate) reply: Option<Reply>,
}

/// The server's successful response to a [`Call`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reply {
    pub(crate) at: Duration,
    pub(crate) revision: i64,
    pub(crate) has_written: bool,
    /// Whether this response was lost, so that the program received an error instead.
    pub(crate) is_lost: bool,
}

impl Call {
    /// The response, if the call changed the store.
    pub(super) fn applied(&self) -> Option<Reply> {
        self.reply.filter(|reply| reply.has_written)
    }

    /// Whether the call tries to remove a key that is attached to `lease`.
    pub(crate) fn releases(&self, key: &[u8], lease: i64) -> bool {
        self.revoked_lease == Some(lease) || self.deletes.iter().any(|it| it.contains(key))
    }

    pub(super) fn evidence(&self) -> Evidence {
        let outcome = match self.reply {
            None => "no result".to_owned(),
            Some(Reply { revision, is_lost: true, .. }) => {
                format!("applied at revision {revision}, but the response was lost")
            }
            Some(Reply { revision, at, .. }) if self.is_delayed_past_expiry => {
                format!("delayed until {:.3}s, revision {revision}", at.as_secs_f64())
            }
            Some(Reply { revision, .. }) => format!("revision {revision}"),
        };
        let text = format!("{} on server {}: {outcome}", self.text, self.server);
        Evidence { at: self.sent_at, text }
    }
}

/// The id of the gRPC connection that carries a stream. `None` for the JSON gateway: its clients
/// close connections routinely, so a close does not show that the client has exited.
pub(crate) type ConnectionId = Option<u64>;

#[derive(Clone, Debug, Default)]
pub(crate) struct Watch {
    pub(crate) server: u64,
    pub(crate) connection: ConnectionId,
    pub(crate) sent_at: Duration,
    pub(crate) range: KeyRange,
    /// The requested revision, or 0 for "from now on".
    pub(crate) start_revision: i64,
    pub(crate) omits_puts: bool,
    pub(crate) omits_deletes: bool,
    /// The time and revision of the response that confirmed the watch.
    pub(crate) created: Option<(Duration, i64)>,
    /// The time and cause of the watch's end, unless the program ended it itself.
    pub(crate) interrupted: Option<(Duration, Interruption)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Interruption {
    Broken,
    /// The server cancelled the watch, because the history before this revision is compacted.
    Compacted(i64),
}

/// A change of the store, as seen by the proxy's own watch.
#[derive(Clone, Debug, Default)]
pub(crate) struct Change {
    pub(crate) at: Duration,
    pub(crate) revision: i64,
    pub(crate) key: Bytes,
    pub(crate) lease: i64,
    pub(crate) is_delete: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Lease {
    pub(crate) ttl: Duration,
    /// The time of the grant or of the last successful keep-alive.
    pub(crate) renewed_at: Duration,
    /// When, and on which connection, the lease was first found to be expired: by a keep-alive
    /// response with TTL 0, or by the proxy while it delayed the keep-alives.
    pub(crate) lost: Option<(Duration, ConnectionId)>,
    /// The last keep-alive that was answered with TTL 0.
    pub(crate) rejected_at: Option<Duration>,
}

#[derive(Debug, Default)]
pub(crate) struct Log {
    pub(crate) calls: Vec<Call>,
    pub(crate) watches: Vec<Watch>,
    pub(crate) changes: Vec<Change>,
    /// The revision and key of each event that was sent to any watch of the program.
    pub(crate) delivered: BTreeSet<(i64, Bytes)>,
    pub(crate) leases: BTreeMap<i64, Lease>,
    /// The revisions at which faults compacted the history.
    pub(crate) compactions: BTreeSet<i64>,
    /// The times at which gRPC connections were closed.
    pub(crate) closed: BTreeMap<u64, Duration>,
    /// The periods with a cluster fault or a delayed request, ordered by their start.
    pub(crate) disturbances: Vec<Range<Duration>>,
    pub(crate) end: Duration,
}

impl Log {
    pub(super) fn calls_since(&self, time: Duration) -> &[Call] {
        &self.calls[self.calls.partition_point(|call| call.sent_at < time)..]
    }

    /// The last time at which the connection's client is known to have been running: when the
    /// connection closed, or the end of the log if no close was recorded.
    pub(super) fn alive_until(&self, connection: ConnectionId) -> Duration {
        connection.and_then(|id| self.closed.get(&id)).map_or(self.end, |at| self.end.min(*at))
    }

    /// The longest continuous part of `period` without a cluster fault or a delayed request.
    pub(super) fn undisturbed(&self, period: Range<Duration>) -> Duration {
        let (mut start, mut longest) = (period.start, Duration::ZERO);
        for fault in &self.disturbances {
            longest = longest.max(fault.start.min(period.end).saturating_sub(start));
            start = start.max(fault.end);
        }
        longest.max(period.end.saturating_sub(start))
    }

    pub(super) fn is_lock_key(&self, key: &[u8]) -> bool {
        self.calls.iter().filter_map(|call| call.lock.as_ref()).any(|lock| lock.0 == key)
    }
}

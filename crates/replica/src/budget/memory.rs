//! The memory budget: the share of a server's memory limit that each cache, queue and window may
//! use.
//!
//! The shares exceed the limit in total, because no load fills them all, and because several hold
//! the same bytes. [`MemoryGovernor`](crate::policy::MemoryGovernor) covers the remainder, and
//! the uses that have no share.
//!
//! Invariants:
//! - a size never exceeds its default, and never shrinks as the limit grows;
//! - nothing here rejects a committed entry, or changes its result.
//!
//! | share | sizes |
//! |---|---|
//! | 1/2 | watchers and their keys |
//! | 1/4 | the records of an index memtable; frames received from peers |
//! | 1/8 | `unread-size`, `journal-segment-size`, each send queue to a peer |
//! | 1/16 | `waiting-size` (at least 12 MiB), `log-window-size`, `overlay-size` |
//! | 1/16 | the memtables that await a flush, except the largest |
//! | 1/16 | unfinished reads, watch events, the flight recorder's and audit log's buffers |
//! | 1/32 | `uncommitted-size`, `inflight-size`, `applying-size`, `table-cache-size` |
//! | 1/64 | `checkpoint-size`, the count log, recent changes for backups and `kvraft who` |
//! | 1/4,096 | the flow control window of an HTTP/2 stream (at least 64 KiB) |

/// A use of memory whose size derives from the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MemoryShare {
    /// Each cache: table pages, records, and index blocks.
    Cache,
    /// One write to the table, or one log of recent changes.
    Batch,
    /// The entries at one stage of replication: uncommitted, in flight, or being applied.
    Stage,
    /// The log window, the overlay, unflushed memtables, unfinished queries, one pool of watch
    /// events, or the flight recorder's buffer.
    Backlog,
    /// Each pool of client requests.
    Requests,
    /// Unread responses, or the keys that one range copies.
    Responses,
    /// The pairs that the core reads for one response, before that response has reserved memory.
    InlinePairs,
    /// The part of a request that a client may send before that request has reserved memory.
    StreamWindow,
    /// The frames that wait to be sent on one connection to a peer.
    PeerQueue,
    /// The frames from all peers that wait to be processed.
    PeerInbox,
    /// Watchers and their keys, without their events.
    Watchers,
    /// A journal segment, which recovery reads whole.
    Segment,
    /// The records that a memtable covers. Its keys may take an eighth of that.
    IndexedRecords,
    /// The number of changes in a memtable. Each permitted change costs about 500 bytes in total,
    /// across three memtables and a flush.
    IndexedChanges,
}

/// A server's memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    limit_bytes: u64,
}

/// The gateway needs this much to receive and parse a request of the default maximum size.
const REQUESTS_BYTES_MIN: u64 = 12 << 20;

/// HTTP/2's initial window, which a client may use before it has received the server's settings.
const STREAM_WINDOW_BYTES_MIN: u64 = 64 << 10;

/// Reading more pairs than this separately adds little to the cost of sending them.
pub(crate) const INLINE_PAIRS_BYTES: usize = 32 << 10;

impl MemoryBudget {
    /// The smallest limit in which requests of the default maximum size can be replicated.
    pub const LIMIT_BYTES_MIN: u64 = 64 << 20;

    /// Raises a smaller limit to [`Self::LIMIT_BYTES_MIN`].
    #[must_use]
    pub fn new(limit_bytes: u64) -> Self {
        Self { limit_bytes: limit_bytes.max(Self::LIMIT_BYTES_MIN) }
    }

    /// The limit.
    #[must_use]
    pub fn limit_bytes(self) -> u64 {
        self.limit_bytes
    }

    /// The largest size of a share.
    #[must_use]
    pub fn size_of(self, share: MemoryShare) -> u64 {
        let limit = self.limit_bytes;
        match share {
            MemoryShare::Watchers => limit / 2,
            MemoryShare::IndexedRecords | MemoryShare::PeerInbox => limit / 4,
            MemoryShare::Responses | MemoryShare::Segment | MemoryShare::PeerQueue => limit / 8,
            MemoryShare::Requests => (limit / 16).max(REQUESTS_BYTES_MIN),
            MemoryShare::Backlog => limit / 16,
            MemoryShare::Cache | MemoryShare::Stage => limit / 32,
            MemoryShare::Batch => limit / 64,
            MemoryShare::IndexedChanges => limit / 4096,
            MemoryShare::InlinePairs => INLINE_PAIRS_BYTES as u64,
            MemoryShare::StreamWindow => (limit / 4096).max(STREAM_WINDOW_BYTES_MIN),
        }
    }

    /// The smaller of `default` and the share.
    #[must_use]
    pub fn cap(self, default: usize, share: MemoryShare) -> usize {
        usize::try_from(self.size_of(share)).unwrap_or(usize::MAX).min(default)
    }
}

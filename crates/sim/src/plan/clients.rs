//! The clients of a plan: their settings and operations.
//!
//! A client runs its operations sequentially. Each start time is relative to the end of the
//! previous operation, because response times vary.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::MemberId;
use kvraft_history::Action;

/// One client's settings and operations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientPlan {
    /// The client's number, from 1 to [`CLIENT_MAX`].
    pub id: u64,
    /// The initial server that the client contacts first.
    pub home: MemberId,
    /// Whether the client contacts only its home server.
    pub is_pinned: bool,
    /// The idle timeout of the client's session, if any. With a session, writes have sequence
    /// numbers and execute exactly once.
    pub session: Option<Duration>,
    /// The maximum backoff before a retry.
    pub pause_max: Duration,
    /// The timeout of one attempt.
    pub attempt_timeout: Duration,
    /// The timeout of an operation, including all retries.
    pub operation_timeout: Duration,
    /// The operations, in order.
    pub operations: Vec<PlannedOperation>,
}

/// One operation of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedOperation {
    /// The delay after the end of the previous operation.
    pub after: Duration,
    /// Whether the operation runs only after the fault phase, and only if all servers that the
    /// client may contact were repaired.
    pub is_reserve: bool,
    /// The operation.
    pub intent: Intent,
}

/// A planned request. Parts that depend on earlier responses are resolved when it is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Intent {
    /// A single action.
    One(Action),
    /// A read that may be stale.
    Stale(Action),
    /// Compare-and-swap: puts the key if it is unchanged since this client last saw it, and reads
    /// it.
    Swap {
        /// The key.
        key: Bytes,
        /// The new value.
        value: Bytes,
    },
    /// Several actions in one transaction.
    Together(Vec<Action>),
    /// A read at `back` revisions before the newest that this client has seen.
    Past {
        /// The first key.
        key: Bytes,
        /// The exclusive end of the range; `None` for one key.
        end: Option<Bytes>,
        /// The number of revisions to go back.
        back: u64,
    },
    /// A compaction at `back` revisions before the newest that this client has seen.
    Compact {
        /// The number of revisions to go back.
        back: u64,
    },
}

/// The highest client number, and thus the maximum number of clients.
pub const CLIENT_MAX: u64 = 64;

/// The minimum backoff before a retry. `pause_max` must be at least this.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(20);

impl ClientPlan {
    /// A client with default settings and no session. Settings that a plan omits take these values.
    #[must_use]
    pub fn plain(id: u64) -> Self {
        Self {
            id,
            home: MemberId(1),
            is_pinned: false,
            session: None,
            pause_max: Duration::from_millis(500),
            attempt_timeout: Duration::from_secs(2),
            operation_timeout: Duration::from_secs(3),
            operations: Vec::new(),
        }
    }
}

impl PlannedOperation {
    /// Creates an operation that starts `after` the end of the previous one.
    #[must_use]
    pub fn new(after: Duration, intent: Intent) -> Self {
        Self { after, is_reserve: false, intent }
    }
}

impl Intent {
    /// A read of one key.
    #[must_use]
    pub fn get(key: Bytes) -> Self {
        Self::One(Action::Range { key, end: None })
    }

    /// Returns the actions, for callers that inspect their keys.
    #[must_use]
    pub fn actions(&self) -> Vec<Action> {
        match self {
            Self::One(action) | Self::Stale(action) => vec![action.clone()],
            Self::Swap { key, value } => {
                vec![Action::Put { key: key.clone(), value: value.clone() }]
            }
            Self::Together(actions) => actions.clone(),
            Self::Past { key, end, .. } => {
                vec![Action::Range { key: key.clone(), end: end.clone() }]
            }
            Self::Compact { .. } => Vec::new(),
        }
    }
}

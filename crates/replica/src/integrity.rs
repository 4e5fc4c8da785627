//! Finds damage early, repairs it, and detects members whose state has diverged.
//!
//! | module | lane | job |
//! |---|---|---|
//! | [`scrub`] | table | verifies all stored data against its checksums, at a limited rate |
//! | [`detached`] | table, journal | reports open files that were deleted or replaced |
//! | [`fetch`] | table | fetches copies of damaged records from peers |
//! | [`rebuild`] | table | decides when a table that cannot be repaired may be discarded |
//! | [`comparison`] | machine | compares hashes between members, and raises the `CORRUPT` alarm |
//!
//! `Node` only passes messages on, so none of this state is in a flight recording.
//!
//! Invariants:
//! - damage that a checksum detects never raises the alarm, which stops all writes;
//! - a copy replaces a record only if it matches the checksum that this server stored for it;
//! - a server does not discard its table while that may hold the only intact copy of a record.

pub(crate) mod comparison;
pub(crate) mod detached;
pub(crate) mod fetch;
mod message;
pub(crate) mod rebuild;
pub(crate) mod scrub;

use std::time::Duration;

pub(crate) use self::message::{Message, RecordCopy};

/// The intervals and sizes of scrubbing, repair and hash comparison.
#[derive(Clone, Copy, Debug)]
pub struct IntegrityOptions {
    /// The time between the starts of two passes over all stored data. `None` disables periodic
    /// passes; damage that a read finds is still repaired.
    pub scrub_interval: Option<Duration>,
    /// The time between two comparisons of the members' records. State hashes are compared at least
    /// once a minute. `None` disables both.
    pub comparison_interval: Option<Duration>,
    /// The time after which an unanswered request is repeated. Other timeouts are multiples of it.
    pub retry_interval: Duration,
    /// The bytes that one step of scrubbing or hashing reads.
    pub slice_size_bytes: usize,
}

impl Default for IntegrityOptions {
    fn default() -> Self {
        const DAY: Duration = Duration::from_secs(24 * 60 * 60);
        Self {
            scrub_interval: Some(DAY),
            comparison_interval: Some(DAY),
            retry_interval: Duration::from_millis(500),
            slice_size_bytes: 256 << 10,
        }
    }
}

impl IntegrityOptions {
    /// The time after which a record counts as having no intact copy. It allows for a peer to
    /// reconnect and to checkpoint the record.
    #[must_use]
    pub(crate) fn repair_timeout(&self) -> Duration {
        self.retry_interval * 20
    }

    /// The time between two checks for deleted or replaced files. It is much shorter than
    /// `scrub_interval`, because their data is lost when the process ends.
    pub(crate) fn file_check_interval(&self) -> Duration {
        self.retry_interval * 5
    }

    /// The time for which a query or a watch waits for a repair, before it fails so that its client
    /// can try another server.
    pub(crate) fn query_timeout(&self) -> Duration {
        self.retry_interval * 4
    }
}

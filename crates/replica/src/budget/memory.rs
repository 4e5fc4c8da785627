//! The memory budget: the share of a server's memory limit that each cache, queue and window may
//! use, and the response to a shortage.
//!
//! The shares exceed the limit in total, because no load fills them all, and because several hold
//! the same bytes. [`MemoryPressure`] covers the remainder, and the uses that have no share.
//!
//! Invariants:
//! - a size never exceeds its default, and never shrinks as the limit grows;
//! - nothing here rejects a committed entry, or changes its result.

use std::time::Duration;

use kvraft_kv::Footprint;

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
    /// The log window, the overlay, unfinished queries, one pool of watch events, or the flight
    /// recorder's buffer.
    Backlog,
    /// Each pool of client requests.
    Requests,
    /// Unread responses, or the keys that one range copies.
    Responses,
    /// The frames that wait to be sent on one connection to a peer.
    PeerQueue,
    /// The frames from all peers that wait to be processed.
    PeerInbox,
    /// A journal segment, which recovery reads whole.
    Segment,
    /// The records that a memtable covers. Its keys may take an eighth of that.
    IndexedRecords,
    /// The number of changes in a memtable. Each permitted change costs about 500 bytes in total,
    /// across three memtables and a flush.
    IndexedChanges,
}

/// The closeness of a process to its memory limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum MemoryPressure {
    /// Less than 75 % is in use.
    #[default]
    Low,
    /// At least 75 % is in use. Caches shrink.
    High,
    /// At least 85 % is in use. New connections are limited, and writes that add data are delayed.
    Critical,
    /// As `Critical`, and state that cannot be evicted takes a third of the limit. Writes that add
    /// data are rejected.
    Exhausted,
}

/// A server's memory limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    limit_bytes: u64,
}

/// The gateway needs this much to receive and parse a request of the default maximum size.
const REQUESTS_BYTES_MIN: u64 = 12 << 20;

/// The number of additional connections accepted during a shortage, so that an operator can still
/// inspect the server and delete data.
const CONNECTION_COUNT_MIN: usize = 128;

/// Long enough for queues to drain, and for the allocator to return their memory.
const WRITE_DELAY_MAX: Duration = Duration::from_secs(1);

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
            MemoryShare::IndexedRecords | MemoryShare::PeerInbox => limit / 4,
            MemoryShare::Responses | MemoryShare::Segment | MemoryShare::PeerQueue => limit / 8,
            MemoryShare::Requests => (limit / 16).max(REQUESTS_BYTES_MIN),
            MemoryShare::Backlog => limit / 16,
            MemoryShare::Cache | MemoryShare::Stage => limit / 32,
            MemoryShare::Batch => limit / 64,
            MemoryShare::IndexedChanges => limit / 4096,
        }
    }

    /// The smaller of `default` and the share.
    #[must_use]
    pub fn cap(self, default: usize, share: MemoryShare) -> usize {
        usize::try_from(self.size_of(share)).unwrap_or(usize::MAX).min(default)
    }

    /// The pressure on a process that uses `used_bytes`, of which `state_bytes` cannot be evicted.
    #[must_use]
    pub fn pressure(self, used_bytes: u64, state_bytes: u64) -> MemoryPressure {
        match used_bytes / (self.limit_bytes / 100) {
            ..75 => MemoryPressure::Low,
            75..85 => MemoryPressure::High,
            _ if state_bytes < self.limit_bytes / 3 => MemoryPressure::Critical,
            _ => MemoryPressure::Exhausted,
        }
    }
}

impl MemoryPressure {
    /// Whether to accept another client connection. `open_count` is the number of connections
    /// added during the shortage.
    #[must_use]
    pub fn admits_connection(self, open_count: usize) -> bool {
        self < Self::Critical || open_count < CONNECTION_COUNT_MIN
    }

    /// Whether to propose a write that has waited for `delay`, or `None` if it must wait longer.
    ///
    /// Only `Exhausted` rejects, because a deletion ends it. `Critical` can last indefinitely, for
    /// example if a program that embeds the server uses the memory.
    #[must_use]
    pub fn admits_write(self, footprint: Footprint, delay: Duration) -> Option<bool> {
        if self < Self::Critical || footprint != Footprint::Grows {
            return Some(true);
        }
        (delay >= WRITE_DELAY_MAX).then_some(self < Self::Exhausted)
    }
}

#[cfg(test)]
mod tests {
    use super::{MemoryPressure::*, *};

    #[test]
    fn pressure_follows_use_and_state() {
        let budget = MemoryBudget::new(100 << 20);
        for (used_mib, state_mib, expected) in
            [(74, 70, Low), (75, 0, High), (84, 80, High), (85, 33, Critical), (900, 34, Exhausted)]
        {
            assert_eq!(budget.pressure(used_mib << 20, state_mib << 20), expected);
        }
        assert_eq!(MemoryBudget::new(0).pressure(1 << 20, 0), Low);
        assert_eq!(MemoryBudget::new(u64::MAX).pressure(1 << 40, 1 << 40), Low);
    }

    #[test]
    fn operator_can_connect_and_delete_under_any_pressure() {
        assert!(Exhausted.admits_connection(100) && !Critical.admits_connection(1000));
        assert!(High.admits_connection(1000));
        for footprint in [Footprint::Shrinks, Footprint::Stays] {
            assert_eq!(Exhausted.admits_write(footprint, Duration::ZERO), Some(true));
        }
    }

    #[test]
    fn puts_are_delayed_and_rejected_only_when_state_fills_the_memory() {
        let after =
            |delay| [High, Critical, Exhausted].map(|it| it.admits_write(Footprint::Grows, delay));
        assert_eq!(after(Duration::ZERO), [Some(true), None, None]);
        assert_eq!(after(WRITE_DELAY_MAX), [Some(true), Some(true), Some(false)]);
    }
}

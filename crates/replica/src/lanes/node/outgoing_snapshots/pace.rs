//! The rate limit shared by all outgoing snapshots.
//!
//! Without it, a snapshot would be read and sent as fast as its recipient accepts it, and would
//! compete with client requests for the disk and network.
//!
//! Invariants:
//! - chunks are sent in FIFO order;
//! - in any interval of slightly over a second, the bytes sent exceed the rate by at most one
//!   chunk;
//! - the queue is bounded by the table lane, which reads more only when chunks are acknowledged.

use std::{collections::VecDeque, time::Duration};

use kvraft_base::{Instant, MemberId, blank};
use serde::{Deserialize, Serialize};

use crate::messages::SnapshotChunk;

/// The maximum idle time that is credited towards the next burst, so that a late timer costs no
/// throughput. Timers are normally late by less than this.
const CATCH_UP_TIME_MAX: Duration = Duration::from_millis(10);

/// A rate-limited queue of snapshot chunks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Pace {
    /// Bytes per second, at least 1.
    rate: u64,
    /// The earliest time to send the next chunk.
    free_at: Instant,
    waiting: VecDeque<(MemberId, SnapshotChunk)>,
}

impl Pace {
    pub(crate) fn new(rate: u64) -> Self {
        Self { rate: rate.max(1), free_at: Instant::ZERO, waiting: VecDeque::new() }
    }

    pub(crate) fn with_blank_payloads(&self) -> Self {
        let mut copy = self.clone();
        for (_, chunk) in &mut copy.waiting {
            chunk.bytes = blank::zeroes(chunk.bytes.len());
        }
        copy
    }

    pub(crate) fn push(&mut self, to: MemberId, chunk: SnapshotChunk) {
        self.waiting.push_back((to, chunk));
    }

    /// Takes the next chunk, if the rate limit allows it.
    pub(crate) fn pop(&mut self, now: Instant) -> Option<(MemberId, SnapshotChunk)> {
        if now < self.free_at {
            return None;
        }
        let (to, chunk) = self.waiting.pop_front()?;
        // Unused time counts only up to a limit, so that a pause is not followed by a large burst.
        let idle_since = Instant(now.0.saturating_sub(nanoseconds(CATCH_UP_TIME_MAX)));
        let cost = (chunk.bytes.len() as u64).saturating_mul(NANOSECONDS) / self.rate;
        self.free_at = self.free_at.max(idle_since) + Duration::from_nanos(cost);
        Some((to, chunk))
    }

    /// The earliest time to send the next chunk.
    pub(crate) fn deadline(&self) -> Instant {
        if self.waiting.is_empty() { Instant::NEVER } else { self.free_at }
    }

    /// Whether chunks for this follower are queued.
    pub(crate) fn is_waiting(&self, to: MemberId) -> bool {
        self.waiting.iter().any(|(waiting, _)| *waiting == to)
    }

    /// Drops the queued chunks for this follower.
    pub(crate) fn forget(&mut self, to: MemberId) {
        self.waiting.retain(|(waiting, _)| *waiting != to);
    }
}

const NANOSECONDS: u64 = 1_000_000_000;

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

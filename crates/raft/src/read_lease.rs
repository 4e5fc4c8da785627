//! The leader's read lease: a leader that a majority confirmed recently serves reads without
//! another heartbeat round (Ongaro 2014, §6.4.1). It is unrelated to client leases.
//!
//! A voter that receives a leader's message elects no other leader for an election timeout. Until
//! that time has passed at a majority, no other leader can commit anything. The leader counts from
//! when it sent the acknowledged heartbeat, which is before any voter received it, and subtracts
//! the maximum clock drift.
//!
//! Assumptions:
//! - clock rates differ by at most the configured bound, and all servers have the same election
//!   timeout and read lease setting;
//! - the monotonic clock or the wall clock counts the time for which a machine is suspended.
//!
//! Invariants:
//! - only a round sent after the last invalidation extends the read lease;
//! - after a successor was asked to campaign, there is no read lease for the rest of the term,
//!   because that message or the resulting vote requests may arrive at any later time.

use std::{collections::VecDeque, time::Duration};

use kvraft_base::Instant;
use serde::{Deserialize, Serialize};

/// Settings for the read lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseReads {
    /// Greatest difference in rate between any two clocks of the group, in parts per million.
    pub drift_ppm_max: u32,
    /// A safety margin that is subtracted from the read lease in addition to the drift.
    pub margin: Duration,
}

impl LeaseReads {
    /// The read lease's duration, counted from sending the heartbeat, or `None` if drift and margin
    /// exceed the election timeout.
    #[must_use]
    pub(crate) fn length(&self, election_timeout: Duration) -> Option<Duration> {
        let drift = election_timeout * self.drift_ppm_max / 1_000_000 + Duration::from_nanos(1);
        election_timeout.checked_sub(drift)?.checked_sub(self.margin)
    }
}

/// A leader's read lease. Without [`LeaseReads`], no heartbeat round is recorded and the lease is
/// never valid.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct ReadLease {
    /// Rounds that are not confirmed yet, by number, and when each was sent. Oldest first.
    sent: VecDeque<(u64, Instant)>,
    until: Instant,
    /// Whether the read lease is disabled for the rest of the term.
    is_disabled: bool,
    /// The wall clock minus the monotonic clock, as of their last divergence.
    wall_offset_ms: i64,
}

impl ReadLease {
    /// Records that heartbeat `round` is sent.
    pub(crate) fn start_round(&mut self, round: u64, now: Instant) {
        if self.is_disabled {
            return;
        }
        if self.sent.len() == ROUND_COUNT_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((round, now));
    }

    /// Extends the read lease after a majority has acknowledged rounds up to `round`.
    pub(crate) fn confirm(&mut self, round: u64, length: Duration) {
        while let Some((_, sent_at)) = self.sent.pop_front_if(|sent| sent.0 <= round) {
            self.until = self.until.max(sent_at + length);
        }
    }

    /// The time at which the read lease expires.
    pub(crate) fn until(&self) -> Instant {
        self.until
    }

    /// Invalidates the read lease. Only rounds sent from now on renew it.
    pub(crate) fn invalidate(&mut self) {
        self.sent.clear();
        self.until = Instant::ZERO;
    }

    /// Invalidates the read lease if the clocks have diverged, because the monotonic clock may have
    /// stopped meanwhile. A false alarm costs one heartbeat round.
    pub(crate) fn compare_clocks(&mut self, now: Instant, wall_ms: u64) {
        let offset_ms = wall_ms.wrapping_sub(now.0 / 1_000_000).cast_signed();
        if offset_ms.abs_diff(self.wall_offset_ms) > ROUNDING_MS {
            self.wall_offset_ms = offset_ms;
            self.invalidate();
        }
    }

    /// Disables the read lease for this term, because another leader may be elected at any time.
    pub(crate) fn disable(&mut self) {
        self.invalidate();
        self.is_disabled = true;
    }
}

/// The maximum number of unconfirmed heartbeat rounds that are tracked. Confirming an older round
/// would barely extend the read lease.
const ROUND_COUNT_MAX: usize = 64;

/// The apparent divergence of two clocks that are rounded to milliseconds.
const ROUNDING_MS: u64 = 1;

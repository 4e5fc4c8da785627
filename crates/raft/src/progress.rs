//! A leader's replication state for one follower.
//!
//! In the probe state, one small Append at a time searches for the common prefix. In the replicate
//! state, entries are pipelined. In the snapshot state, the follower needs entries that the journal
//! has released.
//!
//! Invariants:
//! - `matched` is durable at the follower and never past the leader's log;
//! - `matched <= sent` outside of a search;
//! - Appends in flight are bounded in count and in bytes;
//! - the Appends in flight carry either only new entries or only old entries for catching up,
//!   because the two kinds use different connections and must not overtake each other.
//!
//! The leader does the sending.

use std::{collections::VecDeque, time::Duration};

use kvraft_base::{Index, Instant, Position};
use serde::{Deserialize, Serialize};

use crate::{Config, PeerState};

/// A leader's replication state for one follower.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// Greatest position known to match and to be durable at the follower.
    pub(crate) matched: Position,
    /// The `prev` position of the next Append.
    pub(crate) sent: Position,
    /// The highest commit index sent to the follower.
    pub(crate) sent_commit: Index,
    /// The time of the follower's last response in this term.
    pub(crate) last_contact: Instant,
    /// The highest heartbeat round that the follower has acknowledged.
    pub(crate) answered_round: u64,
    /// The heartbeat round in which `matched` last advanced. If a response to a later round reports
    /// a lower index, the follower has restarted or lost entries.
    pub(crate) matched_round: u64,
    /// For a removed member, the time until which the leader keeps replicating to it, so that it
    /// learns of its removal.
    pub(crate) send_until: Option<Instant>,
    pub(crate) state: State,
}

/// The replication state of a follower.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum State {
    Probe(Search),
    Replicate { inflight: Inflight, fetch: Option<u64> },
    Snapshot { retry_at: Option<Instant> },
}

impl Progress {
    /// Assumes that the follower has the log up to `last`, until it rejects an Append.
    pub(crate) fn new(last: Position, now: Instant) -> Self {
        Self {
            matched: Position::ZERO,
            sent: last,
            sent_commit: Index::ZERO,
            last_contact: now,
            answered_round: 0,
            matched_round: 0,
            send_until: None,
            state: State::Probe(Search::new(Index::ZERO, last.index.next())),
        }
    }

    pub(crate) fn peer_state(&self) -> PeerState {
        match self.state {
            State::Probe(_) => PeerState::Probe,
            State::Replicate { .. } => PeerState::Replicate,
            State::Snapshot { .. } => PeerState::Snapshot,
        }
    }

    /// Records that the follower has the log up to `matched`, as of heartbeat `round`.
    pub(crate) fn record_match(&mut self, matched: Position, round: u64) {
        if self.matched.index < matched.index {
            self.matched = matched;
            self.matched_round = round;
        }
    }

    /// Starts pipelining after `from`, which is known to match.
    pub(crate) fn become_replicating(&mut self, from: Position) {
        self.sent = from;
        self.state = State::Replicate { inflight: Inflight::default(), fetch: None };
    }

    /// Enters the probe state, starting at the last position that is known to match.
    pub(crate) fn become_probing(&mut self) {
        self.sent = self.matched;
        let low = self.matched.index;
        self.state = State::Probe(Search::new(low, low.next()));
    }

    /// Starts probing at `position`, the oldest position from which entries can be sent.
    pub(crate) fn become_probing_at(&mut self, position: Position) {
        let low = self.matched.index.min(position.index);
        self.sent = position;
        self.state = State::Probe(Search::new(low, position.index.next()));
    }

    /// Resets the progress of a follower that has lost entries.
    pub(crate) fn reset(&mut self, last: Position) {
        *self = Self {
            last_contact: self.last_contact,
            answered_round: self.answered_round,
            send_until: self.send_until,
            ..Self::new(last, self.last_contact)
        };
    }
}

/// A search for the end of the common prefix, in O(log n) round trips whatever the terms are.
///
/// The hint in a follower's rejection lets the leader skip whole terms. That gains little if the
/// terms of the two logs interleave, so successive rejections step back by 1, 2, 4, … entries from
/// the hint. After a match, a binary search narrows the gap until it is small enough to resend.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Search {
    /// An index at which the follower's log is known to match the leader's.
    low: Index,
    /// An index at and after which the leader's and the follower's logs are known to differ.
    /// Invariant: `low < high`.
    high: Index,
    conflict_count: u32,
    /// Whether probing has switched from stepping back to a binary search between `low` and `high`.
    bracketed: bool,
    /// The heartbeat round in which the pending probe was sent.
    waiting_since: Option<u64>,
    /// Whether a probe message was lost. Later probes then carry no entries, to stay small.
    lossy: bool,
}

/// The next step of the search for the point where a follower's log diverges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Probe whether the follower's log matches at this index.
    Probe(Index),
    /// The last index known to match is close enough to the divergence point, so the leader stops
    /// probing and replicates from that index.
    Found,
}

impl Search {
    pub(crate) fn new(low: Index, high: Index) -> Self {
        assert!(low < high, "the search range is empty");
        Self { low, high, conflict_count: 0, bracketed: false, waiting_since: None, lossy: false }
    }

    /// Whether the probe at `index` should carry entries. It does only if it is likely to match,
    /// and no earlier probe was lost.
    pub(crate) fn should_carry_entries(&self, index: Index) -> bool {
        !self.lossy && (self.conflict_count == 0 || index <= self.low)
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.waiting_since.is_some()
    }

    /// Records that a probe was sent after heartbeat `round`.
    pub(crate) fn wait(&mut self, round: u64) {
        self.waiting_since = Some(round);
    }

    /// Handles the response to heartbeat `round`. A probe sent before that round is presumed lost.
    pub(crate) fn on_heartbeat_answer(&mut self, round: u64) {
        if self.waiting_since.is_some_and(|since| since < round) {
            self.on_probe_lost();
        }
    }

    /// Gives up on the pending probe, so that the next one can be sent.
    pub(crate) fn on_probe_lost(&mut self) {
        if self.waiting_since.take().is_some() {
            self.lossy = true;
        }
    }

    pub(crate) fn high(&self) -> Index {
        self.high
    }

    /// Handles a follower's rejection of the probe at `rejected`, and returns the next index to
    /// probe. The leader's and the follower's logs differ at every index in `bound + 1..=rejected`,
    /// and match up to `matched`. They also match up to the follower's `commit`, but the follower
    /// can still lose the entries after `matched` in a crash.
    pub(crate) fn on_conflict(
        &mut self,
        rejected: Index,
        bound: Index,
        commit: Index,
        matched: Index,
    ) -> Index {
        assert!(matched < rejected, "the follower rejected an index that is known to match");
        self.waiting_since = None;
        self.conflict_count += 1;
        self.high = self.high.min(rejected).min(bound.next()).max(matched.next());
        if self.high <= self.low {
            self.low = matched;
        }
        self.low = self.low.max(commit.min(self.high.prev()));
        assert!(self.low < self.high, "the search range is empty");
        let step = 1u64.checked_shl(self.conflict_count - 1).unwrap_or(u64::MAX) - 1;
        let target = Index(self.high.prev().0.saturating_sub(step));
        // Switch to binary search if the next step back would reach `low`, which is known to match.
        self.bracketed |= target <= self.low;
        match self.bracketed {
            true if self.is_narrow() => self.low,
            true => self.middle(),
            false => target,
        }
    }

    /// Records that the follower's log matches at `index`, and returns the next step.
    pub(crate) fn on_match(&mut self, index: Index) -> Next {
        self.waiting_since = None;
        self.bracketed = true;
        self.low = self.low.max(index);
        if self.is_narrow() { Next::Found } else { Next::Probe(self.middle()) }
    }

    fn is_narrow(&self) -> bool {
        self.high.0.saturating_sub(self.low.0) <= GAP_COUNT_MAX
    }

    fn middle(&self) -> Index {
        Index(self.low.0 + (self.high.0 - self.low.0) / 2)
    }
}

/// The Appends in flight to one follower, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Inflight {
    appends: VecDeque<SentAppend>,
    size_bytes: usize,
    /// Set while the follower catches up on the bulk connection, which is separate from the one for
    /// heartbeats. Holds the last index that the follower received, and the time at which that
    /// index last advanced.
    catch_up: Option<(Index, Instant)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct SentAppend {
    /// The index of the Append's last entry.
    last: Index,
    size_bytes: usize,
    /// The leader's latest heartbeat round at the time this Append was sent.
    round: u64,
}

impl Inflight {
    pub(crate) fn has_room(&self, config: &Config) -> bool {
        self.appends.len() < config.inflight_count_max
            && self.size_bytes < config.inflight_bytes_max
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.appends.is_empty()
    }

    pub(crate) fn is_catching_up(&self) -> bool {
        self.catch_up.is_some()
    }

    /// Selects the connection for the next Append. Returns false while Appends are in flight on the
    /// other one, since a follower rejects Appends that arrive out of order.
    pub(crate) fn select_connection(&mut self, catch_up: bool, now: Instant) -> bool {
        if self.catch_up.is_some() == catch_up {
            return true;
        }
        if self.appends.is_empty() {
            self.catch_up = catch_up.then_some((Index::ZERO, now));
        }
        self.appends.is_empty()
    }

    pub(crate) fn add(&mut self, last: Index, size_bytes: usize, round: u64, now: Instant) {
        if let Some((_, moved_at)) = &mut self.catch_up
            && self.appends.is_empty()
        {
            *moved_at = now;
        }
        self.size_bytes += size_bytes;
        self.appends.push_back(SentAppend { last, size_bytes, round });
    }

    /// Removes the Appends that are acknowledged by `matched`.
    pub(crate) fn free(&mut self, matched: Index) {
        while let Some(flight) = self.appends.pop_front_if(|flight| flight.last <= matched) {
            self.size_bytes -= flight.size_bytes;
        }
    }

    /// Whether the oldest Append in flight is lost. It is if it was sent before heartbeat `round`,
    /// yet the follower's response to that heartbeat shows (in `received`) that the Append's last
    /// entry has not arrived. A lost acknowledgement needs no detection, since heartbeat responses
    /// also carry the durable index.
    ///
    /// During catch-up, Appends use the separate bulk connection and heartbeats can overtake them.
    /// An Append then counts as lost only after `timeout` without progress.
    pub(crate) fn is_lost(
        &mut self,
        round: u64,
        received: Index,
        now: Instant,
        timeout: Duration,
    ) -> bool {
        let Some(oldest) = self.appends.front() else { return false };
        let missing = oldest.round < round && received < oldest.last;
        let Some((seen, moved_at)) = &mut self.catch_up else { return missing };
        if *seen < received {
            (*seen, *moved_at) = (received, now);
        }
        // Scale the timeout with the Append's size, because the follower reports no progress while
        // a large Append is in transit.
        let periods = 1 + oldest.size_bytes / TRANSFER_BYTES_PER_PERIOD;
        let timeout = timeout.saturating_mul(u32::try_from(periods).unwrap_or(u32::MAX));
        missing && timeout <= now.since(*moved_at)
    }
}

/// For every this many bytes in an Append, the leader waits one more election timeout before it
/// considers the Append lost.
const TRANSFER_BYTES_PER_PERIOD: usize = 4 << 20;

/// Probing stops once the divergence point is narrowed to this many entries. They are resent
/// instead.
const GAP_COUNT_MAX: u64 = 64;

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
//! - the Appends in flight all use the same connection, so that they do not overtake each other;
//! - entries on the bulk connection are sent again only after the follower has rejected a later
//!   Append, never because of a timeout: on a slow link, they may take arbitrarily long;
//! - after a rejection, one entry is in flight until the follower accepts it. A follower that keeps
//!   dropping that entry receives it at most once per heartbeat round.
//!
//! The leader does the sending.

use std::collections::VecDeque;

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

    /// Whether Appends use the bulk connection.
    pub(crate) fn uses_bulk(&self) -> bool {
        matches!(&self.state, State::Replicate { inflight, .. } if inflight.uses_bulk())
    }

    /// Whether Appends are in flight on the bulk connection, and none has been rejected.
    pub(crate) fn has_bulk_backlog(&self) -> bool {
        let State::Replicate { inflight, .. } = &self.state else { return false };
        inflight.uses_bulk() && !inflight.is_empty() && !inflight.is_recovering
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
        // The follower has lost entries that matched earlier. Only `matched` is known to be
        // durable.
        if self.high <= self.low {
            self.low = matched;
        }
        self.low = self.low.max(commit.min(self.high.prev()));
        assert!(self.low < self.high, "the search range is empty");
        // Step back by 0, 1, 3, 7, … entries, because most conflicts are near the end of the log.
        let step = 1u64.checked_shl(self.conflict_count - 1).unwrap_or(u64::MAX) - 1;
        let target = Index(self.high.prev().0.saturating_sub(step));
        // Switch to binary search if the next step back would reach `low`, which is known to match.
        self.bracketed |= target <= self.low;
        if !self.bracketed {
            return target;
        }
        if self.is_narrow() { self.low } else { self.middle() }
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

/// Bounds the time for which one fetch delays the journal's writes, and the burst that follows.
const FETCH_SIZE_BYTES_MAX: usize = 4 << 20;

/// The Appends in flight to one follower, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Inflight {
    appends: VecDeque<SentAppend>,
    size_bytes: usize,
    /// Set if the Appends use the bulk connection, which is separate from the one for heartbeats.
    bulk: Option<BulkProgress>,
    /// Whether only one entry may be in flight, until it is acknowledged. After a loss, the
    /// connection may still hold many Appends that the follower will reject, and the follower may
    /// be dropping entries on purpose, for example on a full disk.
    is_recovering: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct BulkProgress {
    /// The last index that the follower has received.
    received: Index,
    /// The time of the last progress or check.
    since: Instant,
    /// Whether a check was sent since the last progress.
    is_checked: bool,
}

/// The conclusion from a heartbeat response about the oldest Append in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The Append has arrived, or is not overdue.
    OnTime,
    Lost,
    /// The Append is either lost or slow. An empty Append behind it decides that: the follower
    /// rejects it if there is a gap.
    NeedsCheck,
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
        self.appends.len() < self.count_max(config) && self.size_bytes < config.inflight_bytes_max
    }

    fn count_max(&self, config: &Config) -> usize {
        if self.is_recovering { 1 } else { config.inflight_count_max }
    }

    /// The size limit of the next Append. One entry always fits.
    pub(crate) fn append_size_bytes_max(&self, config: &Config) -> usize {
        if self.is_recovering { 1 } else { config.append_size_bytes_max }
    }

    /// The size limit of the next fetch: the free part of the in-flight window. A fetch waits for
    /// a journal sync, so one Append per fetch may not keep up with new writes.
    pub(crate) fn fetch_size_bytes_max(&self, config: &Config) -> usize {
        let append_bytes = self.append_size_bytes_max(config);
        let free_count = self.count_max(config).saturating_sub(self.appends.len());
        let free_bytes = config.inflight_bytes_max.saturating_sub(self.size_bytes);
        append_bytes
            .saturating_mul(free_count)
            .min(free_bytes)
            .min(FETCH_SIZE_BYTES_MAX)
            .max(append_bytes)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.appends.is_empty()
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    pub(crate) fn uses_bulk(&self) -> bool {
        self.bulk.is_some()
    }

    pub(crate) fn begin_recovery(&mut self) {
        self.is_recovering = true;
    }

    /// Whether a rejection can refer to the Appends in flight. During recovery, only a check can be
    /// rejected, so any rejection before one is stale.
    pub(crate) fn expects_rejection(&self) -> bool {
        !self.is_recovering || self.bulk.as_ref().is_some_and(|bulk| bulk.is_checked)
    }

    /// Selects the connection for the next Append. Returns false while Appends are in flight on the
    /// other one, since a follower rejects Appends that arrive out of order.
    pub(crate) fn select_connection(&mut self, uses_bulk: bool, now: Instant) -> bool {
        if self.appends.is_empty() {
            let progress = BulkProgress { received: Index::ZERO, since: now, is_checked: false };
            self.bulk = uses_bulk.then_some(progress);
        }
        self.uses_bulk() == uses_bulk
    }

    /// Makes the next heartbeat response trigger a check of overdue Appends on the bulk connection.
    pub(crate) fn check_soon(&mut self) {
        if let Some(bulk) = &mut self.bulk {
            bulk.since = Instant::ZERO;
            bulk.is_checked = false;
        }
    }

    pub(crate) fn add(&mut self, last: Index, size_bytes: usize, round: u64) {
        self.size_bytes += size_bytes;
        self.appends.push_back(SentAppend { last, size_bytes, round });
    }

    /// Removes the Appends that are acknowledged by `matched`.
    pub(crate) fn free(&mut self, matched: Index) {
        while let Some(flight) = self.appends.pop_front_if(|flight| flight.last <= matched) {
            self.size_bytes -= flight.size_bytes;
            self.is_recovering = false;
        }
    }

    /// Handles the follower's response to heartbeat `round`. The oldest Append is overdue if it was
    /// sent before that heartbeat, yet `received` shows that its last entry has not arrived. A lost
    /// acknowledgement needs no detection, since heartbeat responses also carry the durable index.
    ///
    /// On the control connection, an overdue Append is lost. On the bulk connection, the heartbeat
    /// may have overtaken it, so it is checked after a heartbeat interval without progress, and
    /// then once per election timeout.
    pub(crate) fn on_heartbeat_answer(
        &mut self,
        round: u64,
        received: Index,
        now: Instant,
        config: &Config,
    ) -> Delivery {
        let is_overdue =
            self.appends.front().is_some_and(|it| it.round < round && received < it.last);
        let Some(bulk) = &mut self.bulk else {
            return if is_overdue { Delivery::Lost } else { Delivery::OnTime };
        };
        if bulk.received < received {
            *bulk = BulkProgress { received, since: now, is_checked: false };
        }
        let wait =
            if bulk.is_checked { config.election_timeout } else { config.heartbeat_interval };
        if !is_overdue || now.since(bulk.since) < wait {
            return Delivery::OnTime;
        }
        bulk.since = now;
        bulk.is_checked = true;
        Delivery::NeedsCheck
    }
}

/// Probing stops once the divergence point is narrowed to this many entries. They are resent
/// instead.
const GAP_COUNT_MAX: u64 = 64;

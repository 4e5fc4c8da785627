//! The node's side of outgoing snapshots: retries, pacing, and journal retention for their
//! recipients.
//!
//! The journal stays pinned after a transfer ends. The log grows during the transfer, and the
//! follower reads those entries from the journal after the install. If the pin were released
//! immediately, a follower under steady load would fall behind the journal again and receive one
//! snapshot after another.
//!
//! A timeout cannot distinguish a lost chunk from one that is queued on a slow link. The leader
//! therefore sends a ping behind the chunks, whose response proves that the link holds none of
//! them. The ping is the query for cluster versions, because older releases would drop a new kind
//! of frame. It adds up to two round trips to the repair of a loss that only the timeout detects.
//!
//! Invariants:
//! - a timeout causes a retransmission only after that proof, so copies never accumulate;
//! - time on the link does not count against a follower that responds to heartbeats, up to
//!   [`TRANSIT_TIME_MAX`]. A new transfer would only queue behind the abandoned one;
//! - entries after the snapshot's position, or after the recipient's match index once that is
//!   higher, are retained until the recipient is up to date and replicating from memory, because
//!   entries in flight may be lost;
//! - a fully acknowledged transfer lasts as long as its recipient reports that it is installing.
//!   Abandoning it would release the journal, so the follower would need snapshot after snapshot;
//! - the journal is not pinned for a follower that makes no progress ([`PIN_TIMEOUT`], and the
//!   retry limit during the transfer), nor once it has grown by more than
//!   [`PINNED_GROWTH_BYTES_BASE`] plus twice the snapshot's size since the transfer began. Another
//!   snapshot is then cheaper than reading those entries.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use kvraft_base::{Index, Instant, MemberId, Position};
use serde::{Deserialize, Serialize};

use crate::messages::{SEQ_HELD, SnapshotChunk};

pub(crate) use pace::Pace;

mod pace;

/// The time without an acknowledgement after which chunks are overdue, and the interval of pings.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);

/// A large chunk's retransmission timeout grows by one [`RESEND_INTERVAL`] per this many bytes.
/// This gives the follower time to write it.
const TRANSFER_BYTES_PER_INTERVAL: usize = 64 << 10;

/// The most intervals that one timeout counts as below, so that a large chunk is retransmitted too.
const INTERVALS_PER_RESEND_MAX: u32 = 5;

/// The number of [`RESEND_INTERVAL`]s without progress after which a transfer is abandoned, until
/// Raft requests it again. They take half a minute, so a transfer survives a shorter disconnection.
const RESEND_COUNT_MAX: u32 = 60;

/// Like [`RESEND_COUNT_MAX`], for a follower that has the log but lacks the state. Until it has the
/// state, it accepts only as many further entries as fit in memory.
const RESEND_COUNT_MAX_STATE_ONLY: u32 = 10;

/// A bulk connection that delivers nothing for this long counts as broken, although the follower
/// responds to heartbeats. Its full queue takes this long at 28 kB/s.
const TRANSIT_TIME_MAX: Duration = Duration::from_secs(600);

/// The journal is no longer retained for a follower that has installed its snapshot and then makes
/// no progress for this long, because it may have failed permanently.
const PIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The leader stops retaining its journal for a follower once the journal has grown by this much
/// plus twice the snapshot's size. This constant is one or two seconds of full disk throughput, so
/// small snapshots succeed under any load.
const PINNED_GROWTH_BYTES_BASE: u64 = 256 << 20;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct OutgoingSnapshot {
    /// Whether the follower already has the log, so that its match index does not prove that it has
    /// the snapshot.
    state_only: bool,
    /// Whether the follower has reported that the snapshot's state is durable.
    is_installed: bool,
    /// The snapshot's position, once its view is open. The journal after it is retained.
    position: Option<Position>,
    begun_at: Instant,
    /// The number of the last acknowledged chunk.
    taken: Option<u64>,
    resend_at: Instant,
    resend_count: u32,
    /// The number of the last chunk sent.
    sent: Option<u64>,
    /// The number and size of each unacknowledged chunk, in order. Bounded by the send window.
    unacknowledged: VecDeque<(u64, usize)>,
    growth: Growth,
    /// While chunks may be on the link, the time at which one was last sent or acknowledged.
    in_transit_since: Option<Instant>,
}

/// The journal's growth since a transfer began, and the snapshot's size. Together they determine
/// when a new snapshot is cheaper than retaining the journal.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Growth {
    journal_bytes: u64,
    snapshot_bytes: u64,
}

impl Growth {
    fn is_excessive(self) -> bool {
        PINNED_GROWTH_BYTES_BASE + 2 * self.snapshot_bytes < self.journal_bytes
    }
}

/// A follower that has received its snapshot and still needs the later entries from the journal.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Tail {
    /// The follower's match index.
    matched: Index,
    /// When `matched` last advanced.
    moved_at: Instant,
    growth: Growth,
}

impl OutgoingSnapshot {
    fn new(state_only: bool, now: Instant) -> Self {
        Self { state_only, begun_at: now, resend_at: now + RESEND_INTERVAL, ..Self::default() }
    }

    fn is_exhausted(&self) -> bool {
        let count_max =
            if self.state_only { RESEND_COUNT_MAX_STATE_ONLY } else { RESEND_COUNT_MAX };
        count_max < self.resend_count
    }

    /// Handles the expiry of the timer.
    fn on_timeout(&mut self, to: MemberId, is_responding: bool, now: Instant) -> Due {
        // A chunk that is still on a slow link is not lost, and a copy would only delay it more.
        let (due, interval_count) = match self.in_transit_since {
            Some(since) if is_responding && now.since(since) < TRANSIT_TIME_MAX => {
                (Due::Ping(to), 0)
            }
            Some(_) => (Due::Ping(to), 1),
            None => (Due::Resend(to), self.expected_intervals().min(INTERVALS_PER_RESEND_MAX)),
        };
        self.resend_count += interval_count;
        if self.is_exhausted() { Due::Abandon(to) } else { due }
    }

    /// The number of [`RESEND_INTERVAL`]s that the next acknowledgement may take.
    fn expected_intervals(&self) -> u32 {
        let size_bytes = self.unacknowledged.iter().map(|(_, size)| *size).max().unwrap_or(0);
        u32::try_from(1 + size_bytes / TRANSFER_BYTES_PER_INTERVAL).unwrap_or(u32::MAX)
    }

    /// Whether `seq` is a duplicate acknowledgement of the last chunk sent.
    fn has_all(&self, seq: u64) -> bool {
        self.taken == Some(seq) && self.sent == Some(seq)
    }

    /// The index after which the journal is retained for the recipient.
    fn pin(&self) -> Option<Index> {
        if self.growth.is_excessive() {
            return None;
        }
        self.position.map(|position| position.index)
    }
}

/// The action for a transfer whose timer has expired.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Due {
    Ping(MemberId),
    Resend(MemberId),
    Abandon(MemberId),
}

/// All outgoing transfers, and the followers that have just completed one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct OutgoingSnapshots {
    by_peer: BTreeMap<MemberId, OutgoingSnapshot>,
    tails: BTreeMap<MemberId, Tail>,
}

impl OutgoingSnapshots {
    /// Starts a transfer. Returns false if one to this follower is already in progress.
    pub(crate) fn begin(&mut self, to: MemberId, state_only: bool, now: Instant) -> bool {
        if self.by_peer.contains_key(&to) {
            return false;
        }
        // Keep retaining the journal for any earlier snapshot: if this request is stale, the
        // follower continues from that snapshot. Also, the new transfer retains no entries until it
        // has opened its view of the table.
        self.by_peer.insert(to, OutgoingSnapshot::new(state_only, now));
        true
    }

    /// Rejects a transfer to an unreachable follower. The snapshot would be stale by the time the
    /// follower returns, and would pin the table and the journal until then.
    pub(crate) fn refuse(&mut self, to: MemberId, now: Instant) {
        // Represent the rejection as a transfer whose last retry is overdue, so that all failures
        // reach Raft through one path.
        let refused = || OutgoingSnapshot {
            resend_at: now,
            resend_count: RESEND_COUNT_MAX,
            ..OutgoingSnapshot::new(false, now)
        };
        self.by_peer.entry(to).or_insert_with(refused);
    }

    /// Handles a follower's report that it lacks the start of this snapshot. Returns true if the
    /// transfer must restart. Reports about chunks sent before the last restart are ignored.
    pub(crate) fn restart(&mut self, to: MemberId, position: Position, now: Instant) -> bool {
        let Some(transfer) = self.by_peer.get_mut(&to) else { return false };
        let fits = transfer.position == Some(position);
        // The first chunk may be behind the reported one. If it is lost, it will be retransmitted.
        let is_starting = transfer.taken.is_none() && transfer.in_transit_since.is_some();
        if !fits || is_starting || now.since(transfer.begun_at) < RESEND_INTERVAL {
            return false;
        }
        *transfer = OutgoingSnapshot::new(transfer.state_only, now);
        true
    }

    pub(crate) fn on_opened(&mut self, to: MemberId, position: Position) {
        if let Some(transfer) = self.by_peer.get_mut(&to) {
            transfer.position = Some(position);
        }
    }

    /// Handles an acknowledgement. A duplicate does not count as progress unless it covers all
    /// chunks, in which case the follower is installing. It does postpone the retransmission,
    /// because the link is still delivering earlier copies.
    pub(crate) fn on_taken(&mut self, to: MemberId, position: Position, seq: u64, now: Instant) {
        if let Some(transfer) = self.by_peer.get_mut(&to)
            && transfer.position == Some(position)
            && seq < SEQ_HELD
        {
            if transfer.taken < Some(seq) || transfer.has_all(seq) {
                transfer.taken = Some(seq);
                transfer.resend_count = 0;
                while transfer.unacknowledged.pop_front_if(|(sent, _)| *sent <= seq).is_some() {}
            }
            transfer.resend_at = now + RESEND_INTERVAL * transfer.expected_intervals();
            transfer.in_transit_since = transfer.in_transit_since.and(Some(now));
        }
    }

    /// Handles the response to a ping: every chunk sent before `pinged_at` has arrived or is lost.
    pub(crate) fn on_pong(&mut self, to: MemberId, pinged_at: Instant, now: Instant) {
        if let Some(transfer) = self.by_peer.get_mut(&to)
            && transfer.in_transit_since.take_if(|since| *since < pinged_at).is_some()
        {
            // The time that the ping took was not available to the follower for writing the chunks.
            let timeout = RESEND_INTERVAL * transfer.expected_intervals();
            transfer.resend_at = now + now.since(pinged_at).min(timeout);
        }
    }

    /// Records that the follower's state includes this snapshot.
    pub(crate) fn on_installed(&mut self, to: MemberId, position: Position) {
        if let Some(transfer) = self.by_peer.get_mut(&to)
            && transfer.position == Some(position)
        {
            transfer.is_installed = true;
        }
    }

    /// Records a sent chunk and restarts the retransmission timer.
    pub(crate) fn on_sent(&mut self, to: MemberId, chunk: &SnapshotChunk, now: Instant) {
        if let Some(transfer) = self.by_peer.get_mut(&to)
            && transfer.position == Some(chunk.position)
        {
            // A retransmission does not add to the snapshot's size.
            if transfer.sent < Some(chunk.seq) {
                transfer.sent = Some(chunk.seq);
                transfer.growth.snapshot_bytes += chunk.bytes.len() as u64;
                transfer.unacknowledged.push_back((chunk.seq, chunk.bytes.len()));
            }
            let wait = RESEND_INTERVAL * transfer.expected_intervals();
            transfer.resend_at = transfer.resend_at.max(now + wait);
            transfer.in_transit_since = Some(now);
        }
    }

    /// Makes the unacknowledged chunks overdue after a reconnect.
    pub(crate) fn on_connected(&mut self, to: MemberId, now: Instant) {
        if let Some(transfer) = self.by_peer.get_mut(&to) {
            transfer.resend_at = transfer.resend_at.min(now);
        }
    }

    /// Ends a transfer. The journal stays pinned for a follower that received the snapshot.
    pub(crate) fn end(&mut self, to: MemberId, received: Option<Position>, now: Instant) {
        let Some(transfer) = self.by_peer.remove(&to) else { return };
        if let Some(position) = received {
            let tail = Tail { matched: position.index, moved_at: now, growth: transfer.growth };
            self.tails.insert(to, tail);
        }
    }

    pub(crate) fn on_written(&mut self, size_bytes: u64) {
        let transfers = self.by_peer.values_mut().map(|transfer| &mut transfer.growth);
        for growth in transfers.chain(self.tails.values_mut().map(|tail| &mut tail.growth)) {
            growth.journal_bytes += size_bytes;
        }
    }

    /// Whether any follower that received a snapshot may still need the journal.
    pub(crate) fn has_tails(&self) -> bool {
        !self.tails.is_empty()
    }

    /// Updates how much of the journal is retained (pinned) for each follower that received a
    /// snapshot, and stops retaining it where appropriate. `needs_from` returns a follower's match
    /// index if it still needs the journal after that index. `is_in_transit` reports responding
    /// followers whose next entries are still on the link.
    pub(crate) fn release_snapshot_pins(
        &mut self,
        now: Instant,
        is_in_transit: impl Fn(MemberId) -> bool,
        needs_from: impl Fn(MemberId) -> Option<Index>,
    ) {
        self.tails.retain(|peer, tail| {
            let Some(matched) = needs_from(*peer) else { return false };
            if tail.matched < matched {
                tail.matched = matched;
                tail.moved_at = now;
            }
            let timeout = if is_in_transit(*peer) { TRANSIT_TIME_MAX } else { PIN_TIMEOUT };
            now.since(tail.moved_at) < timeout && !tail.growth.is_excessive()
        });
    }

    /// Returns each recipient with its snapshot's position. A transfer is complete once the
    /// recipient's match index reaches that position. For a follower that already has the log, the
    /// position is returned only after it reports the install.
    pub(crate) fn peers(&self) -> Vec<(MemberId, Option<Position>)> {
        let position = |it: &OutgoingSnapshot| {
            if it.state_only && !it.is_installed { None } else { it.position }
        };
        self.by_peer.iter().map(|(peer, transfer)| (*peer, position(transfer))).collect()
    }

    /// The index after which the journal must be retained for a follower.
    pub(crate) fn pin(&self) -> Option<Index> {
        let transfers = self.by_peer.values().filter_map(OutgoingSnapshot::pin);
        transfers.chain(self.tails.values().map(|tail| tail.matched)).min()
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.by_peer.values().map(|t| t.resend_at).min().unwrap_or(Instant::NEVER)
    }

    /// Returns the transfers whose timer has expired, and removes the abandoned ones. `is_waiting`
    /// reports followers with chunks still queued locally, whose transfers are not overdue.
    pub(crate) fn due(
        &mut self,
        now: Instant,
        is_waiting: impl Fn(MemberId) -> bool,
        is_responding: impl Fn(MemberId) -> bool,
    ) -> Vec<Due> {
        let mut due = Vec::new();
        for (peer, transfer) in &mut self.by_peer {
            if now < transfer.resend_at {
                continue;
            }
            transfer.resend_at = now + RESEND_INTERVAL;
            if !is_waiting(*peer) {
                due.push(transfer.on_timeout(*peer, is_responding(*peer), now));
            }
        }
        self.by_peer.retain(|_, transfer| !transfer.is_exhausted());
        due
    }
}

#[cfg(test)]
mod tests;

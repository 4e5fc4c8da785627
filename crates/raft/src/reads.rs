//! Linearizable reads without log entries (ReadIndex; Ongaro 2014, §6.4).
//!
//! A read can be served at the commit index of its arrival once a majority has confirmed the leader
//! after that arrival. All reads that are waiting when a heartbeat is sent share its round.
//! A follower's reads need no round if that follower and the leader form a quorum.
//!
//! Invariants:
//! - a leader uses each round number once, and a term has one leader, so a response confirms
//!   exactly the rounds up to its own, even if it is duplicated or delayed;
//! - a round starts only after an entry of the leader's own term is committed, since its commit
//!   index may lag behind its predecessor's until then (§6.4);
//! - a follower's request ids (contexts) only grow, and a response serves only reads that arrived
//!   before its request was sent.
//!
//! `read_lease` decides whether the leader's lease makes a round unnecessary.

use std::collections::VecDeque;

use kvraft_base::{Index, Instant, MemberId, Ticket};
use serde::{Deserialize, Serialize};

/// A local or forwarded read that waits for a read index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Reader {
    Local(Ticket),
    Remote { member: MemberId, context: u64 },
}

/// Reads at a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct LeaderReads {
    /// Reads that are not yet assigned to a heartbeat round.
    waiting: Vec<Reader>,
    /// Unconfirmed heartbeat rounds, oldest first. Round numbers and read indexes increase.
    rounds: VecDeque<Round>,
    count: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Round {
    number: u64,
    index: Index,
    readers: Vec<Reader>,
}

impl LeaderReads {
    pub(crate) fn has_room(&self) -> bool {
        self.count < WAITING_COUNT_MAX
    }

    pub(crate) fn push(&mut self, reader: Reader) {
        self.count += 1;
        self.waiting.push(reader);
    }

    /// Removes the waiting reads, to serve them without a heartbeat round.
    pub(crate) fn take_waiting(&mut self) -> Vec<Reader> {
        self.count -= self.waiting.len();
        std::mem::take(&mut self.waiting)
    }

    /// Whether to send an extra heartbeat for waiting reads. With too many rounds in flight, they
    /// wait for the next regular one.
    pub(crate) fn wants_round(&self) -> bool {
        !self.waiting.is_empty() && self.rounds.len() < ROUND_COUNT_MAX
    }

    /// Assigns the waiting reads to heartbeat round `number`, at commit index `index`.
    pub(crate) fn start_round(&mut self, number: u64, index: Index) {
        if self.waiting.is_empty() {
            return;
        }
        if let Some(newest) = self.rounds.back() {
            assert!(newest.number < number, "round numbers must increase");
            assert!(newest.index <= index, "the commit index must not decrease");
        }
        let readers = std::mem::take(&mut self.waiting);
        self.rounds.push_back(Round { number, index, readers });
    }

    /// Returns the reads of all rounds up to `number`, which a majority has acknowledged.
    pub(crate) fn confirm(&mut self, number: u64) -> Vec<(Reader, Index)> {
        let mut served = Vec::new();
        while let Some(round) = self.rounds.pop_front_if(|round| round.number <= number) {
            served.extend(round.readers.into_iter().map(|reader| (reader, round.index)));
        }
        self.count -= served.len();
        served
    }

    /// All pending reads, in order of arrival.
    pub(crate) fn into_readers(self) -> impl Iterator<Item = Reader> {
        self.rounds.into_iter().flat_map(|round| round.readers).chain(self.waiting)
    }
}

/// Reads that a follower forwards to its leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct ForwardedReads {
    waiting: Vec<Ticket>,
    /// Pending read index requests, oldest first: the request id (context), the local commit index
    /// when it was sent, and its reads. Ids increase, and a later response also serves earlier
    /// requests.
    asked: VecDeque<(u64, Index, Vec<Ticket>)>,
    asked_at: Instant,
    last_context: u64,
    count: usize,
}

impl ForwardedReads {
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) fn has_room(&self) -> bool {
        self.count < WAITING_COUNT_MAX
    }

    pub(crate) fn push(&mut self, ticket: Ticket) {
        self.count += 1;
        self.waiting.push(ticket);
    }

    /// The time at which an unanswered request is retried, with a new request id.
    pub(crate) fn resend_at(&self, interval: std::time::Duration) -> Instant {
        if self.asked.is_empty() { Instant::NEVER } else { self.asked_at + interval }
    }

    /// Makes the unanswered requests due, because they may be lost.
    pub(crate) fn resend(&mut self) {
        self.asked_at = Instant::ZERO;
    }

    pub(crate) fn is_due(&self, now: Instant, interval: std::time::Duration) -> bool {
        let may_ask = !self.waiting.is_empty() && self.asked.len() < ROUND_COUNT_MAX;
        may_ask || self.resend_at(interval) <= now
    }

    /// Assigns the waiting reads to a read index request with the id `context`. `commit` is the
    /// local commit index.
    pub(crate) fn ask(&mut self, now: Instant, context: u64, commit: Index) {
        assert!(self.last_context < context, "read contexts must increase");
        self.last_context = context;
        self.asked_at = now;
        if !self.waiting.is_empty() {
            self.asked.push_back((context, commit, std::mem::take(&mut self.waiting)));
        }
    }

    /// Returns the lowest valid read index for a response to request `context`. That is this
    /// server's commit index when it sent the newest pending request whose id is at most `context`.
    pub(crate) fn commit_when_asked(&self, context: u64) -> Index {
        if self.last_context < context {
            // This id was not issued since startup, so the request predates a restart.
            return Index::ZERO;
        }
        let served = self.asked.iter().rev().find(|asked| asked.0 <= context);
        served.map_or(Index::ZERO, |asked| asked.1)
    }

    /// Removes and returns the reads of all read index requests with an id up to `context`.
    pub(crate) fn answer(&mut self, context: u64) -> Vec<Ticket> {
        if self.last_context < context {
            return Vec::new();
        }
        let mut served = Vec::new();
        while let Some((_, _, tickets)) = self.asked.pop_front_if(|asked| asked.0 <= context) {
            served.extend(tickets);
        }
        self.count -= served.len();
        served
    }

    /// Removes and returns all pending reads, in order of arrival.
    pub(crate) fn take_all(&mut self) -> Vec<Ticket> {
        self.count = 0;
        let asked = std::mem::take(&mut self.asked);
        let mut tickets: Vec<Ticket> = asked.into_iter().flat_map(|(_, _, t)| t).collect();
        tickets.append(&mut self.waiting);
        tickets
    }
}

/// The maximum number of heartbeat rounds or forwarded read index requests in flight. Later reads
/// wait for a response or a regular heartbeat.
const ROUND_COUNT_MAX: usize = 16;

/// Reads that may wait at one server; further ones are refused as busy.
const WAITING_COUNT_MAX: usize = 65_536;

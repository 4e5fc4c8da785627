//! What travels between two servers' nodes, inside the transport's own framing.
//!
//! Little-endian, versioned by the transport's handshake, bounded; garbage is an error, not a
//! panic.

use bytes::Bytes;
use kvraft_base::{Index, MemberId, Members, Position, Term, Ticket};
use kvraft_kv::{LeaseTime, RequestLimits, Versions};
use kvraft_raft::{Change, ChangeError, Message};
use serde::{Deserialize, Serialize};

mod codec;
mod refusal;
#[cfg(test)]
mod tests;

pub(crate) use codec::{
    CHUNK_HEAD_BYTES, changes_size_bytes, decode_changes, encode_changes, message_size_bytes_max,
};

/// One frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// Consensus messages of one turn, in order.
    Raft(Vec<Message>),
    /// A client's command, passed on to the leader. Each attempt leaves once.
    Forward {
        /// Names the attempt in the answer.
        attempt: Attempt,
        /// An encoded command.
        command: Bytes,
    },
    /// A client's request for other members, passed on to the leader. Each attempt leaves once.
    ForwardChange {
        /// Names the attempt in the answer.
        attempt: Attempt,
        /// All or none of them are to be made.
        changes: Vec<Change>,
    },
    /// A client's question about a lease, passed on to the leader. Each attempt leaves once.
    ForwardLease {
        /// Names the attempt in the answer.
        attempt: Attempt,
        /// What is asked.
        ask: LeaseAsk,
    },
    /// The leader's answer; `None` if the lease does not exist, or has ended.
    LeaseTold {
        /// The attempt.
        attempt: Attempt,
        /// How much time it has.
        told: Option<LeaseTime>,
    },
    /// The change that was passed on is over: committed, and not joint any more.
    ChangeDone {
        /// The attempt.
        attempt: Attempt,
        /// The entry of `members`: that of the change, or a later one.
        index: Index,
        /// The configuration in force.
        members: Members,
    },
    /// What was passed on was not appended and never will be by this attempt.
    ForwardRefused {
        /// The attempt.
        attempt: Attempt,
        /// Why.
        reason: ForwardRefusal,
    },
    /// What was passed on was appended, and its sender leads no more: nobody knows what becomes of
    /// it.
    ForwardLost {
        /// The attempt.
        attempt: Attempt,
    },
    /// A leader asks which cluster versions the receiver knows.
    VersionsWanted {
        /// Named in the answer.
        round: Round,
    },
    /// The answer.
    Versions {
        /// The leader's.
        round: Round,
        /// What the sender knows.
        versions: Versions,
    },
    /// Who the sender is, and what it knows of the receiver. Earlier builds drop it.
    Greeting(Greeting),
    /// Whether the sender has room. Said again as long as it has none.
    Room {
        /// The sender is a voter over its quota, or the quorum needs its nearly full disk. No
        /// command that writes a value should enter the log.
        refuses_growth: bool,
    },
    /// The sender's health, repeated while any member is degraded. Earlier builds drop it.
    Health(Health),
    /// The request limits that the sender is configured with, for the leader.
    Limits(RequestLimits),
    /// Part of a snapshot.
    SnapshotChunk(SnapshotChunk),
    /// A part has arrived, and all before it: the acknowledgement.
    SnapshotTaken {
        /// The snapshot.
        position: Position,
        /// Chunk number; the greatest there is once nothing is missing any more.
        seq: u64,
    },
    /// A part has arrived of a snapshot whose beginning is not there: the receiver has restarted,
    /// or has thrown away what it had.
    SnapshotUnknown {
        /// The snapshot.
        position: Position,
    },
}

/// Names one passing on of one command or change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Attempt {
    /// The life of the server that asks: an answer to an earlier one is for nobody.
    pub incarnation: u64,
    /// That server's ticket.
    pub ticket: Ticket,
    /// Never used twice in a life. What was refused may be passed on again, and a late
    /// answer to the first attempt says nothing of the second.
    pub number: u64,
}

/// Asks how much time a lease has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseAsk {
    /// Which.
    pub lease: i64,
    /// Keep it alive: it has all of its time again.
    pub renew: bool,
}

/// What servers tell each other when they meet: by it they notice disks that were replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Greeting {
    /// The sender's data directory.
    pub directory: u64,
    /// Tells the sender's state from every other one that ever began; 0 as long as it has none.
    pub founding: u64,
    /// The sender has neither voted nor logged anything.
    pub is_new: bool,
    /// The receiver's data directory, as the sender has durably noted it; 0: it has not.
    pub knows: u64,
    /// The last entry that the receiver has said to have on its disk.
    pub confirmed: Position,
    /// The sender waits for a greeting in return.
    pub wants_answer: bool,
}

/// Names one round of a leader's questions: an answer to an earlier one says nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Round {
    /// The life of the server that asks.
    pub incarnation: u64,
    /// Never used twice in a life.
    pub number: u64,
}

/// Why what was passed on was not appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ForwardRefusal {
    /// Too much is waiting there already.
    Busy,
    /// The asked server does not lead.
    NotLeader {
        /// Who does, as far as it knows.
        leader: Option<MemberId>,
    },
    /// It is over the size limit.
    TooLarge,
    /// The asked server is missing a part of its log and knows no leader.
    LogIncomplete,
    /// What arrived is no command.
    Malformed,
    /// Another change of members is under way.
    ChangePending {
        /// Its entry.
        index: Index,
    },
    /// The leader has only just been elected, and changes no members yet.
    TermNotCommitted,
    /// The wanted configuration cannot be.
    Change(ChangeError),
}

/// In [`Frame::SnapshotTaken`]: the receiver's state is durable and holds the snapshot, or more.
pub(crate) const SEQ_INSTALLED: u64 = u64::MAX;

/// Part of a snapshot, as the store exported it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// Term of the sending leader.
    pub term: Term,
    /// What the whole snapshot contains.
    pub position: Position,
    /// Number of this chunk, from 0.
    pub seq: u64,
    /// Checksummed by the store.
    #[serde(with = "kvraft_base::blank::field")]
    pub bytes: Bytes,
}

/// Whether a member can take over from a degraded one. The values are those on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    /// The member replicates and applies entries.
    Healthy = 0,
    /// The member has not known a leader for several election timeouts.
    Leaderless = 1,
    /// The member's disk is nearly full.
    DiskLow = 2,
    /// The member has a [`Stall`](crate::Stall).
    Stalled = 3,
}

impl Health {
    pub(crate) const ALL: [Self; 4] =
        [Self::Healthy, Self::Leaderless, Self::DiskLow, Self::Stalled];

    /// Whether the member has a fault of its own.
    pub(crate) fn is_degraded(self) -> bool {
        matches!(self, Self::DiskLow | Self::Stalled)
    }
}

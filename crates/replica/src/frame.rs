//! Messages between the nodes of two servers, carried inside the transport's own framing.
//!
//! Frames are little-endian, bounded in size, and versioned by the transport's handshake. Malformed
//! input yields an error, never a panic.

use bytes::Bytes;
use kvraft_base::{Index, LeaseId, MemberId, Members, Position, Term, Ticket};
use kvraft_kv::{LeaseTime, RequestLimits, Versions};
use kvraft_raft::{Change, ChangeError, Message};
use serde::{Deserialize, Serialize};

mod codec;
mod refusal;
#[cfg(test)]
mod tests;

pub(crate) use codec::{
    CHUNK_HEAD_BYTES, changes_size_bytes, decode_changes, decode_lease_time, encode_changes,
    encode_lease_time, message_size_bytes_max,
};

/// A message between two nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// Consensus messages of one turn, in order.
    Raft(Vec<Message>),
    /// A client's command, forwarded to the leader. Each attempt is sent once.
    Forward {
        /// Identifies the attempt in the response.
        attempt: Attempt,
        /// An encoded command.
        command: Bytes,
    },
    /// A client's membership change, forwarded to the leader. Each attempt is sent once.
    ForwardChange {
        /// Identifies the attempt in the response.
        attempt: Attempt,
        /// The changes, applied atomically.
        changes: Vec<Change>,
    },
    /// A client's lease request, forwarded to the leader. Each attempt is sent once.
    ForwardLease {
        /// Identifies the attempt in the response.
        attempt: Attempt,
        ask: LeaseRequest,
    },
    /// The leader's response to a lease request.
    LeaseResponse {
        attempt: Attempt,
        /// The lease's TTL and remaining time, or `None` if it does not exist or has expired.
        told: Option<LeaseTime>,
    },
    /// The forwarded membership change is complete: committed and no longer joint.
    ChangeDone {
        attempt: Attempt,
        /// The index of the entry with `members`: that of the change, or a later one.
        index: Index,
        /// The effective configuration.
        members: Members,
    },
    /// The forwarded request was not appended, and this attempt never will be.
    ForwardRefused { attempt: Attempt, reason: ForwardRefusal },
    /// The forwarded request was appended, but the sender has since lost leadership. The outcome is
    /// unknown.
    ForwardLost { attempt: Attempt },
    /// A leader's query for the cluster versions that the receiver supports.
    VersionsWanted {
        /// Echoed in the response.
        round: Round,
    },
    /// The response to `VersionsWanted`.
    Versions {
        /// The round of the leader's query.
        round: Round,
        /// The versions that the sender supports.
        versions: Versions,
    },
    /// The sender's identity and its record of the receiver. Earlier builds drop this frame.
    DiskIdentity(DiskIdentity),
    /// The sender's disk space status. Repeated while the sender is short of space.
    Room {
        /// The sender is a voter over its quota, or the quorum needs its nearly full disk. No
        /// command that writes a value should enter the log.
        refuses_growth: bool,
    },
    /// The sender's health, repeated while any member is degraded. Earlier builds drop it.
    Health(Health),
    /// The request limits that the sender is configured with, for the leader.
    Limits(RequestLimits),
    /// A chunk of a snapshot.
    SnapshotChunk(SnapshotChunk),
    /// Acknowledges a snapshot chunk and all chunks before it.
    SnapshotTaken {
        position: Position,
        /// The chunk number, or `u64::MAX` once the snapshot is complete.
        seq: u64,
    },
    /// The receiver got a chunk of a snapshot whose start it lacks, because it restarted or
    /// discarded the earlier chunks.
    SnapshotUnknown { position: Position },
}

/// Identifies one attempt to forward a command or membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Attempt {
    /// The incarnation of the forwarding server. Responses to earlier incarnations are ignored.
    pub incarnation: u64,
    /// That server's ticket.
    pub ticket: Ticket,
    /// Unique within an incarnation. A rejected request may be forwarded again, and a late response
    /// to the first attempt does not apply to the second.
    pub number: u64,
}

/// A request for a lease's remaining time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseRequest {
    pub lease: LeaseId,
    /// Whether this is a keep-alive, which restores the full TTL.
    pub renew: bool,
}

/// The identity that servers exchange when they connect, used to detect replaced disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskIdentity {
    /// The id of the sender's data directory.
    pub directory: u64,
    /// The founding id, which distinguishes the sender's state from that of any other cluster. 0
    /// until it has one.
    pub founding: u64,
    /// The sender has neither voted nor logged anything.
    pub is_new: bool,
    /// The id of the receiver's data directory as persisted by the sender, or 0 if there is none.
    pub knows: u64,
    /// The last entry that the receiver has acknowledged as durable.
    pub confirmed: Position,
    /// Whether the sender expects a greeting in return.
    pub wants_answer: bool,
}

/// Identifies one round of a leader's version queries. Responses to earlier rounds are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Round {
    /// The leader's incarnation.
    pub incarnation: u64,
    /// Unique within an incarnation.
    pub number: u64,
}

/// The reason why a forwarded request was not appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ForwardRefusal {
    /// The receiver has too many pending requests.
    Busy,
    /// The receiver is not the leader.
    NotLeader {
        /// The leader known to the receiver, if any.
        leader: Option<MemberId>,
    },
    /// The request exceeds the size limit.
    TooLarge,
    /// The receiver is missing part of its log and knows no leader.
    LogIncomplete,
    /// The payload is not a valid command.
    Malformed,
    /// Another membership change is in progress.
    ChangePending {
        /// The index of the pending change.
        index: Index,
    },
    /// The leader was just elected and cannot change the membership yet.
    TermNotCommitted,
    /// The requested configuration is invalid.
    Change(ChangeError),
}

/// The `seq` in [`Frame::SnapshotTaken`] which means that the receiver's durable state includes the
/// snapshot.
pub(crate) const SEQ_INSTALLED: u64 = u64::MAX;

/// A chunk of a snapshot, as exported by the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// Term of the sending leader.
    pub term: Term,
    /// The last entry that the snapshot includes.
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

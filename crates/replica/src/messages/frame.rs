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
    /// Raft messages from one call of `Node::step`, in order.
    Raft(Vec<Message>),
    /// A client's command, forwarded to the leader.
    Forward {
        /// Identifies the attempt in the response.
        attempt: Attempt,
        /// Set from cluster version 12. Without it, the frame is never retransmitted.
        scope: Option<ForwardScope>,
        /// An encoded command.
        command: Bytes,
    },
    /// A client's membership change, forwarded to the leader. Never retransmitted.
    ForwardChange {
        /// Identifies the attempt in the response.
        attempt: Attempt,
        /// The changes, applied atomically.
        changes: Vec<Change>,
    },
    /// A client's lease request, forwarded to the leader. Never retransmitted.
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
        /// The index of the log entry that holds `members`: the change's own entry, or a later one.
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
    /// A greeting: the sender's data directory id, and the id it has stored for the receiver.
    /// Earlier builds drop this frame.
    DiskIdentity(DiskIdentity),
    /// The sender's disk space status. Repeated while the sender is short of space.
    Room {
        /// Whether all members should reject commands that write values. Set if the sender is a
        /// voter over its quota, or if its disk is nearly full and the quorum depends on it.
        refuses_growth: bool,
    },
    /// The disk space that the sender has for one deletion, or `None` once it has enough to delete
    /// all keys again. Repeated while it is short of space. Earlier builds drop it.
    DeletionLimit(Option<DeletionLimit>),
    /// The sender's health, repeated while any member is degraded. Earlier builds drop it.
    Health(Health),
    /// Notifies a degraded voter that the leader cannot commit without the degraded voters.
    /// Repeated while that holds. Earlier builds drop it.
    NeededForQuorum {
        /// The index of the leader's configuration. A voter with that index ignores the frame.
        configured: Index,
    },
    /// A follower's report of its configured request limits to the leader.
    Limits(RequestLimits),
    /// An encoded message of repair or hash comparison, which the node passes to another lane.
    /// Earlier builds drop it.
    Integrity(Bytes),
    /// A follower's report of its leader priority and readiness. When the leader sends this frame,
    /// it requests such a report. Earlier builds drop this frame.
    Priority {
        /// The sender's leader priority.
        priority: u8,
        /// Whether the sender could win an election and serve clients.
        is_ready: bool,
    },
    /// A chunk of a snapshot.
    SnapshotChunk(SnapshotChunk),
    /// Acknowledges a snapshot chunk and all chunks before it.
    SnapshotTaken {
        position: Position,
        /// The chunk number, or `u64::MAX` once the snapshot is complete.
        seq: u64,
    },
    /// A follower received a snapshot chunk but lacks the snapshot's start, because it restarted or
    /// discarded the earlier chunks.
    SnapshotUnknown { position: Position },
}

/// Identifies one attempt to forward a command or membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Attempt {
    /// The incarnation of the forwarding server. Responses to earlier incarnations are ignored.
    pub incarnation: u64,
    /// The request's id on the forwarding server.
    pub ticket: Ticket,
    /// The attempt's sequence number within the incarnation. A rejected request may be forwarded
    /// again, and this number keeps a late response from being matched to the newer attempt.
    pub number: u64,
}

/// Lets the leader append a forwarded command at most once, however often it is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardScope {
    /// The only term in which the attempt may be appended.
    pub term: Term,
    /// The lowest number of an attempt for which the sender still waits.
    pub(crate) floor: u64,
}

/// A request for a lease's remaining time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseRequest {
    pub lease: LeaseId,
    /// Whether this is a keep-alive, which restores the full TTL.
    pub renew: bool,
}

/// The greeting that servers exchange when they connect, to detect replaced disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskIdentity {
    /// The id of the sender's data directory.
    pub directory: u64,
    /// The sender's founding id, which distinguishes clusters with equal cluster ids. It is 0 until
    /// one has been assigned.
    pub founding: u64,
    /// Whether the sender has never voted and has an empty log.
    pub is_new: bool,
    /// The id of the receiver's data directory as persisted by the sender, or 0 if there is none.
    pub knows: u64,
    /// The last entry that the receiver has acknowledged as durable.
    pub confirmed: Position,
    /// Whether the sender expects a greeting in return.
    pub wants_answer: bool,
}

/// The disk space that a member has for one deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletionLimit {
    /// The space, in bytes.
    pub size_bytes: u64,
    /// The last entry whose deletions are accounted for.
    pub(crate) applied: Index,
}

/// Identifies one round of a leader's version queries. Responses to earlier rounds are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Round {
    /// The leader's incarnation.
    pub incarnation: u64,
    /// The round's sequence number within the incarnation.
    pub number: u64,
}

/// The reason why a forwarded request was not appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ForwardRefusal {
    /// The presumed leader has too many pending requests.
    Busy,
    /// The server that received the request is not the leader.
    NotLeader {
        /// The leader known to that server, if any.
        leader: Option<MemberId>,
    },
    /// The request exceeds the size limit.
    TooLarge,
    /// The server that received the request is missing part of its log and knows no leader.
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

/// A flag in the `seq` of a [`Frame::SnapshotTaken`] that marks a resume point instead of an
/// acknowledgement. The other bits are a revision: the receiver still holds all records below it
/// from an interrupted transfer. Sent only to a leader whose first chunk shows that it can resume
/// transfers.
pub const SEQ_HELD: u64 = 1 << 63;

/// A flag in the round number of a [`Frame::VersionsWanted`] that marks it as a ping. The other bits
/// are the time of sending. Unlike a new kind of frame, it gets a response from every release.
pub(crate) const ROUND_PING: u64 = 1 << 63;

/// A chunk of a snapshot, as exported by the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// Term of the sending leader.
    pub term: Term,
    /// The last entry that the snapshot includes.
    pub position: Position,
    /// The chunk's sequence number, starting at 0.
    pub seq: u64,
    /// The chunk's contents, including a checksum added by the store.
    #[serde(with = "kvraft_base::blank::field")]
    pub bytes: Bytes,
}

/// A member's health, which determines whether it can take over from a degraded member. The
/// discriminants are the wire encoding.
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

    /// Whether the member itself is faulty, as opposed to healthy or merely without a leader.
    pub(crate) fn is_degraded(self) -> bool {
        matches!(self, Self::DiskLow | Self::Stalled)
    }
}

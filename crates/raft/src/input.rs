//! The inputs of a Raft server.
//!
//! They are plain data, so the same list of timed inputs reproduces a run exactly.
//!
//! Invariant: only [`Input::Receive`] is untrusted. All other inputs come from this server's own
//! components, and an invalid one is a bug.

use bytes::Bytes;
use kvraft_base::{Entry, EntryKind, Index, MemberId, Members, Position, Ticket, WriteId};

use crate::{Change, Message};

/// One input to [`Raft`](crate::Raft).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// A message from a peer, with arbitrary content.
    Receive(Message),
    /// A local proposal. The next call of `Raft::finish` returns its log position or its rejection.
    Propose {
        /// Identifies the request in the result.
        ticket: Ticket,
        /// Kind of the entry.
        kind: EntryKind,
        /// Payload of the entry.
        payload: Bytes,
    },
    /// A local request for a linearizable read.
    Read {
        /// Identifies the request in the result.
        ticket: Ticket,
    },
    /// This write, and all before it, are durable.
    Durable {
        /// The write.
        write: WriteId,
    },
    /// The state machine has applied all entries up to this index.
    Applied {
        /// The last applied entry.
        index: Index,
    },
    /// The journal was compacted, and no longer holds the entries up to this position.
    Released {
        /// The last entry that compaction removed.
        position: Position,
    },
    /// The result of a fetch.
    Fetched {
        /// Identifies the fetch.
        id: u64,
        /// At least one entry, or `None` if the entries are compacted or corrupt.
        entries: Option<Vec<Entry>>,
    },
    /// The store starts to replace the applied state and the journal with a snapshot that
    /// [`Raft`](crate::Raft) expects. Nothing is appended until the installation ends.
    SnapshotInstalling {
        /// The last entry in the snapshot.
        position: Position,
    },
    /// A snapshot has durably replaced the applied state and the journal. The log continues after
    /// `position`.
    SnapshotInstalled {
        /// The last entry in the snapshot.
        position: Position,
        /// The configuration at that entry.
        members: Members,
    },
    /// The snapshot installation was aborted. The applied state and the journal are unchanged.
    SnapshotAbandoned,
    /// The outcome of a snapshot that this server sent.
    SnapshotReport {
        /// The receiver.
        to: MemberId,
        /// The installed position, or `None` if the transfer failed or was aborted.
        position: Option<Position>,
    },
    /// A connection to or from this peer is up. May be repeated.
    Connected {
        /// The peer.
        peer: MemberId,
    },
    /// The connection to this peer has closed. May be repeated without a `Connected` in between.
    Disconnected {
        /// The peer.
        peer: MemberId,
    },
    /// This server has closed its connection to a peer that stopped responding. Unlike
    /// `Disconnected`, this does not suggest a crash.
    Silent {
        /// The peer.
        peer: MemberId,
    },
    /// A local request to change the membership. The next call of `Raft::finish` returns its result
    /// in `Output::proposed`. The change is complete when a non-joint configuration at or after the
    /// returned position is committed.
    ChangeMembers {
        /// Identifies the request in the result.
        ticket: Ticket,
        /// Applied atomically.
        changes: Vec<Change>,
    },
    /// A local request to transfer leadership. Its result is returned on completion, or after an
    /// election timeout.
    Transfer {
        /// Identifies the request in the result.
        ticket: Ticket,
        /// The successor. `None` selects the most up-to-date reachable voter.
        to: Option<MemberId>,
    },
    /// A coordinator's hint that the leader is dead, and that this server should campaign. It may
    /// be wrong.
    LeaderSuspected,
    /// A coordinator has lost contact with the leader, and is about to choose a candidate.
    CoordinatorLostLeader,
}

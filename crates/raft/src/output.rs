//! The outputs of a Raft server after a batch of inputs.
//!
//! They are plain data, so that a server or a simulator can execute them in its own way and report
//! the results as inputs.
//!
//! Invariant: every message here may be sent before the write in the same [`Output`] is durable.
//! Votes and acknowledgements that depend on the write appear in a later output.

use kvraft_base::{Entry, Index, MemberId, Position, Term, Ticket, Write};

use crate::{ChangeError, Membership, TransferError, message::Message};

/// The effects of a batch of inputs. [`Raft::finish`](crate::Raft::finish) appends to the lists and
/// sets `write`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Output {
    /// Messages to send immediately, in parallel with the write.
    pub messages: Vec<Message>,
    /// The hard state and entries to persist. Writes must be persisted in the order of their ids.
    /// Report completion with `Input::Durable`.
    pub write: Option<Write>,
    /// Entries to apply: each once, contiguous, committed and locally durable.
    pub committed: Vec<Entry>,
    /// The log position of each proposal and membership change, or its rejection. An entry with a
    /// position may still fail to commit.
    pub proposed: Vec<(Ticket, Result<Position, Refusal>)>,
    /// For each read, its rejection or its read index: the index that the state machine must apply
    /// before serving it.
    pub reads: Vec<(Ticket, Result<Index, Refusal>)>,
    /// The result of each leadership transfer.
    pub transfers: Vec<(Ticket, Result<MemberId, Refusal>)>,
    /// Entries to read back from the journal.
    pub fetches: Vec<Fetch>,
    /// Followers that need a snapshot.
    pub snapshots: Vec<SnapshotRequest>,
    /// The current configuration. Set in the first output, and whenever it changes or is committed.
    pub members: Option<Membership>,
    /// Events for logs and traces.
    pub events: Vec<Event>,
}

/// Entries that a follower lacks and that are no longer in memory.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Fetch {
    /// Identifies the fetch in its result.
    pub id: u64,
    /// The follower that needs the entries.
    pub peer: MemberId,
    /// The position of the entry before `first` in the leader's log.
    pub prev: Position,
    /// The index of the first entry to read.
    pub first: Index,
    /// The index of the last entry to read. The result may end earlier.
    pub last: Index,
    /// The maximum total encoded size of the entries to return. A single entry may exceed it.
    pub size_bytes_max: usize,
}

/// A request to send a snapshot to a follower that needs compacted entries or has lost its applied
/// state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SnapshotRequest {
    /// The follower.
    pub to: MemberId,
    /// The leader's term, for the `SnapshotNotice` that accompanies each snapshot chunk.
    pub term: Term,
    /// Whether the follower has the log and lacks only the applied state. Installing the snapshot
    /// then does not change its match index, so the leader cannot detect success. Instead, the
    /// follower repeats its request until the snapshot arrives.
    pub state_only: bool,
}

/// The reason why a proposal or read was rejected. Nothing was appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Refusal {
    /// This server does not lead.
    #[error("not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<MemberId>,
    },
    /// The queue of proposals or reads is full.
    #[error("request queue is full")]
    Busy,
    /// The payload does not fit into an entry.
    #[error("the request is too large for an entry")]
    TooLarge,
    /// This server has lost part of its log and knows no leader.
    #[error("this server's log is incomplete and is being repaired")]
    LogIncomplete,
    /// The leader changed while the read was waiting. It can be retried.
    #[error("the leader changed")]
    LeaderChanged,
    /// A configuration entry was proposed directly, instead of with `Input::ChangeMembers`.
    #[error("a configuration cannot be proposed as a plain entry")]
    Unsupported,
    /// Another membership change is uncommitted or joint.
    #[error("the membership change at index {index} is not finished")]
    ChangePending {
        /// The index of the configuration's log entry.
        index: Index,
    },
    /// This leader has not yet committed an entry of its own term, and so does not know whether its
    /// configuration is committed.
    #[error("the leader has not yet committed an entry in its term")]
    TermNotCommitted,
    /// The requested configuration is invalid.
    #[error(transparent)]
    Change(ChangeError),
    /// A leadership transfer is in progress. Retry at the next leader.
    #[error("leadership is being transferred to member {to:x}")]
    Transferring {
        /// The successor.
        to: MemberId,
    },
    /// The leadership transfer was rejected or failed.
    #[error(transparent)]
    Transfer(#[from] TransferError),
}

/// An event for logs and traces.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// This server became a follower.
    BecameFollower {
        /// The term in which the event occurred.
        term: Term,
        /// The leader, if known.
        leader: Option<MemberId>,
    },
    /// This server started a pre-vote.
    BecamePreCandidate {
        /// The current term, which does not change.
        term: Term,
    },
    /// This server started an election.
    BecameCandidate {
        /// The new term.
        term: Term,
    },
    /// This server won an election.
    BecameLeader {
        /// The new leader's term.
        term: Term,
    },
    /// This server granted a vote, which is sent once it is durable.
    VoteGranted {
        /// The term in which the event occurred.
        term: Term,
        /// The candidate that received the vote.
        candidate: MemberId,
    },
    /// A leader stepped down after an election timeout without a quorum (Ongaro 2014, §6.2).
    QuorumLost {
        /// The term in which this server was the leader.
        term: Term,
    },
    /// More of the log is committed.
    CommitAdvanced {
        /// The new commit index.
        commit: Index,
    },
    /// The log does not contain the entry that precedes the leader's Append.
    ConflictFound {
        /// The position of the preceding entry, which the leader expected this log to contain.
        rejected: Position,
        /// The hint in the rejection: the logs cannot match after this position.
        hint: Position,
    },
    /// The end of the log was overwritten by a leader.
    LogTruncated {
        /// The first removed index.
        first: Index,
        /// The number of unsent acknowledgements that were dropped because their entries were
        /// removed.
        promises_dropped: usize,
    },
    /// A new configuration took effect, or an earlier one did again because the later entry was
    /// truncated.
    MembersChanged {
        /// The index of the configuration's log entry.
        index: Index,
    },
    /// The current configuration is committed.
    MembersCommitted {
        /// The index of the configuration's log entry.
        index: Index,
    },
    /// A learner has caught up and is promoted automatically.
    LearnerPromoted {
        /// The learner.
        id: MemberId,
    },
    /// A leader stepped down because it is not a voter.
    Dismissed {
        /// The term in which this server was the leader.
        term: Term,
    },
    /// A leader's disk has stalled, and it gives up leadership because the others form a quorum.
    DiskHangs {
        /// The leader's current term.
        term: Term,
    },
    /// A leader stopped accepting proposals and started a leadership transfer.
    TransferBegun {
        /// The successor.
        to: MemberId,
    },
    /// A leadership transfer succeeded: the successor became leader.
    TransferDone {
        /// The successor.
        to: MemberId,
    },
    /// The transfer timed out, or another server became leader.
    TransferFailed {
        /// The intended successor.
        to: MemberId,
    },
    /// A follower needs a snapshot.
    SnapshotNeeded {
        /// The follower.
        peer: MemberId,
        /// The index of the next entry that the follower needs.
        next: Index,
    },
    /// A snapshot was installed, and the log continues after its last entry.
    SnapshotInstalled {
        /// The last entry in the snapshot.
        position: Position,
    },
    /// A follower lost entries that it had acknowledged, so its disk was damaged.
    FollowerRegressed {
        /// The follower.
        peer: MemberId,
        /// The last index that the follower had acknowledged.
        matched: Index,
        /// The follower's current last index.
        last: Index,
    },
    /// Appends to a follower were lost; they are sent again.
    AppendLost {
        /// The follower.
        peer: MemberId,
        /// The follower's match index.
        matched: Index,
    },
    /// The lost part of the log is restored, so this server votes and campaigns again.
    LogRepaired {
        /// The index up to which the log is now durable.
        durable: Index,
    },
    /// Peers have confirmed that this server is new, not one with a wiped disk, so it now votes and
    /// responds.
    Admitted,
    /// This server's disk is empty, and too few peers have confirmed that it is new, not one with a
    /// wiped disk.
    AdmissionAwaited {
        /// The peers that have not responded yet.
        silent: Vec<MemberId>,
    },
    /// A peer is ignored because it belongs to another cluster that was bootstrapped with the same
    /// id, or has a different data directory than before.
    StrangerMet {
        /// The peer.
        peer: MemberId,
        /// Whether the peer belongs to another cluster that was bootstrapped with the same ids. If
        /// false, a data directory has changed.
        is_other_state: bool,
    },
    /// This leader transfers leadership because a voter has a higher leader priority.
    HigherPriorityFound {
        /// The voter.
        peer: MemberId,
        /// Its priority.
        priority: u8,
    },
    /// This leader appended no-ops, because a follower has lost entries past the end of this log,
    /// and votes only once its log is that long again.
    LogPadded {
        /// The follower.
        peer: MemberId,
        /// The index of the first no-op.
        first: Index,
        /// The index of the last no-op.
        last: Index,
    },
    /// A message was ignored.
    Ignored {
        /// Its sender.
        from: MemberId,
        /// Its name.
        message: &'static str,
        /// The reason.
        reason: IgnoreReason,
    },
}

/// The reason why a message was ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum IgnoreReason {
    /// The message is addressed to another server.
    WrongReceiver,
    /// This server's disk is empty, and its peers have not yet confirmed that it is a new member.
    NotAdmitted,
    /// The sender is not in the configuration.
    UnknownMember,
    /// The message's term or one of its indexes is impossibly high.
    Absurd,
    /// The message is from an earlier term.
    StaleTerm,
    /// The message responds to a request that is no longer pending.
    StaleAnswer,
    /// The message does not apply to this server's current role.
    WrongRole,
    /// This server has another live leader, or may have confirmed that leader's read lease.
    HasLeader,
    /// This server has lost a part of its log and does not vote.
    LogIncomplete,
    /// The message's entries are damaged, are not contiguous, or have impossible terms.
    Malformed,
    /// The message contradicts a committed entry.
    ContradictsCommit,
    /// Another server leads in this term.
    SecondLeader,
    /// A snapshot is being installed.
    Installing,
    /// The in-memory log is at its size limit, until more entries are persisted and applied.
    WindowFull,
}

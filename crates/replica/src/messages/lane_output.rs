//! All messages that the lanes exchange with each other and with the server's IO layer.

use bytes::Bytes;
use kvraft_base::{
    Entry, Index, Instant, LeaseId, MemberId, Members, Position, Term, Ticket, Write, WriteId,
};
use kvraft_kv::{
    Answer, ChangesRequest, ChangesResponse, CompactedRecords, DiskDemand, EvictionCause,
    IndexRequest, IndexUpdate, Kv, LeaseTime, PendingCheckpoint, Query, RequestError,
    RequestLimits, Response, WatchOut, WatchResponse,
};
use kvraft_raft::{Change, Fetch, Membership, Refusal};
use kvraft_store::{Directories, RetentionBounds, TableReader};

use crate::messages::{
    ComparisonIn, Fatal, IntegrityEvent, JournalCheck, LeaseRequest, RepairIn, SnapshotChunk,
};

/// The monotonic and wall-clock time, read once per call of `step`, after the inputs have been
/// collected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Monotonic: drives every timer.
    pub instant: Instant,
    /// Wall clock, in milliseconds since 1970. The lanes stamp it into commands and detect suspends
    /// with it, but never compare it with another server's clock.
    pub wall_ms: u64,
}

/// One of the two connections to a peer. They are separate so that bulk data never delays
/// heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ConnectionKind {
    /// Votes, heartbeats, fresh appends, forwarded requests.
    Control,
    /// Large transfers, such as snapshot chunks, catch-up entries and repair records.
    Bulk,
}

impl ConnectionKind {
    /// All connection kinds.
    pub const ALL: [Self; 2] = [Self::Control, Self::Bulk];

    /// The kind's wire encoding, which also indexes per-kind arrays.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Control => 0,
            Self::Bulk => 1,
        }
    }

    /// Name for logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Bulk => "bulk",
        }
    }
}

/// A message that a lane emits.
#[derive(Debug)]
pub enum LaneOutput {
    /// To the node.
    Node(NodeIn),
    /// To the log on disk.
    Journal(JournalIn),
    /// To the state machine.
    Machine(MachineIn),
    /// To the table on disk.
    Table(TableIn),
    /// To a peer. May be lost.
    Peer {
        to: MemberId,
        kind: ConnectionKind,
        /// An encoded [`crate::Frame`].
        frame: Bytes,
    },
    /// To a waiting client.
    Reply(Reply),
    /// To the watch lane.
    Watch(ChangesResponse),
    /// To a client's watch stream.
    WatchResponse { stream: u64, response: WatchResponse },
    /// The host must close the watch stream with this id, and drop its queued responses.
    WatchEvicted(u64, EvictionCause),
    /// An event for logs and traces.
    Event(kvraft_raft::Event),
    /// An event of scrubbing, repair or hash comparison.
    Integrity(IntegrityEvent),
    /// The effective configuration changed or is now known to be committed. Also emitted by the
    /// first call of `Node::step`. A joining server skips configurations that predate its addition,
    /// and reports the initial configuration from its data directory instead.
    Members(Membership),
    /// This server must stop.
    Fatal(Fatal),
}

impl From<WatchOut> for LaneOutput {
    fn from(output: WatchOut) -> Self {
        match output {
            WatchOut::ReadChanges(wanted) => Self::Machine(MachineIn::Changes(wanted)),
            WatchOut::Respond { stream, response } => Self::WatchResponse { stream, response },
            WatchOut::Evict(stream, cause) => Self::WatchEvicted(stream, cause),
        }
    }
}

/// A client's request.
#[derive(Clone, Debug)]
pub enum ClientRequest {
    /// An encoded [`kvraft_kv::Command`] whose origin field holds this server's id and the request
    /// id.
    Propose(Bytes),
    /// A read-only request to the state machine.
    Query {
        /// The query. Boxed because it is moved often.
        query: Box<Query>,
        /// Whether the result must reflect every write acknowledged before the query.
        linearizable: bool,
    },
    /// A membership change. The reply is sent when the change is committed and no longer joint.
    ChangeMembers(Vec<Change>),
    /// A request for a lease's remaining time, which only the leader can answer.
    Lease(LeaseRequest),
    /// A leadership transfer. Only this server's own leadership can be transferred.
    Transfer {
        /// The successor, or `None` for the most up-to-date reachable voter.
        to: Option<MemberId>,
    },
}

/// An input to the node.
#[derive(Debug)]
pub enum NodeIn {
    /// From a client of this server.
    Client {
        /// Identifies the request in its [`Reply`]. Never reused within a process.
        ticket: Ticket,
        request: ClientRequest,
    },
    /// The client stopped waiting, so the outcome is no longer needed.
    Cancel(Ticket),
    /// The request's client would retry on another server after [`Failure::CutOff`].
    Redirectable(Ticket),
    /// From a peer's connection.
    Frame {
        /// The peer's id, as established when its connection was accepted.
        from: MemberId,
        /// An encoded [`crate::Frame`].
        frame: Bytes,
    },
    /// A frame that forwards a client's command was not sent and never will be. The host must
    /// report this, because such frames are not retransmitted. It may drop other frames silently.
    Undelivered {
        to: MemberId,
        /// The encoded [`crate::Frame`].
        frame: Bytes,
        reason: NotSent,
    },
    /// A peer's connection came up, so frames on an earlier one may be lost. May be repeated.
    Connected(MemberId),
    /// A peer's connection closed. May be repeated without a `Connected` in between.
    Disconnected(MemberId),
    /// Like `Disconnected`, but the cause is a timeout, so the peer may only be paused.
    Silent(MemberId),
    /// A coordinator's hint that the leader has failed, and that this server should campaign. It
    /// may be wrong.
    LeaderSuspected,
    /// A coordinator has lost contact with the leader, and is about to choose a candidate.
    CoordinatorLostLeader,
    /// Every write up to this one is durable.
    Durable(WriteId),
    /// The journal's response to a fetch.
    Fetched {
        id: u64,
        /// `None` when the range is gone or damaged.
        entries: Option<Vec<Entry>>,
    },
    /// The journal has released all entries up to this position.
    Released(Position),
    /// The bytes of disk space available for new entries.
    Room(u64),
    /// The disk space that the state needs. Sent on change, before the `Applied` that it reflects.
    Demand(DiskDemand),
    /// Whether the table's rows exceed the storage quota. Sent when this changes.
    OverQuota(bool),
    /// Whether the free pages in the table's file add up to at least the disk reserve. Sent on
    /// change.
    TableRoom(bool),
    /// The journal is empty and starts after this position.
    ResetDone(Position),
    /// The machine has applied the entries up to `index`. It is also sent after each part of a
    /// large entry is applied, to report progress.
    Applied {
        /// Last applied index.
        index: Index,
        /// The ids of local client requests to which the machine has replied.
        answered: Vec<Ticket>,
    },
    /// The machine has loaded an installed snapshot.
    Reloaded {
        position: Position,
        /// The snapshot's configuration, or `None` if it is still the initial one.
        members: Option<Members>,
    },
    /// The current state of leases that applied entries have changed. `None` marks a lease that has
    /// ended.
    Leases {
        /// Whether this is the complete set of leases, because the state was replaced.
        all: bool,
        /// The leases, by id.
        leases: Vec<(LeaseId, Option<LeaseTime>)>,
    },
    /// The machine's state has this cluster version from now on.
    Version {
        version: u32,
        /// See [`Kv::founding`].
        founding: u64,
    },
    /// The request limits in the applied state have changed.
    Limits(RequestLimits),
    /// Members' hashes differ. Holds the member that disagrees with the majority, or 0 if no
    /// majority agrees.
    Diverged(MemberId),
    /// The journal lane has persisted the ids of the peers' data directories.
    Remembered(Directories),
    /// The machine has sent a checkpoint to the table.
    CheckpointStarted {
        /// The last entry in the checkpoint.
        index: Index,
        /// The total size of the checkpoint's rows.
        size_bytes: u64,
    },
    /// A checkpoint is durable.
    Checkpointed(Position),
    /// A snapshot chunk to send to a follower.
    SnapshotChunk { to: MemberId, chunk: SnapshotChunk },
    /// An outgoing snapshot was opened at this position. The journal retains the entries after it.
    ExportOpened { to: MemberId, position: Position },
    /// The table lane has accepted a chunk of the snapshot at this position.
    ImportTaken {
        from: MemberId,
        position: Position,
        /// The chunk's sequence number, starting at 0.
        seq: u64,
    },
    /// The table lane received a snapshot chunk, but lacks that snapshot's first chunk.
    ImportUnknown { from: MemberId, position: Position },
    /// All chunks have arrived and were verified.
    ImportReady { from: MemberId, term: Term, position: Position },
    /// The snapshot to install was superseded by a newer one or found to be invalid. Nothing has
    /// changed.
    InstallRefused(Position),
    /// The received table has durably replaced the old one.
    Installed {
        position: Position,
        /// Read access to the new table.
        reader: TableReader,
        /// The state loaded from the new table.
        kv: Box<Kv>,
    },
}

/// The reason why a frame was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotSent {
    /// There is no connection.
    Closed,
    /// The connection's send queue is full.
    Full,
}

/// An input to the journal lane.
#[derive(Debug)]
pub enum JournalIn {
    /// Persists a write and acknowledges it.
    Write(Write),
    /// Releases entries that are no longer needed, and reports the free space.
    Release {
        /// The entries that must or may be retained.
        needs: RetentionBounds,
        /// The lowest match index of the followers for which more entries are retained.
        lagging_match: Option<Index>,
        /// The last index in the newest checkpoint.
        checkpointed: Index,
    },
    /// The disk space that the state needs, which sizes the reserve file.
    Demand(DiskDemand),
    /// Resets the journal after a snapshot was installed.
    Reset {
        position: Position,
        /// The configuration at that position, if it is known for certain.
        members: Option<Members>,
    },
    /// Reads entries for a follower.
    Fetch(Fetch),
    /// Persists the ids of the peers' data directories and acknowledges the write.
    Remember(Directories),
    /// Verifies the journal for the scrubber.
    Check(JournalCheck),
    /// Whether the table has damage that is not repaired yet. Sent on change.
    TableDamaged(bool),
}

/// An input to the state machine lane.
#[derive(Debug)]
pub enum MachineIn {
    /// Committed entries, contiguous.
    Committed(Vec<Entry>),
    /// A query to answer once everything up to `at` is applied.
    Query {
        /// Identifies the request.
        ticket: Ticket,
        /// The read index, or 0 to read the current state.
        at: Index,
        /// The query.
        query: Box<Query>,
    },
    /// The client has stopped waiting for a query.
    Cancel(Ticket),
    /// Requests changes for watchers, to be sent as soon as there are any. Replaces the previous
    /// request for the same feed.
    Changes(ChangesRequest),
    /// A checkpoint is durable. Repeated after the table removes compacted records, so that the
    /// machine drops its old view and their space is freed.
    Checkpointed(Position),
    /// Starts the next checkpoint as soon as possible, because a caller is waiting for it.
    Checkpoint,
    /// Starts measuring the live keys, to complete the [`DiskDemand`].
    MeasureKeys,
    /// The on-disk key index has a new list of sorted runs.
    Indexed(Box<IndexUpdate>),
    /// The prefetch that [`crate::ReadAhead::start`] began has finished.
    Prefetched {
        /// Whether any read of the prefetch missed the cache and went to the disk.
        has_missed: bool,
    },
    /// The table was rewritten. Future checkpoints go only to the new table.
    Moved(TableReader),
    /// An input to the hash comparison.
    Comparison(ComparisonIn),
    /// The table keys of the damaged records that have no known copy. Sent on change.
    LostRecords(Vec<Bytes>),
    /// Loads an installed snapshot, or the state that damaged records had made unreadable.
    Reload {
        /// Read access to the new table.
        reader: TableReader,
        /// The state loaded from the new table.
        kv: Box<Kv>,
    },
}

/// An input to the table lane.
#[derive(Debug)]
pub enum TableIn {
    /// Writes a checkpoint durably and acknowledges it.
    Commit(PendingCheckpoint),
    /// Removes these compacted records once their compaction has been checkpointed.
    Remove(CompactedRecords),
    /// Work on the key index.
    Index(Box<IndexRequest>),
    /// The disk space that the state needs, which optional work must leave free.
    Demand(DiskDemand),
    /// Opens a consistent view of the table and streams it to a follower as a snapshot.
    Export {
        to: MemberId,
        /// Term of the sending leader.
        term: Term,
    },
    /// The follower has acknowledged the chunks up to this number.
    ExportTaken { to: MemberId, position: Position, seq: u64 },
    /// Retransmits the oldest unacknowledged chunk, or the last chunk if all were acknowledged.
    ExportResend { to: MemberId },
    /// The follower is gone or no longer needs the snapshot.
    ExportClose { to: MemberId },
    /// A chunk of an incoming snapshot, and the time at which the node received it.
    Import { from: MemberId, chunk: SnapshotChunk, received_at: Instant },
    /// Replaces the table with the received snapshot.
    Install {
        position: Position,
        /// Whether the journal is kept because it contains the snapshot's position. Otherwise the
        /// journal is reset after the install.
        keeps_log: bool,
    },
    /// Discards the received chunks, which will not be installed.
    ImportDrop,
    /// Rewrites the table to shrink its file to the size that its rows need.
    Defragment,
    /// Continues defragmenting or removing records. The lane sends this to itself, so that other
    /// inputs are handled in between.
    GoOn,
    /// Closes a table that `MachineLane` no longer reads. `TableLane` does this so that closing
    /// delays no client request.
    Close(TableReader),
    /// An input to scrubbing and repair.
    Repair(RepairIn),
}

/// The reply to a client's request.
#[derive(Clone, Debug)]
pub struct Reply {
    pub ticket: Ticket,
    pub outcome: Outcome,
    /// The request's log index, or the index at which it was read. Checkers use it to order
    /// operations.
    pub index: Index,
}

/// The outcome of a request. `Failed` guarantees that the request has had no effect and never will.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// The command was applied, with this result.
    Done(Result<Response, RequestError>),
    /// The query was executed, with this result.
    Answered(Result<Answer, RequestError>),
    /// The request was never appended, or was overwritten by a committed entry of another term.
    Failed(Failure),
    /// The request may or may not take effect.
    Unknown(Failure),
    /// The result of a membership change: the resulting configuration (or a newer one), or the
    /// leader's rejection. A rejected change has no effect.
    Changed(Result<Membership, Refusal>),
    /// The lease's TTL and remaining time, or `None` if it does not exist or has expired.
    Lease(Option<LeaseTime>),
    /// The new leader, or the reason why leadership was not transferred.
    Transferred(Result<MemberId, Refusal>),
}

/// The reason why a request got no response from the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// This server knows no leader.
    #[error("no leader is known")]
    NoLeader,
    /// Leadership changed while the request was in flight.
    #[error("the leader changed")]
    LeaderChanged,
    /// Too many requests are pending.
    #[error("too many requests are waiting")]
    Busy,
    /// The command is over the size limit.
    #[error("the request is too large")]
    TooLarge,
    /// The command may write a value, and this server or another member is short of space.
    #[error("a member has no room for more")]
    NoRoom,
    /// This server has lost its table and cannot rebuild it from its log. It serves no local reads
    /// until a peer sends a snapshot.
    #[error("this server has lost its state and is waiting for a snapshot")]
    StateMissing,
    /// This server is [stalled](crate::Stall), and another server leads.
    #[error("this server is stalled")]
    Stalled,
    /// This server is [unavailable](crate::Unavailability) and reaches no leader, and the request
    /// is [redirectable](NodeIn::Redirectable).
    #[error("this server is cut off from the leader")]
    CutOff,
    /// The query needs a damaged record, of which no copy has arrived yet.
    #[error("this server's copy of the requested data is damaged")]
    Damaged,
}

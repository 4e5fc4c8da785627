//! The deterministic core of one server: its lanes and the messages between them.
//!
//! Production and the simulator run this same code. A lane is a plain value with one entry point
//! (`step` over an inbox) and one output (a list of [`LaneOutput`]s). [`route`] passes each
//! output to a [`Host`]. The production host uses threads and channels. The simulator uses an event
//! heap in which each output takes virtual time.
//!
//! ```text
//!  clients ─► Node (raft + tickets) ─► peers
//!              │ ▲            │  ▲
//!        Write │ │ Durable    │  │ Applied
//!              ▼ │  Committed ▼  │
//!            Journal          Machine (kv: index + overlay) ─► replies
//!                ▲                │ checkpoints
//!        Release │                ▼
//!                └ Checkpointed ─ Table (redb)
//! ```
//!
//! A fifth lane, [`WatchHub`](kvraft_kv::WatchHub), requests changes from the machine and sends
//! them to watchers. No other lane waits for it.
//!
//! Invariants:
//! - a lane never blocks another and has no clock, socket or thread: time is the [`Now`] argument;
//! - a vote or acknowledgement is sent only once it is durable (enforced in `raft`);
//! - the machine receives only entries that are committed and locally durable, in order;
//! - the journal is released only up to the second-newest checkpoint;
//! - every queue is bounded, and requests that do not fit are rejected with a reason;
//! - a damaged record is fetched from a peer, while the work that needs it waits;
//! - a failed write, or a read of other damaged state, yields [`LaneOutput::Fatal`]: the owner
//!   exits the process without retrying, and the next start rebuilds a damaged table.

mod budget;
pub mod flight;
mod identity;
mod integrity;
mod lanes;
mod messages;
pub mod policy;
pub mod startup;
pub mod testing;

pub use budget::{DiskShare, DiskSize, MemoryBudget, MemoryShare};
pub use identity::{
    Arbiter, Claim, ClaimError, Contact, Mismatch, Occupant, PeerIdentity, Verdict,
};
pub use integrity::IntegrityOptions;
pub use lanes::{
    journal::JournalLane,
    machine::{MachineLane, MachineOptions, ReadAhead, operation_counts::OperationCounts},
    node::{Node, NodeOptions, Stall, Unavailability, ticket::first_client_ticket},
    open::{OpenOptions, Replica, ReplicaError, open},
    table::{Migration, SNAPSHOT_CHUNK_BYTES, TableLane},
    transient::{TransientState, TransientStates},
    version_hold::VersionHold,
};
pub use messages::{
    Attempt, ClientRequest, ComparisonIn, ConnectionKind, DamageStatus, DeletionLimit,
    DiskIdentity, Failure, Fatal, ForwardRefusal, ForwardScope, Frame, HashKind, Health, Host,
    Inboxes, IntegrityEvent, JournalCheck, JournalIn, LaneId, LaneIn, LaneOutput, LeaseRequest,
    MachineIn, NodeIn, NotSent, Now, Outcome, RepairIn, Reply, Round, SEQ_HELD, SnapshotChunk,
    StoredPart, TableIn, route,
};

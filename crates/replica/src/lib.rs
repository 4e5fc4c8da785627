//! One server as a value: its lanes and the messages between them.
//!
//! Why: the server that ships and the server that is simulated are this same code. A lane is a
//! plain value with one way in (`step` over an inbox) and one way out (a list of [`LaneOutput`]s). Whoever
//! owns the lanes carries outputs from one to the next: the real edge with threads and channels, the
//! simulator with an event heap in which each output takes virtual time.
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
//! A fifth lane, [`Watching`](kvraft_kv::Watching), stands beside them: it asks the machine for
//! changes, and tells clients who watch. Nothing here waits for it.
//!
//! Invariants:
//! - a lane never blocks another and has no clock, socket or thread: time is the [`Now`] argument;
//! - a promise to a peer leaves only when what it promises is durable (held inside `raft`);
//! - the machine receives only what is committed and durable here, in order;
//! - the journal is released only behind the checkpoint before the newest;
//! - everything that waits is bounded, and what cannot wait is refused with a reason;
//! - a failed disk or damaged state is a [`LaneOutput::Fatal`]: the owner ends the process, nobody
//!   retries.
//!
//! What it lacks: repair while it runs. A server that finds its table damaged ends, and rebuilds
//! the table at its next start.

pub mod backup;
mod fatal;
pub mod flight;
mod force_new_cluster;
mod forwards;
mod frame;
mod journal_lane;
mod lane_output;
mod lost_forwards;
mod machine;
mod node;
mod open;
mod operation_counts;
mod outgoing;
mod peer_identity;
mod pending;
mod rewriting;
mod snapshots;
mod table_lane;
mod table_reads;

pub use fatal::Fatal;
pub use force_new_cluster::{RecoverError, Survey, force_new_cluster, survey};
pub use frame::{Attempt, ForwardRefusal, Frame, Greeting, Health, LeaseAsk, Round, SnapshotChunk};
pub use journal_lane::JournalLane;
pub use lane_output::{
    ClientRequest, ConnectionKind, Failure, JournalIn, LaneOutput, MachineIn, NodeIn, NotSent, Now,
    Outcome, Reply, TableIn,
};
pub use machine::{MachineLane, MachineOptions, ReadAhead};
pub use node::{Node, NodeOptions, Stall};
pub use open::{OpenOptions, Replica, ReplicaError, open};
pub use operation_counts::OperationCounts;
pub use peer_identity::{Contact, Mismatch, PeerIdentity, Verdict};
pub use table_lane::{BACKUP_PATH, BackupSource, SNAPSHOT_CHUNK_BYTES, TableLane};

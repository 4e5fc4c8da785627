//! Consensus without IO: elections, replication, reads and snapshot decisions.
//!
//! A [`Raft`] is one server. It takes a batch of any number of [`Input`]s, and [`Raft::finish`]
//! then returns the batch's [`Output`]. It has no clock, thread, file or socket. The same inputs at
//! the same times give the same outputs, so a run can be recorded, replayed and simulated.
//!
//! # Roles
//!
//! - **Follower.** Appends the leader's entries if its log contains the preceding entry (Raft
//!   §5.3), and acknowledges them once they are durable. It requests pre-votes after one to two
//!   election timeouts without a leader, a few milliseconds after the leader's connection closes,
//!   or when a peer connects while no leader is known.
//! - **Pre-candidate.** Checks whether it could win, without changing any term. A voter with a live
//!   leader rejects it.
//! - **Candidate.** Enters a new term, votes for itself, and requests votes once that is durable.
//! - **Leader.** Appends a no-op, finds where each follower's log diverges, and pipelines the
//!   missing entries. An entry of its own term is committed once it is durable on a majority
//!   (§5.4.2). It steps down after an election timeout without a quorum.
//!
//! # Promises
//!
//! Votes, vote requests, pre-vote responses and append responses are promises. They wait until
//! their content is durable, keep their original term, and are dropped when that term ends or their
//! entries are truncated. All other messages are sent immediately: a leader replicates entries in
//! parallel with its own write, and counts itself once that is durable.
//!
//! # Lagging followers
//!
//! Recent entries are in memory, older ones are read from the journal ([`Fetch`]), and released
//! ones are replaced by a snapshot ([`SnapshotRequest`]). Heartbeats carry the commit index, and
//! their responses the follower's log position, so lost messages are detected and resent even
//! without new writes.
//!
//! # Caveats
//!
//! - After a restart, terms between the journal's start and the applied position are unknown. A
//!   follower whose log diverges there receives entries from the journal's start again.
//! - A malicious peer can win an election or stop the cluster, but cannot break this server's own
//!   invariants. Only crash faults are tolerated (Raft §2).

mod raft;
mod receive;
mod replicate;
mod roles;

mod core;
mod early;
mod eligibility;
mod hint;
mod lost_tail;

mod candidate;
mod follower;
mod leader;

mod change;
mod membership;
mod transfer;

mod progress;
mod quorum;
mod read_lease;
mod reads;

mod disk_progress;
mod log;

#[cfg(test)]
mod tables;

mod config;
mod input;
mod message;
mod output;
mod status;

pub use change::{CHANGES_MAX, Change, ChangeError, InfoUpdate};
pub use config::{
    CONTROL_BACKLOG_BYTES_MAX, Config, ConfigError, LEADER_PRIORITY_DEFAULT, Start, StartError,
};
pub use input::Input;
pub use membership::Membership;
pub use message::{AppendOutcome, Body, Message};
pub use output::{Event, Fetch, IgnoreReason, Output, Refusal, SnapshotRequest};
pub use raft::Raft;
pub use read_lease::LeaseReads;
pub use status::{PeerState, PeerStatus, RoleName, Status};
pub use transfer::TransferError;

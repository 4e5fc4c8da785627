//! The coordinator, which forms a cluster, monitors its servers, and directs clients to the leader.
//!
//! It does no IO and takes time as an input, so the simulator and the real process run the same
//! decisions.
//!
//! Invariants:
//! - consensus depends on only one decision of the coordinator: the initial member list, which a
//!   new server uses as if it were configured. The cluster id is derived from that list, so a
//!   server with a different list is in a different cluster;
//! - an election hint is never binding: a server does not campaign while it has a live leader, and
//!   voters with a live leader reject the campaign;
//! - no input from servers or clients causes a panic or unbounded growth.
//!
//! It has no durable state. After a restart it learns the cluster from the servers, which
//! reconnect, and it never forms a second cluster from servers that have data.

mod coordinator;
mod identity;
mod message;

pub use coordinator::{Coordinator, Event, Input, LinkId, Output, Settings};
pub use identity::ClusterIdentity;
pub use message::{
    Hello, LINE_SIZE_BYTES_MAX, LeaderInfo, LogEnd, MemberEntry, Membership, NO_LEADER, Report,
    ToClient, ToCoordinator, ToServer, decode, encode,
};

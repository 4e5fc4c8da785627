//! Runs the kvraft or etcd processes of a cluster on this machine, for `kvraft cluster`,
//! `kvraft chaos`, the tests and `xtask`.
//!
//! A shell process waits to kill the servers if their owner is killed.
//!
//! Invariant: a server does not outlive its [`Member`], even if this process is killed.
//!
//! This crate sends no requests and has no async code, so that `xtask` builds quickly. Callers
//! wait for readiness with their own client.

#![warn(missing_docs)]

mod cluster;
mod guard;
mod janitor;
mod log;
mod member;
mod program;

pub use cluster::Cluster;
pub use guard::{Guard, signal};
pub use janitor::Janitor;
pub use log::{Log, last_lines};
pub use member::{Member, addresses, members};
pub use program::{Program, without_settings};

//! Seeded fault injection for real server processes and for users' programs.
//!
//! [`run`] starts a temporary cluster behind proxies, injects the faults of a [`Plan`], and drives
//! the cluster with a user's command or with the built-in test.
//!
//! ```text
//! command ──▶ request proxy ──▶ link proxy ──▶ server ◀──▶ link proxies ◀──▶ peers
//! ```
//!
//! [`LocalCluster`] injects faults into a running `kvraft cluster`, with the same link proxies.
//!
//! Invariants:
//! - a seed determines the faults, but not the run, because processes use real clocks;
//! - faults affect only the servers of the cluster that was started for them;
//! - no process or file of a run outlives it, even if this process is killed.

#![warn(missing_docs)]

mod cluster;
mod command;
mod encoding;
mod findings;
pub mod host;
mod options;
mod plan;
mod proxy;
mod report;
mod runner;
mod shrinking;
mod workloads;

pub use cluster::{
    links::Links,
    local::{LocalCluster, LocalServer, RestartOutcome, RestartRequest},
    ports::ReservedPort,
    program::ServerProgram,
};
pub use command::{CheckReport, CommandOutput, CommandReport, Ending};
pub use findings::{Coverage, Waiver};
pub use options::{Interrupted, Options};
pub use plan::{
    DURATION_DEFAULT, DURATION_MAX, FaultSelection, Plan, SERVER_COUNT_MAX,
    requests::{RequestFault, RequestOptions},
};
pub use report::{CUT_SHORT_NOTE, InjectedFault, Report, TestCounts, Verdict, Violation, text};
pub use runner::{NotStarted, run, run_on};
pub use shrinking::shrink;

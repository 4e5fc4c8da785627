//! A client's routing, retry and numbering decisions.
//!
//! This crate does no IO and reads no clock, so the real client and simulated clients share it.
//!
//! For each operation:
//! 1. [`Session::begin`] creates an [`Operation`], which gets a sequence number ("is numbered") if
//!    it is a mutation and a session is open.
//! 2. [`Session::attempt`] returns the server, the deadline and the [`SessionOp`].
//! 3. The caller sends the request and reports the outcome. [`Session::succeed`] ends the
//!    operation, and [`Session::fail`] returns when to retry or how it ended.
//!
//! Invariants:
//! - an unnumbered mutation is never retried after an attempt with an unknown outcome;
//! - an operation keeps its sequence number in all attempts, and no number is used twice;
//! - after an attempt with an unknown outcome, an operation is never reported as not executed;
//! - every operation with a sequence number up to the `acked` of a [`SessionOp`] has ended.
//!
//! The caller opens the session and calls [`Session::attach`]. Hedged requests and latency-based
//! routing are not supported.

mod failure;
mod numbering;
mod retry;
mod route;
mod session;

pub use failure::Failure;
pub use kvraft_base::SessionOp;
pub use retry::{RetryPolicy, RetryPolicyError};
pub use route::{EndpointId, Mode};
pub use session::{Attempt, Config, ConfigError, Ending, Kind, Next, Operation, Session};

#[cfg(test)]
mod tests;

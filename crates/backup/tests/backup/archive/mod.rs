//! Continuous backups of a real state machine, on a simulated disk.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

mod cluster;
mod files;
mod model;
mod succession;

//! Recorded runs and traces, and the formats for viewing them.
//!
//! An execution has two representations:
//! - `run` is a recorded run as a value: its nodes, events, server state changes, faults and rule
//!   violations. The simulator produces it, logs of other programs are converted to it, and the
//!   viewer displays it;
//! - `record` is a trace: node actions with vector clocks, as collected by the tracing server and
//!   written by KVRaft (Go) and ShiViz. `tracer` creates records, `verify` checks their clocks, and
//!   `rules` checks Raft's guarantees.
//!
//! Invariant: this crate uses no real clock, socket or thread. A run is plain data.

pub mod action;
pub mod clock;
pub mod convert;
mod history;
mod json;
mod lines;
pub mod perfetto;
pub mod record;
pub mod rules;
pub mod run;
pub mod sentences;
pub mod shiviz;
pub mod story;
pub mod text;
pub mod token;
pub mod tracer;
pub mod verify;

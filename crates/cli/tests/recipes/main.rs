//! Runs the README's recipes and the scenarios of KVRaft (Go) with real processes.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "../support/evidence.rs"]
mod evidence;
#[expect(dead_code, reason = "the suite `commands` uses the other helpers")]
#[path = "../support/nodes.rs"]
mod nodes;
mod readme;
mod scenarios;
#[path = "../support/shell.rs"]
mod shell;

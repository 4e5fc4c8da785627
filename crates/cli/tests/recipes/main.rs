//! Runs the README's recipes, the page on the coordinator, and the acceptance tests of the
//! coordinated service and of the simulated cluster, with real processes.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "../support/evidence.rs"]
mod evidence;
#[cfg(target_os = "linux")]
mod local_cluster;
#[expect(dead_code, reason = "the suite `commands` uses the other helpers")]
#[path = "../support/nodes.rs"]
mod nodes;
mod readme;
mod restarts;
mod scenarios;
mod service;
#[path = "../support/shell.rs"]
mod shell;
mod simulation;
mod system;

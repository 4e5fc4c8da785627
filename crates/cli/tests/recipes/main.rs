//! Runs the README's recipes, the page on the coordinator, and the acceptance tests of the
//! coordinated service and of the simulated cluster, with real processes.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

#[cfg(target_os = "linux")]
mod colours;
#[path = "../support/evidence.rs"]
mod evidence;
#[cfg(target_os = "linux")]
mod local_cluster;
#[expect(dead_code, reason = "the suite `commands` uses the other helpers")]
#[path = "../support/nodes.rs"]
mod nodes;
#[expect(dead_code, reason = "the test passes its own ports instead of calling `main`")]
#[path = "../../../client/examples/put_and_get.rs"]
mod put_and_get;
mod readme;
mod restarts;
mod scenarios;
mod service;
#[path = "../support/shell.rs"]
mod shell;
mod simulation;
mod system;
mod traces;

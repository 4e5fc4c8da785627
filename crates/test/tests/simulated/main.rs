//! Tests of the simulation itself, and of servers and clients in virtual time.

#![cfg(all(target_os = "linux", target_env = "gnu", not(target_feature = "crt-static")))]
#![cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

mod failures;
mod kernel;
mod options;
mod outages;
mod output;
mod panics;
mod program;
mod servers;
mod streams;
mod watchdog;

use std::{process::Command, time::Duration};

use kvraft_client::Client;
use kvraft_test::{Cluster, Simulation};

fn one_seed() -> Simulation {
    Simulation::new().seeds(0..1)
}

/// One run of these faults on a single server.
fn with_plan(lines: &str) -> Simulation {
    let plan = format!("set servers 1\nset first-phase 1s\n{lines}");
    Simulation::new().plan(&plan).shrink_runs(0).repeat_only_failed_seeds()
}

/// One seed, on a single server without faults.
fn without_faults() -> Simulation {
    one_seed().servers(1).faults("none")
}

/// A command that runs one test of this suite.
fn test_command(name: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", name]);
    command
}

fn connect(cluster: &Cluster) -> Client {
    Client::builder().endpoints(cluster.endpoints()).build().unwrap()
}

fn connect_to(endpoint: &str) -> Client {
    Client::builder().endpoints([endpoint]).build().unwrap()
}

/// Repeats `attempt` until it succeeds. The simulation's timeout bounds the wait.
async fn retry<T, E: std::fmt::Display>(mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => println!("retrying: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

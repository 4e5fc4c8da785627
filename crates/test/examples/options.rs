//! Tests that use the options of a `Simulation`.
//!
//! `cargo test -p kvraft-test --example options`

#![cfg(test)]
// `Simulation` exists only on these systems.
#![cfg(all(target_os = "linux", target_env = "gnu", not(target_feature = "crt-static")))]
#![cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]

use kvraft_client::Client;
use kvraft_test::{Cluster, ProgramResult, Simulation, is_supported};

/// Runs the same faults with two schedules, and checks the data after the final repair.
#[test]
fn write_survives_a_crash_of_all_servers() {
    if !is_supported() {
        return;
    }
    let plan = "at 100ms crash all\nat 200ms restart all";
    Simulation::new().plan(plan).seeds(0..2).check(check_keys).run(write_keys);
}

/// Uses only virtual time and seeded scheduling.
#[test]
fn program_handles_the_panic_of_a_task() {
    if !is_supported() {
        return;
    }
    let simulation = Simulation::new().worker_threads(2).allow_panic("overloaded");
    simulation.run_without_cluster(async || {
        let task = tokio::spawn(async { panic!("overloaded") });
        assert!(task.await.is_err());
        Ok(())
    });
}

async fn write_keys(cluster: Cluster) -> ProgramResult {
    let client = Client::builder().endpoints(cluster.endpoints()).build()?;
    for number in 0..20 {
        while client.put(format!("key/{number}"), "done").await.is_err() {}
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    Ok(())
}

async fn check_keys(cluster: Cluster) -> ProgramResult {
    let client = Client::builder().endpoints(cluster.endpoints()).build()?;
    for number in 0..20 {
        assert!(client.get(format!("key/{number}")).await?.is_some());
    }
    Ok(())
}

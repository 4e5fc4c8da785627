//! The methods that stop a program, or change the verdict on it.

use std::time::Duration;

use kvraft_test::{Cluster, ProgramResult, Simulation};

use crate::{connect, failures::write_under_lock, without_faults};

async fn serve(cluster: Cluster) -> ProgramResult {
    connect(&cluster).put("k", "v").await?;
    std::future::pending().await
}

#[test]
fn endless_program_times_out_with_advice() {
    let simulation = without_faults().shrink_runs(0).timeout(Duration::from_secs(1));
    let failure = simulation.try_run(serve).unwrap_err();
    assert_eq!(failure.name(), "command-timed-out");
    assert!(failure.to_string().contains("with `stop_after`"), "{failure}");
}

#[test]
fn service_that_is_stopped_after_a_time_passes() {
    without_faults().stop_after(Duration::from_secs(1)).run(serve);
}

#[test]
fn service_that_is_stopped_once_judged_passes() {
    without_faults().duration(Duration::from_secs(1)).until_judged().run(serve);
}

#[test]
fn allowed_mistake_passes() {
    let plan = "set servers 1\non each locked-write 2 expire-lease";
    let simulation = Simulation::new().plan(plan).replicas(2).allow("unfenced-lock");
    simulation.run(async |cluster| write_under_lock(cluster, false).await);
}

#[test]
#[should_panic = "SUSPICIOUS unfenced-lock"]
fn strict_run_fails_on_an_unproven_mistake() {
    let plan = "set servers 1\non locked-write 2 expire-lease";
    let simulation = Simulation::new().plan(plan).replicas(1).shrink_runs(0).strict();
    simulation.run(async |cluster| write_under_lock(cluster, false).await);
}

#[test]
fn fault_writes_below_an_allowed_prefix() {
    let simulation = Simulation::new().plan("set servers 1\non get 1 write").allow_writes("k");
    simulation.run(async |cluster| {
        let client = connect(&cluster);
        client.put("key", "v").await?;
        client.get("key").await?;
        assert_eq!(client.get("key").await?.unwrap().version, 2);
        Ok(())
    });
}

#[test]
#[should_panic = "`replicas` applies only to `run`"]
fn method_without_an_effect_is_rejected() {
    without_faults().replicas(2).run_built_in();
}

async fn block_in_place(cluster: Cluster) -> ProgramResult {
    connect(&cluster).put("k", "v").await?;
    tokio::task::block_in_place(|| Ok(()))
}

#[test]
#[should_panic = "`block_in_place` needs `worker_threads`"]
fn blocking_on_a_single_thread_fails_with_advice() {
    without_faults().shrink_runs(0).run(block_in_place);
}

#[test]
fn worker_threads_permit_blocking() {
    without_faults().worker_threads(2).run(block_in_place);
}

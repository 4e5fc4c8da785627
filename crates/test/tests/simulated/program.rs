//! The faults that kill and pause the program.

use std::{
    fs::File,
    future::pending,
    os::unix::net::{UnixListener, UnixStream},
    time::{Duration, Instant},
};

use kvraft_client::Operation;
use kvraft_test::{Cluster, ProgramResult, Simulation};

use crate::{connect, failures::write_under_lock, one_seed, with_plan};

async fn create_user(cluster: Cluster, is_atomic: bool) -> ProgramResult {
    let client = connect(&cluster);
    for name in ["a", "b"] {
        let user = format!("users/{name}");
        let home = format!("homes/{name}");
        if client.get(user.clone()).await?.is_some() {
            continue;
        }
        if is_atomic {
            let transaction = client.transaction().then(Operation::put(user, ""));
            transaction.then(Operation::put(home, "")).commit().await?;
        } else {
            client.put(user, "").await?;
            client.put(home, "").await?;
        }
    }
    Ok(())
}

fn kills() -> Simulation {
    one_seed().servers(1).faults("kill-program").check(async |cluster| {
        for key in ["homes/a", "homes/b"] {
            connect(&cluster).get(key).await?.ok_or("a user has no home")?;
        }
        Ok(())
    })
}

#[test]
fn kill_separates_two_puts() {
    let failure = kills().try_run(async |it| create_user(it, false).await).unwrap_err();
    assert_eq!(failure.name(), "check-failed");
    assert!(failure.to_string().contains("kills program-1"), "{failure}");
}

#[test]
fn transaction_survives_kills() {
    kills().run(async |it| create_user(it, true).await);
}

#[test]
#[should_panic = "MISTAKE unfenced-lock"]
fn paused_holder_loses_its_lock() {
    let simulation = with_plan("on locked-write 1 pause-program 3s").replicas(2);
    simulation.run(async |cluster| {
        let client = connect(&cluster);
        let lease = client.lease(Duration::from_secs(1)).await?;
        let _lock = lease.lock("lock").await?;
        for step in 0..2 {
            client.put("report", format!("replica {}, step {step}", cluster.replica())).await?;
        }
        Ok(())
    });
}

#[test]
fn fenced_lock_survives_kills_and_pauses() {
    let simulation = one_seed().servers(1).faults("program").replicas(2);
    simulation.run(async |it| write_under_lock(it, true).await);
}

#[test]
fn run_lasts_until_the_lease_of_a_killed_copy_expires() {
    let simulation =
        with_plan("on write 1 kill-program 100ms").until_judged().check(async |cluster| {
            assert!(connect(&cluster).get("member").await?.is_none());
            Ok(())
        });
    simulation.run(async |cluster| {
        if File::create_new(cluster.directory().join("started")).is_ok() {
            crate::streams::register(&cluster).await?;
        }
        pending().await
    });
}

#[test]
fn pause_does_not_count_against_the_timeout() {
    let simulation = with_plan("on write 1 pause-program 17s").timeout(Duration::from_secs(10));
    simulation.run(async |cluster| {
        let started = Instant::now();
        // The client's own timeout expires during the pause.
        drop(create_user(cluster, true).await);
        assert!(started.elapsed() >= Duration::from_secs(17));
        Ok(())
    });
}

#[test]
fn kill_closes_the_unix_sockets_of_a_copy() {
    with_plan("on write 1 kill-program").run(async |cluster| {
        let path = cluster.directory().join("service.sock");
        if path.exists() {
            assert!(UnixStream::connect(&path).is_err(), "the killed copy still listens");
            return Ok(());
        }
        let _listener = UnixListener::bind(&path)?;
        create_user(cluster, true).await?;
        Err("the copy was not killed".into())
    });
}

//! The detection, shrinking and reports of failures.

use std::{fs, io::Read as _, time::Duration};

use kvraft_client::Operation;
use kvraft_test::{Cluster, ProgramResult, Simulation};
use tokio::time::sleep;

use crate::{connect, one_seed, test_command, without_faults};

pub(crate) async fn write_under_lock(cluster: Cluster, is_fenced: bool) -> ProgramResult {
    let client = connect(&cluster);
    for round in 0..3 {
        let lease = client.lease(Duration::from_secs(1)).await?;
        let lock = lease.lock("lock").await?;
        sleep(Duration::from_millis(200)).await;
        let value = format!("replica {}, round {round}", cluster.replica());
        if is_fenced {
            client
                .transaction()
                .when(lock.held())
                .then(Operation::put("report", value))
                .commit()
                .await?;
        } else {
            client.put("report", value).await?;
        }
        lease.close().await?;
    }
    Ok(())
}

#[test]
fn unfenced_lock_fails_and_shrinks_to_one_fault() {
    let simulation = Simulation::new().servers(1).replicas(2);
    let failure = simulation.try_run(async |it| write_under_lock(it, false).await).unwrap_err();
    println!("{failure}");
    assert_eq!(failure.name(), "unfenced-lock");
    let plan: kvraft_chaos::Plan = failure.plan().parse().unwrap();
    assert_eq!(plan.fault_count(), 1);
    for file in ["run.html", "run.plan", "requests.log", "server-1.log", "trace.log"] {
        assert!(fs::metadata(failure.directory().join(file)).unwrap().len() > 0, "{file}");
    }
    // The page takes its leaders from these lines.
    let log = fs::read_to_string(failure.directory().join("server-1.log")).unwrap();
    assert!(log.contains(" became leader term="), "{log}");
}

#[test]
fn fenced_lock_passes() {
    Simulation::default()
        .seeds(0..2)
        .repeat_only_failed_seeds()
        .replicas(2)
        .run(async |it| write_under_lock(it, true).await);
}

#[test]
fn saved_plan_replays_the_same_trace() {
    let plan = "seed 7\nset servers 1\non put 2 lose-response\non txn 1 lose-response";
    let result = Simulation::new().plan(plan).try_run(async |cluster| {
        connect(&cluster).put("a", "1").await?;
        connect(&cluster).put("b", "2").await?;
        Ok(())
    });
    let failure = result.unwrap_err();
    assert_eq!(failure.name(), "command-failed");
    if std::env::var_os("KVRAFT_TEST_PLAN").is_some() {
        return;
    }
    let name = "failures::saved_plan_replays_the_same_trace";
    assert!(failure.to_string().contains(&format!("--exact {name}")), "{failure}");
    let replayed = failure.directory().with_file_name("seed-7");
    fs::remove_dir_all(&replayed).unwrap();
    let mut replay = test_command(name);
    replay.env("KVRAFT_TEST_PLAN", failure.directory().join("run.plan"));
    assert!(replay.output().unwrap().status.success());
    let traces = [failure.directory(), &replayed].map(|it| fs::read(it.join("trace.log")).unwrap());
    assert!(traces[0] == traces[1]);
    assert!(replay.env("KVRAFT_TEST_SEEDS", "8").output().unwrap().status.success());
    assert!(replayed.with_file_name("seed-8").exists());
}

#[test]
fn sweep_without_an_injected_fault_fails_unless_it_is_a_replay() {
    let simulation = Simulation::new().seeds(0..2).servers(1).faults("break-watch");
    let result = simulation.try_run(async |it| Ok(connect(&it).put("k", "v").await.map(drop)?));
    if std::env::var("KVRAFT_TEST_SEEDS").is_ok_and(|seeds| !seeds.contains("..")) {
        return result.unwrap();
    }
    assert_eq!(result.unwrap_err().name(), "no-fault-injected");
    let mut replay =
        test_command("failures::sweep_without_an_injected_fault_fails_unless_it_is_a_replay");
    assert!(replay.env("KVRAFT_TEST_SEEDS", "1").output().unwrap().status.success());
}

#[test]
fn panic_in_a_task_fails_a_supervised_replica() {
    let result = without_faults().replicas(1).shrink_runs(0).try_run(async |cluster| {
        connect(&cluster).put("k", "v").await?;
        // A restarted replica would succeed.
        if fs::File::create_new(cluster.directory().join("started")).is_ok() {
            drop(tokio::spawn(async { panic!("the invariant is broken") }).await);
        }
        Ok(())
    });
    let failure = result.unwrap_err();
    assert_eq!(failure.name(), "command-panicked");
    assert!(format!("{failure:?}").contains("the invariant is broken"), "{failure}");
}

#[test]
fn failed_check_fails_the_seed() {
    let simulation =
        without_faults().shrink_runs(0).check(async |_| Err("the sum is wrong".into()));
    let result = simulation.try_run(async |it| Ok(connect(&it).put("k", "v").await.map(drop)?));
    assert_eq!(result.unwrap_err().name(), "check-failed");
}

#[test]
fn unseeded_source_is_reported_with_the_first_difference() {
    let result = without_faults().try_run(async |cluster| {
        let mut bytes = [0; 16];
        fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
        connect(&cluster).put("nonce", bytes.to_vec()).await?;
        Ok(())
    });
    let failure = result.unwrap_err();
    println!("{failure}");
    assert_eq!(failure.name(), "not-deterministic");
    let report = failure.to_string();
    let line = report.lines().find(|line| line.contains("second run:")).unwrap();
    assert!(line.contains("from program-1") && line.contains("nonce"));
}

/// Waits for a minute of real time.
#[test]
#[should_panic = "because program-1 is in a busy loop, or blocks"]
fn blocked_program_is_named() {
    without_faults().shrink_runs(0).run(async |_| {
        let (mut reader, _writer) = std::io::pipe()?;
        Ok(reader.read_exact(&mut [0])?)
    });
}

#[test]
fn thread_outside_the_simulation_is_named() {
    let (_sender, receiver) = std::sync::mpsc::channel::<()>();
    std::thread::Builder::new().name("early".into()).spawn(move || receiver.recv()).unwrap();
    let failure = without_faults().try_run(async |_| Ok(())).unwrap_err();
    assert_eq!(failure.name(), "not-deterministic");
    assert!(failure.to_string().contains("the thread \"early\""), "{failure}");
}

#[test]
#[should_panic = "the invariant is broken"]
fn panic_fails_a_program_without_a_cluster() {
    one_seed().run_without_cluster(async || panic!("the invariant is broken"));
}

#[test]
#[should_panic = "command-exited-early"]
fn early_exit_fails_a_program_without_a_cluster() {
    one_seed().run_without_cluster(async || std::process::exit(0));
}

#[test]
#[should_panic = "command-timed-out"]
fn deadlock_fails_a_program_without_a_cluster() {
    one_seed().run_without_cluster(async || std::future::pending().await);
}

#[test]
fn real_time_from_a_finished_thread_is_reported() {
    let time = std::thread::spawn(std::time::SystemTime::now).join().unwrap();
    let result = without_faults().try_run(async move |cluster| {
        connect(&cluster).put("time", format!("{time:?}")).await?;
        Ok(())
    });
    assert_eq!(result.unwrap_err().name(), "not-deterministic");
}

#[test]
#[should_panic = "no-such-key"]
fn unknown_server_setting_is_named() {
    without_faults().server_setting("no-such-key=1").run_built_in();
}

#[test]
#[should_panic = "only one simulation"]
fn second_simulation_in_a_test_is_rejected() {
    for _ in 0..2 {
        one_seed().run_without_cluster(async || Ok(()));
    }
}

#[test]
#[should_panic = "program is in a busy loop: it yields"]
fn asynchronous_busy_loop_is_named() {
    one_seed().timeout(Duration::from_secs(3)).worker_threads(1).run_without_cluster(async || {
        let task = tokio::spawn(async {
            loop {
                tokio::task::yield_now().await;
            }
        });
        task.await?
    });
}

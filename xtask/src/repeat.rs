//! Repeats the test suites that run real servers, to find intermittent failures.

use std::fs::{self, File};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Result, ensure};

use crate::run::{build_debug, cargo, target_folder};

/// The integration tests that start servers.
const SUITES: [&str; 4] = ["commands", "etcd", "servers", "embedded"];

/// The tests to repeat.
#[derive(clap::Args)]
pub(crate) struct RepeatOptions {
    /// Only tests whose name contains one of these [default: all]
    pub(crate) names: Vec<String>,
    /// Number of rounds; every second one runs beside a load on all cores
    #[arg(long, default_value_t = 20)]
    pub(crate) rounds: u32,
}

/// Runs all rounds. The output and the servers' logs of failed ones stay in `target/tmp`.
pub(crate) fn repeat(root: &Path, options: &RepeatOptions) -> Result<()> {
    build_debug(root)?;
    let folder = target_folder(root)?.join("tmp");
    fs::create_dir_all(&folder)?;
    let mut failed_count = 0;
    for round in 1..=options.rounds {
        let path = folder.join(format!("round-{round}.log"));
        let log = File::create(&path)?;
        let mut test = cargo(root);
        test.args(["test", "--workspace", "--no-fail-fast"]);
        test.args(SUITES.map(|suite| format!("--test={suite}"))).arg("--").args(&options.names);
        test.stdout(log.try_clone()?).stderr(log);
        let status = if round % 2 == 0 { beside_load(|| test.status()) } else { test.status() }?;
        if status.success() {
            let has_run = fs::read_to_string(&path)?.contains(" ... ok");
            ensure!(has_run, "no test's name contains any of {:?}", options.names);
            fs::remove_file(&path)?;
            println!("round {round} passed");
        } else {
            failed_count += 1;
            println!("round {round} FAILED: see {}", path.display());
        }
    }
    let (rounds, folder) = (options.rounds, folder.display());
    ensure!(failed_count == 0, "{failed_count} of {rounds} rounds failed; logs are in {folder}");
    Ok(())
}

/// Runs `work` while one thread per core spins.
fn beside_load<T>(work: impl FnOnce() -> T) -> T {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        result
    })
}

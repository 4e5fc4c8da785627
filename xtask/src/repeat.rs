//! Repeats the test suites that run real servers, to find intermittent failures.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Result, ensure};
use clap::ValueEnum;

use crate::browser_tests::{self, browser_tests};
use crate::chaos::chaos;
use crate::conformance::{self, ConformanceOptions, conformance};
use crate::packages::{self, packages};
use crate::part::Part;
use crate::run::{build_debug, cargo, run, target_folder};
use crate::seed_demo::seed_demo;
use crate::tools::need;

/// The integration tests that start servers.
const TEST_TARGETS: [&str; 5] = ["recipes", "commands", "etcd", "servers", "embedded"];

/// A part of CI that runs real servers.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Suite {
    Tests,
    SeedDemo,
    Chaos,
    Packages,
    Conformance,
    Browser,
}

impl Suite {
    fn tools(self) -> &'static [&'static str] {
        match self {
            Self::Tests | Self::SeedDemo | Self::Chaos => &[],
            Self::Packages => packages::TOOLS,
            Self::Conformance => conformance::QUICK_TOOLS,
            Self::Browser => browser_tests::TOOLS,
        }
    }
}

/// The tests to repeat.
#[derive(clap::Args)]
pub(crate) struct RepeatOptions {
    /// Only Rust tests whose name contains one of these
    #[arg(conflicts_with = "suites")]
    names: Vec<String>,
    /// Only these suites [default: all]
    #[arg(long, value_delimiter = ',')]
    suites: Vec<Suite>,
    /// Number of rounds; even rounds run while all cores are busy
    #[arg(long, default_value_t = 20)]
    rounds: u32,
    /// The share of the rounds to run.
    #[arg(skip)]
    part: Part,
}

impl RepeatOptions {
    pub(crate) fn of_part(rounds: u32, part: Part) -> Self {
        Self { names: Vec::new(), suites: Vec::new(), rounds, part }
    }
}

/// Runs all rounds, even after a failure. The servers' logs of failed ones stay in `target/tmp`.
pub(crate) fn repeat(root: &Path, options: &RepeatOptions) -> Result<()> {
    let suites = match (&options.suites[..], &options.names[..]) {
        ([], []) => Suite::value_variants(),
        ([], _) => &[Suite::Tests],
        (suites, _) => suites,
    };
    need(&suites.iter().flat_map(|suite| suite.tools()).copied().collect::<Vec<_>>())?;
    let kvraft = build_debug(root)?;
    if suites.iter().any(|suite| matches!(suite, Suite::Tests)) {
        // Build now, because the first round may run under CPU load.
        run(test_command(root).arg("--no-run"))?;
    }
    let folder = target_folder(root)?.join("tmp");
    fs::create_dir_all(&folder)?;
    let mut failed = Vec::new();
    for round in options.part.select(1..=options.rounds)? {
        for suite in suites {
            let log = folder.join(format!("round-{round}.log"));
            let work = || match suite {
                Suite::Tests => rust_tests(root, &options.names, &log),
                Suite::SeedDemo => seed_demo(root, &kvraft),
                Suite::Chaos => chaos(&kvraft, 0..3),
                Suite::Packages => packages(root, &kvraft),
                Suite::Conformance => conformance(root, &ConformanceOptions::quick(kvraft.clone())),
                // The other browser tests only open recorded pages.
                Suite::Browser => browser_tests(root, &kvraft, &["ui/", "viewer/live"]),
            };
            match if round % 2 == 0 { with_cpu_load(work) } else { work() } {
                Ok(()) => println!("round {round} of {suite:?} passed"),
                Err(error) => {
                    println!("round {round} of {suite:?} FAILED: {error:#}");
                    failed.push(format!("round {round} of {suite:?}"));
                }
            }
        }
    }
    ensure!(failed.is_empty(), "failed: {}; logs are in {}", failed.join(", "), folder.display());
    Ok(())
}

fn test_command(root: &Path) -> Command {
    let mut test = cargo(root);
    test.args(["test", "--workspace", "--no-fail-fast"]);
    test.args(TEST_TARGETS.map(|target| format!("--test={target}")));
    test
}

/// Runs the tests, and keeps their output in `log` if they fail.
fn rust_tests(root: &Path, names: &[String], log: &Path) -> Result<()> {
    let file = File::create(log)?;
    let mut test = test_command(root);
    test.arg("--").args(names);
    let status = test.stdout(file.try_clone()?).stderr(file).status()?;
    ensure!(status.success(), "see {}", log.display());
    let has_run = fs::read_to_string(log)?.contains(" ... ok");
    ensure!(has_run, "no test's name contains any of {names:?}");
    Ok(fs::remove_file(log)?)
}

/// Runs `work` while one thread per core spins.
fn with_cpu_load<T>(work: impl FnOnce() -> T) -> T {
    /// Stops the threads even if `work` panics, because the scope waits for them.
    struct Stop<'a>(&'a AtomicBool);

    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = Stop(&is_done);
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        work()
    })
}

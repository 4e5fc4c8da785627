//! The checks that every change must pass. All seeds are fixed; `nightly` varies them.

use std::fs::File;
use std::io::Seek as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::api::{ApiOptions, api};
use crate::browser_tests::{self, browser_tests};
use crate::budget::check_budget;
use crate::chaos::chaos;
use crate::chart::check_chart;
use crate::conformance::{self, ConformanceOptions, Go, conformance};
use crate::damage::{DamageOptions, damage};
use crate::determinism::determinism_across_threads;
use crate::packages::{self, packages};

use crate::processes::Guard;
use crate::run::{Step, build_debug, cargo, run, run_steps};
use crate::scripts::lint_scripts;
use crate::seed_demo::seed_demo;
use crate::suites::{all_suites, default_suites, long_suites, long_unit_tests};
use crate::tools::need;

/// The README's commands for new users.
const README_RUN: &str = "cargo run -- cluster -n 3 --data-dir data --ui";
const README_TEST: &str = "cargo test --workspace";

/// Runs every check. Tests with real servers mostly wait, so [`background_checks`] run
/// concurrently.
pub(crate) fn ci(root: &Path) -> Result<()> {
    let linters: &[&str] = &["actionlint", "git", "helm", "shellcheck", "size"];
    need(&[linters, browser_tests::TOOLS, conformance::QUICK_TOOLS, packages::TOOLS].concat())?;
    run_steps(vec![
        Step::new("the README's commands", || readme(root)),
        Step::new("no conflict markers", || no_conflict_markers(root)),
        Step::new("format", || run(cargo(root).args(["fmt", "--all", "--check"]))),
        Step::new("workflows and shell scripts", || lint_scripts(root)),
        Step::new("the Helm chart", || check_chart(root)),
        Step::new("the size of the build", || check_budget(root)),
    ])?;
    // Build now: later, cargo would block on the background build's lock.
    for mut suites in all_suites(root)? {
        run(suites.args(["--no-run", "--quiet"]))?;
    }
    let kvraft = build_debug(root)?;
    let background = Background::start(&kvraft.with_file_name("xtask"))?;
    let foreground = run_steps(vec![
        Step::new("long test suites", || run(&mut long_suites(root)?)),
        Step::new("the example of KVRaft (Go)", || seed_demo(root, &kvraft)),
        Step::new("chaos on real processes", || chaos(&kvraft, 0..3)),
        Step::new("packages", || packages(root, &kvraft)),
        Step::new("conformance", || conformance(root, &ConformanceOptions::quick(kvraft.clone()))),
        Step::new("browser tests", || browser_tests(root, &kvraft, &["--grep-invert", "@nightly"])),
        // These come last, because they may wait for the background build's lock.
        Step::new(README_TEST, || run(&mut default_suites(root))),
        Step::new("long unit tests", || run(&mut long_unit_tests(root))),
        conformance::first_program::step(root, &kvraft),
    ]);
    // Wait even if a foreground step failed. Killing the background process would orphan its builds
    // and lose its results.
    println!("\n── waiting for the checks in the background");
    let background = background.finish();
    foreground.and(background)?;
    // These steps have time limits, so run them last, when nothing else competes for the CPU.
    run_steps(vec![
        Step::new("damaged data directories", || damage(root, &DamageOptions::quick(&kvraft))),
        Step::new("simulation", || {
            run(Command::new(&kvraft).args(["sim", "--seeds", "0..27", "--jobs", "2"]))
        }),
        Step::new("determinism", || determinism_across_threads(&kvraft)),
    ])
}

/// Runs the CPU-bound checks that have no time limit.
pub(crate) fn background_checks(root: &Path) -> Result<()> {
    let clippy = |targets: &str| {
        run(cargo(root).args([
            "clippy",
            "--workspace",
            targets,
            "--locked",
            "--",
            "-D",
            "warnings",
        ]))
    };
    run_steps(vec![
        // This comes first, because it also compiles the libraries of the conformance tests.
        Step::new("Go code", || Go::find(root)?.check()),
        // `--all-targets` omits the long suites.
        Step::new("clippy", || clippy("--all-targets").and_then(|()| clippy("--test=*"))),
        Step::new("documentation and released API", || api(root, &ApiOptions::default())),
    ])
}

/// A process that runs [`background_checks`] at the lowest priority, and its output.
struct Background {
    process: Guard,
    log: File,
}

impl Background {
    fn start(xtask: &Path) -> Result<Self> {
        let log = tempfile::tempfile()?;
        let mut command = Command::new("nice");
        command.args(["-n", "19"]).arg(xtask).arg("ci-background");
        let process = Guard::spawn(command.stdout(log.try_clone()?).stderr(log.try_clone()?))?;
        Ok(Self { process, log })
    }

    /// Waits for the checks and prints their output.
    fn finish(mut self) -> Result<()> {
        let status = self.process.child.wait()?;
        self.log.rewind()?;
        std::io::copy(&mut self.log, &mut std::io::stdout())?;
        ensure!(status.success(), "cargo xtask ci-background exited with {status}");
        Ok(())
    }
}

/// Checks that the README contains the two commands that CI runs.
fn readme(root: &Path) -> Result<()> {
    let text = std::fs::read_to_string(root.join("README.md")).context("reading README.md")?;
    for command in [README_RUN, README_TEST] {
        ensure!(text.lines().any(|line| line == command), "README.md has no line `{command}`");
    }
    Ok(())
}

/// Rejects Git conflict markers, which no other check would detect in files that are not compiled.
fn no_conflict_markers(root: &Path) -> Result<()> {
    let mut git = Command::new("git");
    git.args(["-c", "safe.directory=*", "grep", "-InE", "^(<{7}|>{7}) "]).current_dir(root);
    // `git grep` exits with 1 if nothing matches.
    let found = git.output().context("starting git")?;
    let text = String::from_utf8_lossy(&found.stdout);
    ensure!(found.status.code() == Some(1), "{text}{}", String::from_utf8_lossy(&found.stderr));
    Ok(())
}

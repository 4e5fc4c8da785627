//! The checks that every change must pass. All seeds are fixed; `nightly` varies them.

mod background;

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

pub(crate) use self::background::Background;
use crate::browser_tests::{self, browser_tests};
use crate::budget::check_budget;
use crate::chaos::chaos;
use crate::chart::check_chart;
use crate::conformance::{self, ConformanceOptions, conformance};
use crate::damage::{DamageOptions, damage};
use crate::determinism::determinism_across_threads;
use crate::packages::{self, packages};
use crate::part::Part;
use crate::run::{Step, build_debug, cargo, kvraft_path, run, run_steps};
use crate::scripts::lint_scripts;
use crate::seed_demo::seed_demo;
use crate::suites::{default_suites, long_suites};
use crate::tools::need;

/// The README's commands for new users.
const README_RUN: &str = "cargo run -- cluster -n 3 --data-dir data --ui";
const README_TEST: &str = "cargo test --workspace";

/// Runs every check. Tests with real servers mostly wait, so [`Background`] work runs beside them.
pub(crate) fn ci(root: &Path) -> Result<()> {
    let linters: &[&str] = &["actionlint", "git", "helm", "shellcheck", "size"];
    need(&[linters, browser_tests::TOOLS, conformance::QUICK_TOOLS, packages::TOOLS].concat())?;
    run_steps(vec![
        Step::new("the README's commands", || readme(root)),
        Step::new("no conflict markers", || no_conflict_markers(root)),
        Step::new("format", || run(cargo(root).args(["fmt", "--all", "--check"]))),
        Step::new("workflows and shell scripts", || lint_scripts(root)),
        Step::new("the Helm chart", || check_chart(root)),
    ])?;
    let kvraft = kvraft_path(root, "debug")?;
    let xtask = kvraft.with_file_name("xtask");

    // The last crates of the program compile one after the other.
    let build = vec![
        Step::new("building the program", || build_debug(root).map(drop)),
        Step::new("the size of the build", || check_budget(root)),
    ];
    Background::BuildEtcd.run_beside(&xtask, build)?;

    // These need only the program, and never wait for cargo's lock.
    let program_tests = vec![
        Step::new("the example of KVRaft (Go)", || seed_demo(root, &kvraft)),
        Step::new("chaos on real processes", || chaos(&kvraft, 0..3)),
        Step::new("packages", || packages(root, &kvraft)),
        Step::new("browser tests", || browser_tests(root, &kvraft, &["--grep-invert", "@nightly"])),
    ];
    Background::BuildTests.run_beside(&xtask, program_tests)?;

    let suites = vec![
        Step::new("long test suites", || run(&mut long_suites(root, Part::default())?)),
        // This limits the pauses between writes, so it must not share the disk with a linker.
        Step::new("conformance", || conformance(root, &ConformanceOptions::quick(kvraft.clone()))),
        // These come last, because they may wait for clippy to release cargo's lock.
        Step::new(README_TEST, || run(&mut default_suites(root))),
        conformance::first_program::step(root, &kvraft),
    ];
    Background::Lint.run_beside(&xtask, suites)?;

    // These steps have time limits, so run them last, when nothing else competes for the CPU.
    run_steps(vec![
        Step::new("damaged data directories", || damage(root, &DamageOptions::quick(&kvraft))),
        Step::new("simulation", || {
            run(Command::new(&kvraft).args(["sim", "--seeds", "0..27", "--jobs", "2"]))
        }),
        Step::new("determinism", || determinism_across_threads(&kvraft)),
    ])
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

//! Searches for the bugs in `server` with the tests that run whole servers in virtual time.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use cargo_metadata::Message;

use super::BugOptions;
use crate::planted::switches::{self, Switches};
use crate::planted::{Bug, Scratch, planted};
use crate::run::{output, target_folder};

/// The test that runs the clients and checks of `kvraft chaos`.
const BUILT_IN_TEST: &str = "servers::guarantees_hold_under_random_faults";

/// A bug must be found within this many seeds.
const SEED_COUNT_MAX: u64 = 100;

/// Requires each bug to fail its test, and prints a markdown table.
pub(super) fn search(root: &Path, bugs: &[Bug], options: &BugOptions, from: u64) -> Result<()> {
    ensure!(cfg!(target_os = "linux"), "the search for the bugs in `server` needs Linux");
    let suites = build(root)?;
    println!("\n| bug | found by | seeds | seconds |\n|---|---|--:|--:|");
    let mut errors = Vec::new();
    for bug in bugs {
        if let Err(error) = search_for(&suites, bug, options, from) {
            errors.push(format!("{}: {error:#}", bug.name));
        }
    }
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Builds the test suites with all bugs behind switches, and returns their executables.
fn build(root: &Path) -> Result<Vec<PathBuf>> {
    let bugs = planted(root, &[])?;
    let (switches, mut rejected) = Switches::of_server_bugs(root, &bugs);
    if let Some((name, error)) = rejected.pop_first() {
        return Err(error.context(name));
    }
    let mut cargo = Scratch::with_sources(root, &switches.sources()?)?.cargo("test", "kvraft-test");
    cargo.args(["--package=kvraft-server", "--test=simulated", "--test=servers", "--no-run"]);
    cargo.arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit());
    // In the usual folder, this build would replace the tree's own tests.
    cargo.env("CARGO_TARGET_DIR", target_folder(root)?.join("planted-servers"));
    let mut suites = Vec::new();
    for message in Message::parse_stream(output(&mut cargo)?.as_bytes()) {
        if let Message::CompilerArtifact(artifact) = message? {
            suites.extend(artifact.executable.map(PathBuf::from));
        }
    }
    Ok(suites)
}

fn search_for(suites: &[PathBuf], bug: &Bug, options: &BugOptions, from: u64) -> Result<()> {
    let test = Test::find(suites, bug.test.as_deref().unwrap_or(BUILT_IN_TEST))?;
    let started = Instant::now();
    let mut seeds = from..from.saturating_add(SEED_COUNT_MAX);
    while !seeds.is_empty()
        && let Some((seed, report)) = test.run(&bug.name, &seeds)?
    {
        seeds.start = seed + 1;
        if let Some(check) = &bug.chaos_check
            && !report.contains(&format!("VIOLATION of {check}:"))
        {
            continue;
        }
        let found_by = bug.chaos_check.as_deref().unwrap_or(test.name);
        let seconds = started.elapsed().as_secs_f64();
        println!("| {} | {found_by} | {} | {seconds:.1} |", bug.name, seeds.start - from);
        if !options.no_control
            && let Some((_, report)) = test.run("", &(seed..seed + 1))?
        {
            bail!("the control fails:\n{report}");
        }
        return Ok(());
    }
    bail!("not found in {SEED_COUNT_MAX} seeds from {from}")
}

struct Test<'a> {
    suite: &'a Path,
    name: &'a str,
}

impl<'a> Test<'a> {
    fn find(suites: &'a [PathBuf], name: &'a str) -> Result<Self> {
        for suite in suites {
            if output(Command::new(suite).args(["--list", "--exact", name]))?.contains(name) {
                return Ok(Self { suite, name });
            }
        }
        bail!("the suites `simulated` and `servers` have no test {name}")
    }

    /// Returns the first seed that fails, and its report. An empty `bug` enables none.
    fn run(&self, bug: &str, seeds: &Range<u64>) -> Result<Option<(u64, String)>> {
        let mut command = Command::new(self.suite);
        command.args(["--exact", self.name]).env(switches::VARIABLE, bug);
        command.env("KVRAFT_TEST_SEEDS", format!("{}..{}", seeds.start, seeds.end));
        let result = command.env("KVRAFT_TEST_SHRINK_RUNS", "0").output()?;
        if result.status.success() {
            return Ok(None);
        }
        let report = String::from_utf8_lossy(&result.stdout).into_owned();
        let seed = failed_seed(&report).with_context(|| format!("no seed ran:\n{report}"))?;
        Ok(Some((seed, report)))
    }
}

/// Reads the seed from the folder that a report names.
fn failed_seed(report: &str) -> Option<u64> {
    let folder = report.lines().find_map(|line| line.strip_prefix("files: "))?;
    folder.rsplit_once("/seed-")?.1.parse().ok()
}

//! Runs etcd's tests, each in its own process and network namespace.
//!
//! The tests mostly wait, so several run concurrently. They need separate namespaces because they
//! all use the same ports.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kvraft_harness::{in_own_network, map_parallel};

use super::go::{Go, Score, Tests};
use crate::processes::Guard;
use crate::run::output;

/// Timeout per test. Tests have their own timeouts, but a few can wait forever.
const TIME_MAX: Duration = Duration::from_secs(5 * 60);

const TESTS_PER_PROCESSOR: usize = 2;

/// Arguments for new network and PID namespaces, whose processes all exit with the first one.
const UNSHARE_ARGS: [&str; 5] = ["--net", "--pid", "--fork", "--kill-child", "--mount-proc"];

/// Configures a test to use a server. Takes the server binary, the test's suite, a scratch
/// directory, and the command that will run the test.
type Prepare<'a> = dyn Fn(&Path, &Tests, &Path, &mut Command) -> Result<()> + Sync + 'a;

/// Runs the tests against each server binary. Only failures with the last binary, which is kvraft,
/// cause an error.
pub(super) fn run_suites(
    go: &Go,
    name: &str,
    servers: &[PathBuf],
    tests: &[Test<'_>],
    prepare: &Prepare<'_>,
) -> Result<()> {
    let unshare = unshare_args()?;
    let mut failed_count = 0;
    for server in servers {
        let logs = go.log(name).with_extension(server.file_name().unwrap_or_default());
        fs::create_dir_all(&logs)?;
        let runner = Runner { unshare: &unshare, server, logs: &logs, prepare };
        failed_count = runner.run_all(tests)?;
    }
    ensure!(failed_count == 0, "{failed_count} of etcd's tests failed");
    Ok(())
}

/// A test, and the `-test.skip` pattern for its excluded subtests.
pub(super) struct Test<'a> {
    suite: &'a Tests,
    name: String,
    skipped: String,
}

/// Returns all tests except those in `excluded`. An unknown name is an error.
pub(super) fn select_tests<'a, 'b>(
    suites: &'a [Tests],
    excluded: impl Iterator<Item = &'b str>,
) -> Result<Vec<Test<'a>>> {
    let mut excluded: Vec<_> = excluded.collect();
    let mut chosen = Vec::new();
    let mut whole_count = 0;
    for suite in suites {
        let printed = output(suite.command(&["-test.list=."]).current_dir(&suite.folder))?;
        let is_test = |line: &&str| line.starts_with("Test") || line.starts_with("Example");
        for name in printed.lines().filter(is_test) {
            let matches_test = |line: &mut &str| line.split('/').next() == Some(name);
            let mut found: Vec<_> = excluded.extract_if(.., matches_test).collect();
            // Put the least nested patterns first. Go stops at the first pattern that could match a
            // subtest, and would ignore a later one that skips the parent.
            found.sort_by_key(|line| line.matches('/').count());
            if found.contains(&name) {
                whole_count += 1;
            } else {
                chosen.push(Test { suite, name: name.to_owned(), skipped: found.join("|") });
            }
        }
    }
    ensure!(excluded.is_empty(), "etcd has no such tests: {excluded:?}");
    let part_count = chosen.iter().filter(|test| !test.skipped.is_empty()).count();
    println!("{} tests; excluded: {whole_count}, and parts of {part_count}", chosen.len());
    Ok(chosen)
}

/// Returns the names in an exclusion list. Names are indented, and reasons are not.
pub(super) fn names(list: &str) -> impl Iterator<Item = &str> {
    list.lines().filter(|line| line.starts_with(' ')).map(str::trim)
}

/// Returns the arguments for `unshare`. Without root, `--map-root-user` grants permission to set up
/// the network.
pub(super) fn unshare_args() -> Result<Vec<&'static str>> {
    for first in [None, Some("--map-root-user")] {
        let words: Vec<_> = first.into_iter().chain(UNSHARE_ARGS).collect();
        if output(Command::new("unshare").args(&words).arg("true")).is_ok() {
            return Ok(words);
        }
    }
    bail!("`unshare --net` failed: run these tests as root, or enable user namespaces")
}

/// The server binary and log directory for a test run.
struct Runner<'a> {
    unshare: &'a [&'static str],
    server: &'a Path,
    logs: &'a Path,
    prepare: &'a Prepare<'a>,
}

impl Runner<'_> {
    /// Runs all tests concurrently, then retries each failure alone, because the tests' timeouts
    /// can be too short on a busy machine. Returns the number that failed twice.
    fn run_all(&self, tests: &[Test<'_>]) -> Result<usize> {
        let jobs = thread::available_parallelism()?.get() * TESTS_PER_PROCESSOR;
        let results = map_parallel(tests, jobs, |test| {
            if self.run(test).is_ok() {
                return None;
            }
            println!("{} failed and will be retried", test.name);
            Some(test)
        });
        let again: Vec<_> = results.into_iter().flatten().collect();
        let mut failed_count = 0;
        for test in &again {
            // Keep the evidence of the first attempt.
            let log = self.log(test);
            fs::rename(&log, log.with_extension("first.log"))?;
            if let Err(error) = self.run(test) {
                println!("{} failed twice: {error:#}", test.name);
                failed_count += 1;
            }
        }
        let passed = tests.len() - failed_count;
        let second = again.len() - failed_count;
        println!("{passed} passed, {second} of them at the second attempt; {failed_count} failed");
        Ok(failed_count)
    }

    fn log(&self, test: &Test<'_>) -> PathBuf {
        self.logs.join(format!("{}.log", test.name))
    }

    fn run(&self, test: &Test<'_>) -> Result<()> {
        let log = self.log(test);
        let file = File::create(&log)?;
        let folder = tempfile::tempdir()?;
        let mut command = in_own_network(self.unshare, &test.suite.program);
        command.arg("-test.v").arg(format!("-test.run=^{}$", test.name));
        if !test.skipped.is_empty() {
            command.arg(format!("-test.skip={}", test.skipped));
        }
        command.env("TMPDIR", folder.path());
        (self.prepare)(self.server, test.suite, folder.path(), &mut command)?;
        let mut running = Guard::logged(&mut command, file)?;
        let see = || format!("see {}", log.display());
        let status = running.wait_for_end(TIME_MAX).with_context(see)?;
        let text = fs::read(&log)?;
        let text = String::from_utf8_lossy(&text);
        let printed: Vec<_> = text.lines().filter(|line| !line.contains(" logger.go:")).collect();
        let score = Score::read(&printed.join("\n"));
        ensure!(score.skipped == 0, "the test skipped itself: {}", see());
        let has_passed = status.success() && score.passed == 1 && score.failed.is_empty();
        ensure!(has_passed, "{}", score.failed.first().cloned().unwrap_or_else(see));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::names;

    /// Every excluded test is listed under a reason.
    #[test]
    fn every_exclusion_has_a_reason() {
        for list in [
            include_str!("../../../tests/conformance/etcd-tests.txt"),
            include_str!("../../../tests/conformance/etcd-client-tests.txt"),
        ] {
            assert!(names(list).all(|name| name.starts_with("Test") || name.ends_with("_test.go")));
            for group in list.split("\n\n").skip(1) {
                let (reason, tests) = group.split_once("\n  ").unwrap();
                assert!(reason.ends_with(':') && !tests.is_empty(), "{group}");
            }
        }
    }
}

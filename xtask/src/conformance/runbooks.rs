//! Runs operators' procedures on etcd and on kvraft under etcd's name, and compares the results.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use super::go::{Go, score};
use super::histories;
use super::upgrade::build_last_release;
use crate::run::Step;

/// The runbooks of a quick run. They avoid membership changes, for which etcd waits five seconds.
const QUICK_TESTS: [&str; 7] = [
    "TestMemberDirectoryIsABackup",
    "TestRemovingMemberDirectoryResetsAServer",
    "TestRestoreOneMember",
    "TestRestoreThreeMembers",
    "TestForceNewClusterAfterRestore",
    "TestReplaceThreeServers",
    "TestEtcdIsInstalledAgain",
];

/// The tests that need the programs of Kubernetes on `PATH`.
const KUBERNETES_TEST: &str = "^TestKubernetes";

/// The tests that also need `helm` and `weed`.
const CHART_TEST: &str = "^TestChart";

const CHART_SEQUENCES_TEST: &str = "^TestChartSequences";

pub(crate) const DAILY_SEQUENCE_COUNT: u64 = 50;

/// Backups, restores, recoveries and the replacement of etcd's program.
pub(crate) fn step<'a>(go: &'a Go, kvraft: &'a Path, is_quick: bool) -> Step<'a> {
    Step::new("runbooks, compared with etcd", move || {
        let selection = if is_quick {
            format!("-test.run=^({})$", QUICK_TESTS.join("|"))
        } else {
            format!("-test.skip={KUBERNETES_TEST}|{CHART_TEST}|{}", histories::TEST)
        };
        run_tests(go, kvraft, "runbooks", &[&selection]).map(drop)
    })
}

/// Replaces etcd and reverts deletions below Kubernetes, and prints how long writes paused.
pub(crate) fn kubernetes<'a>(go: &'a Go, kvraft: &'a Path) -> Step<'a> {
    Step::new("runbooks: replacement and revert below Kubernetes", || {
        let selection = format!("-test.run={KUBERNETES_TEST}");
        let log = run_tests(go, kvraft, "runbooks-kubernetes", &[&selection])?;
        for line in std::fs::read_to_string(log)?.lines().filter(|it| it.contains("paused")) {
            println!("{}", line.trim());
        }
        Ok(())
    })
}

/// Installs the Helm chart and the generated manifest through a real API server.
pub(crate) fn chart<'a>(go: &'a Go, kvraft: &'a Path) -> Step<'a> {
    Step::new("the Helm chart and the manifest for Kubernetes", || {
        let flags = ["-test.run", CHART_TEST, "-test.skip", CHART_SEQUENCES_TEST];
        run_tests(go, kvraft, "chart", &flags).map(drop)
    })
}

/// Operates the chart in generated orders. By default, the seeds change each day.
pub(crate) fn chart_sequences<'a>(
    root: &'a Path,
    go: &'a Go,
    kvraft: &'a Path,
    older: Option<&'a Path>,
    seeds: Option<&'a str>,
) -> Step<'a> {
    Step::new("chart-sequences: operations and failures in any order", move || {
        let older = match older {
            Some(older) => older.canonicalize()?,
            None => build_last_release(root)?,
        };
        let older = format!("-older={}", older.display());
        let daily = histories::daily_seeds(DAILY_SEQUENCE_COUNT)?;
        let seeds = seeds.unwrap_or(daily.as_str());
        println!("to repeat this run: cargo xtask conformance chart-sequences --seeds {seeds}");
        let flags = ["-test.run", CHART_SEQUENCES_TEST, "-seeds", seeds, older.as_str()];
        run_tests(go, kvraft, "chart-sequences", &flags).map(drop)
    })
}

/// Builds the tests and the programs that they need.
pub(super) fn command(go: &Go, kvraft: &Path, flags: &[&str]) -> Result<Command> {
    let mut command = go.tests("./runbooks")?.command(flags);
    command.arg("-kvraft").arg(kvraft).arg("-etcd").arg(go.etcd()?);
    command.arg("-etcdutl").arg(go.etcdutl()?);
    Ok(command)
}

/// Runs the selected tests, and returns the path of their log.
fn run_tests(go: &Go, kvraft: &Path, name: &str, flags: &[&str]) -> Result<PathBuf> {
    let mut command = command(go, kvraft, flags)?;
    // The tests mostly wait, so more of them run at once than a small machine has cores.
    command.arg("-test.parallel=4");
    let log = go.log(name);
    let failed_count = score(&mut command, &log)?.failed.len();
    ensure!(failed_count == 0, "{failed_count} runbooks failed: see {}", log.display());
    Ok(log)
}

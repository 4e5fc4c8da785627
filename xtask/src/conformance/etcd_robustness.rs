//! Runs etcd's robustness tests: clients write, read, watch and compact while servers are killed,
//! partitioned and replaced, and etcd's model validates the history.
//!
//! Each run chooses its faults at random.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use kvraft_harness::in_own_network;

use super::etcd_runner::unshare_args;
use super::etcd_tests::Programs;
use super::go::{Go, score};
use super::go_suites::run_on_each;
use crate::run::Step;

const PACKAGE: &str = "./robustness";

const DISCARD_PROXY_ERRORS: &str = "case <-ep.proxy.Ready():
    go func(server proxy.Server) {
        for {
            select {
            case <-server.Error():
            case <-server.Done():
                return
            }
        }
    }(ep.proxy)";

const SKIP_OUTDATED_STATUS: &str = "if resp.Header.Revision+5 <= lastRev {
        continue
    }
    compactRev := random.RandRange(";

/// Patches to the test code: file, old text, new text.
const CHANGES: [(&str, &str, &str); 4] = [
    // The tests cannot read kvraft's log, so reconstruct the committed requests from client
    // reports.
    ("main_test.go", "report.PersistedRequestsCluster(lg, c)", "changesTold(clientReports)"),
    // Disable the failpoints inside etcd's own code.
    ("scenarios/scenarios.go", "WithGoFailEnabled(true)", "WithGoFailEnabled(false)"),
    // A peer's proxy stops accepting after 16 unread errors, which a slow start can cause.
    ("../framework/e2e/etcd_process.go", "case <-ep.proxy.Ready():", DISCARD_PROXY_ERRORS),
    // `RunCompactLoop` panics if `Status` reports a revision far below its last compaction. That
    // happens if a starting kvraft server has not caught up after 1 s; etcd would not respond yet.
    ("traffic/etcd.go", "compactRev := random.RandRange(", SKIP_OUTDATED_STATUS),
];

pub(crate) fn step<'a>(root: &'a Path, go: &'a Go, servers: &'a [PathBuf]) -> Step<'a> {
    Step::new("etcd-robustness: etcd's model checks histories under faults", move || {
        let unshare = unshare_args()?;
        let etcd = go.with_etcd_module("tests", &[PACKAGE], |copy| {
            let folder = copy.join(PACKAGE);
            fs::copy(
                root.join("tests/conformance/robustness/changes.go"),
                folder.join("changes.go"),
            )?;
            CHANGES.iter().try_for_each(|(file, old, new)| replace(&folder.join(file), old, new))
        })?;
        let tests = etcd.tests(PACKAGE)?;
        let programs = Programs::build(go)?;
        run_on_each(go, "etcd-robustness", servers, |server, log| {
            let folder = tempfile::tempdir()?;
            let mut command = in_own_network(&unshare, &tests.program);
            command.args(["-test.v", "-test.run=^TestRobustnessExploratory$", "-test.count=3"]);
            // A failed test saves its client reports in `RESULTS_DIR`.
            command.env("TMPDIR", folder.path()).env("RESULTS_DIR", log.with_extension("d"));
            programs.prepare(server, &tests, folder.path(), &mut command)?;
            score(&mut command, log)
        })
    })
}

fn replace(file: &Path, old: &str, new: &str) -> Result<()> {
    let name = || file.display().to_string();
    let text = fs::read_to_string(file).with_context(name)?;
    ensure!(text.contains(old), "{} no longer contains {old:?}", name());
    fs::write(file, text.replace(old, new)).with_context(name)
}

//! Runs a controller's tests with controller-runtime's `envtest`, as the guide to test fixtures
//! describes. They need `kube-apiserver` on `PATH`.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use tempfile::TempDir;

use super::go::{Go, score};
use super::go_suites::run_on_each;
use crate::run::{Step, run};

/// `envtest` starts each server as its etcd.
pub(crate) fn step<'a>(go: &'a Go, servers: &'a [PathBuf]) -> Step<'a> {
    Step::new("envtest: a controller's tests", || {
        let tests = go.tests("./envtest")?;
        run_on_each(go, "envtest", servers, |server, log| {
            let mut command = tests.command(&[]);
            let _link = set_etcd(&mut command, server)?;
            score(command.env_remove("ETCD_ENDPOINTS"), log)
        })
    })
}

/// The tests pass under faults, and `kube-apiserver` gets no proven finding.
pub(crate) fn under_chaos<'a>(go: &'a Go, kvraft: &'a Path) -> Step<'a> {
    Step::new("envtest under kvraft chaos", move || {
        let tests = go.tests("./envtest")?;
        let mut chaos = Command::new(kvraft);
        let _link = set_etcd(&mut chaos, kvraft)?;
        chaos.args(["chaos", "--seeds=0..5", "--duration=20s"]);
        chaos.arg("--out").arg(tests.program.with_extension("d"));
        run(chaos.arg("--").arg(&tests.program))
    })
}

/// Makes `envtest` start `server` under etcd's name. The link lasts as long as the returned folder.
fn set_etcd(command: &mut Command, server: &Path) -> Result<TempDir> {
    let folder = tempfile::tempdir()?;
    let link = folder.path().join("etcd");
    symlink(server, &link)?;
    command.env("TEST_ASSET_ETCD", link);
    Ok(folder)
}

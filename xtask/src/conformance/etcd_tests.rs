//! Runs etcd's end-to-end tests with kvraft in place of etcd.
//!
//! The tests start servers with etcd's binary name and flags, and query them with `etcdctl` and
//! `curl`. Exclusions are listed in `tests/conformance/etcd-tests.txt`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::etcd_runner::{names, run_suites, select_tests};
use super::go::{Go, Tests};
use crate::run::Step;

pub(crate) fn step<'a>(root: &'a Path, go: &'a Go, servers: &'a [PathBuf]) -> Step<'a> {
    Step::new("etcd-tests: etcd's own end-to-end tests", move || {
        let excluded = fs::read_to_string(root.join("tests/conformance/etcd-tests.txt"))?;
        let packages = ["./common", "./e2e"];
        let etcd = go.with_etcd_module("tests", &packages, |_| Ok(()))?;
        let suites = packages.map(|package| etcd.tests_with(package, &["-tags=e2e"]));
        let suites = suites.into_iter().collect::<Result<Vec<_>>>()?;
        let tests = select_tests(&suites, names(&excluded))?;
        let programs = Programs::build(go)?;
        run_suites(go, "etcd-tests", servers, &tests, &|server, suite, folder, command| {
            programs.prepare(server, suite, folder, command)
        })
    })
}

/// etcd's tools, which the tests expect next to the server binary.
pub(super) struct Programs([PathBuf; 2]);

impl Programs {
    pub(super) fn build(go: &Go) -> Result<Self> {
        let tool = |name| go.tool(name, &format!("go.etcd.io/etcd/{name}/v3"));
        Ok(Self([tool("etcdctl")?, tool("etcdutl")?]))
    }

    /// Links the tools and the server into the test's directory and passes it as `-bin-dir`.
    pub(super) fn prepare(
        &self,
        server: &Path,
        suite: &Tests,
        folder: &Path,
        command: &mut Command,
    ) -> Result<()> {
        // Some tests write to their working directory, and all expect certificates next to it.
        let [programs, here] = ["programs", "here"].map(|name| folder.join(name));
        fs::create_dir(&programs)?;
        fs::create_dir(&here)?;
        let module = suite.folder.parent().context("the package is in no module")?;
        symlink(module.join("fixtures"), folder.join("fixtures"))?;
        symlink(server, programs.join("etcd"))?;
        for tool in &self.0 {
            let name = tool.file_name().context("the program has no file name")?;
            symlink(tool, programs.join(name))?;
        }
        command.current_dir(here).arg("-bin-dir").arg(programs);
        Ok(())
    }
}

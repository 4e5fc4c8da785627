//! Runs the integration tests of etcd's Go client against server processes instead of in-process
//! servers.
//!
//! `tests/conformance/etcd` replaces the files that start servers; the rest of the test code is
//! unchanged. Exclusions are listed in `tests/conformance/etcd-client-tests.txt`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::etcd_runner::{names, run_suites, select_tests};
use super::go::Go;
use crate::run::Step;

const PACKAGES: [&str; 10] = [
    "./integration",
    "./integration/clientv3",
    "./integration/clientv3/concurrency",
    "./integration/clientv3/connectivity",
    "./integration/clientv3/examples",
    "./integration/clientv3/experimental/recipes",
    "./integration/clientv3/lease",
    "./integration/clientv3/naming",
    "./integration/clientv3/watch",
    "./integration/proxy/grpcproxy",
];

/// The package that starts the servers, and its files that are replaced.
const FRAMEWORK: &str = "framework/integration";
const REPLACED: [&str; 5] =
    ["bridge.go", "cluster.go", "cluster_direct.go", "cluster_proxy.go", "integration.go"];

pub(crate) fn step<'a>(root: &'a Path, go: &'a Go, servers: &'a [PathBuf]) -> Step<'a> {
    Step::new("etcd-client-tests: the integration tests of etcd's Go client", move || {
        let list = fs::read_to_string(root.join("tests/conformance/etcd-client-tests.txt"))?;
        let etcd = go.with_etcd_module("tests", &PACKAGES, |copy| {
            let framework = copy.join(FRAMEWORK);
            let replaced = REPLACED.map(|name| framework.join(name));
            let excluded = names(&list).filter(|name| is_file(name)).map(|name| copy.join(name));
            for file in excluded.chain(replaced) {
                fs::remove_file(&file).with_context(|| file.display().to_string())?;
            }
            add_framework(root, &framework)
        })?;
        let suites = PACKAGES.map(|package| etcd.tests(package));
        let suites = suites.into_iter().collect::<Result<Vec<_>>>()?;
        let tests = select_tests(&suites, names(&list).filter(|name| !is_file(name)))?;
        run_suites(go, "etcd-client-tests", servers, &tests, &|server, suite, _, command| {
            command.current_dir(&suite.folder).env("CONFORMANCE_SERVER", server);
            Ok(())
        })
    })
}

/// Copies our files to `framework`, with the package `launcher`, which etcd's module cannot import.
fn add_framework(root: &Path, framework: &Path) -> Result<()> {
    let ours = root.join("tests/conformance");
    fs::create_dir(framework.join("launcher"))?;
    fs::copy(ours.join("launcher/launcher.go"), framework.join("launcher/launcher.go"))?;
    let import = format!("go.etcd.io/etcd/tests/v3/{FRAMEWORK}/launcher");
    for file in fs::read_dir(ours.join("etcd"))? {
        let file = file?;
        let text = fs::read_to_string(file.path())?.replace("kvraft/conformance/launcher", &import);
        fs::write(framework.join(file.file_name()), text)?;
    }
    Ok(())
}

/// Whether a list entry names a file rather than a test.
fn is_file(name: &str) -> bool {
    name.ends_with(".go")
}

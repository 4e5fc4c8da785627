//! Tests kvraft, and optionally etcd, with third-party software written for etcd: the official Go
//! client and Kubernetes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};

use super::go::{Go, Score, Tests, score, score_under_load};
use super::on_cluster;
use crate::cluster::Cluster;
use crate::run::{Step, wait_for};

/// The number of successive leaders killed under load.
const KILL_COUNT: usize = 4;

/// The number of entries that the load must commit between two kills.
const ENTRIES_BETWEEN_KILLS: u64 = 100;

/// Tests every call of the official Go client, and that it keeps working while leaders are killed.
pub(crate) fn client<'a>(go: &'a Go, servers: &'a [PathBuf]) -> Step<'a> {
    Step::new("etcd's Go client: every call, and leaders killed under load", || {
        let tests = go.tests("./client")?;
        run_on_each(go, "client", servers, |server, log| {
            on_cluster(server, 0, &[], |cluster| {
                // Use one server, because another may not have applied the latest write yet.
                let endpoint = format!("-endpoints={}", cluster.servers[0].client);
                score(&mut tests.command(&["-test.skip=UnderLoad", &endpoint]), log)
            })
        })?;
        run_on_each(go, "client-under-load", servers, |server, log| under_load(&tests, server, log))
    })
}

/// kvraft and Go's `crypto/x509` reach the same verdict on generated certificate chains.
pub(crate) fn certificates<'a>(go: &'a Go, binary: &'a Path) -> Step<'a> {
    Step::new("certificates, compared with Go's crypto/x509", || {
        let program = format!("-kvraft={}", binary.display());
        let mut command = go.tests("./certificates")?.command(&[&program]);
        let score = score(&mut command, &go.log("certificates"))?;
        ensure!(score.failed.is_empty(), "kvraft and Go disagree about certificates");
        Ok(())
    })
}

/// Runs Kubernetes' tests of its etcd storage layer, or of the cache in front of it.
pub(crate) fn storage<'a>(go: &'a Go, servers: &'a [PathBuf], package: &'a str) -> Step<'a> {
    Step::new(format!("Kubernetes' storage tests: {package}"), move || {
        // This file starts the servers for Kubernetes' tests.
        let file = "pkg/storage/etcd3/testserver/test_server.go";
        let go = go.with_replaced("k8s.io/apiserver", file, "kubernetes/testserver/server.go")?;
        let tests = go.tests(&format!("k8s.io/apiserver/pkg/storage/{package}"))?;
        run_on_each(&go, package, servers, |server, log| {
            score(tests.command(&[]).env("CONFORMANCE_SERVER", server), log)
        })
    })
}

/// Runs a full Kubernetes API server, creating and deleting resources while leaders are killed.
pub(crate) fn api_server<'a>(go: &'a Go, servers: &'a [PathBuf]) -> Step<'a> {
    Step::new("Kubernetes' API server: leaders killed under load", || {
        let tests = go.tests("./kubernetes")?;
        run_on_each(go, "api-server", servers, |server, log| under_load(&tests, server, log))
    })
}

/// Runs a suite against each server. Only failures with the last one, kvraft, are errors.
pub(super) fn run_on_each(
    go: &Go,
    suite: &str,
    servers: &[PathBuf],
    run: impl Fn(&Path, &Path) -> Result<Score>,
) -> Result<()> {
    let mut failed_count = 0;
    for server in servers {
        let name = server.file_name().unwrap_or_default().to_string_lossy();
        let score = run(server, &go.log(&format!("{suite}-{name}")))?;
        failed_count = score.failed.len();
    }
    ensure!(failed_count == 0, "{failed_count} tests failed");
    Ok(())
}

fn under_load(tests: &Tests, server: &Path, log: &Path) -> Result<Score> {
    on_cluster(server, 0, &[], |cluster| {
        let endpoints = format!("-endpoints={}", cluster.endpoints());
        let mut command = tests.command(&["-test.run=UnderLoad", &endpoints]);
        score_under_load(&mut command, log, || (0..KILL_COUNT).try_for_each(|_| kill(cluster)))
    })
}

/// Kills the leader and restarts it.
fn kill(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.kill_leader()?;
    cluster.leader()?;
    cluster.restart(leader)?;
    let wanted = cluster.status(leader)?.applied + ENTRIES_BETWEEN_KILLS;
    wait_for("the load to resume", Duration::from_secs(120), || {
        ensure!(
            cluster.status(leader)?.applied >= wanted,
            "the restarted server has not applied entry {wanted}"
        );
        Ok(())
    })
}

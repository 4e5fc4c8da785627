//! Moves data from kvraft to etcd and back with the tools of both, and checks that its hash is
//! preserved.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvraft_ports::free_ports;

use super::go::Go;
use crate::cluster::{Cluster, WAIT_TIME_MAX, etcdctl};
use crate::processes::Guard;
use crate::run::{Step, json_output, output, signal, wait_for};

/// Restores kvraft backups into etcd, then imports etcd's data into kvraft.
pub(crate) fn round_trip<'a>(go: &'a Go, kvraft: &'a Path) -> Step<'a> {
    Step::new("backups: from kvraft to etcd and back", || {
        let tools =
            Tools { etcd: go.etcd()?, etcdutl: go.etcdutl()?, kvraft: kvraft.to_path_buf() };
        let folder = tempfile::tempdir()?;
        let folder = folder.path();
        let mut cluster = Cluster::start(kvraft, folder, 0, &[])?;
        fill(&cluster.endpoints())?;
        // etcd must ignore the bucket that holds the quotas.
        cluster.kvraft(&["quota", "set", "key", "1MiB"])?;
        let hash = hash_of(&cluster.servers[0].client)?;
        let saved = folder.join("etcdctl.db");
        output(etcdctl(&cluster.servers[0].client).args(["snapshot", "save"]).arg(&saved))?;
        let backup = folder.join("kvraft.db");
        cluster.kvraft(&["backup", &text(&backup)])?;
        cluster.stop()?;
        let exported = folder.join("exported.db");
        let data = folder.join("s1");
        tools.kvraft(&["export", &text(&exported), "--data-dir", &text(&data)])?;
        for (number, file) in [saved, backup, exported].iter().enumerate() {
            let data = folder.join(format!("etcd{number}"));
            let again = format!("again{number}");
            tools.to_etcd_and_back(file, &data, &folder.join(again), &hash)?;
        }
        Ok(())
    })
}

struct Tools {
    etcd: PathBuf,
    etcdutl: PathBuf,
    kvraft: PathBuf,
}

impl Tools {
    fn kvraft(&self, arguments: &[&str]) -> Result<String> {
        output(Command::new(&self.kvraft).args(arguments))
    }

    fn to_etcd_and_back(&self, file: &Path, etcd: &Path, again: &Path, hash: &str) -> Result<()> {
        // `snapshot status` validates every page of the file.
        output(Command::new(&self.etcdutl).args(["snapshot", "status"]).arg(file))?;
        let mut restore = Command::new(&self.etcdutl);
        output(restore.args(["snapshot", "restore"]).arg(file).arg("--data-dir").arg(etcd))?;
        let port = free_ports(2)?;
        let client = format!("127.0.0.1:{port}");
        let peer = format!("127.0.0.1:{}", port + 1);
        let mut server = Command::new(&self.etcd);
        server.arg("--data-dir").arg(etcd);
        for side in ["--listen-client-urls", "--advertise-client-urls"] {
            server.arg(format!("{side}=http://{client}"));
        }
        server.arg(format!("--listen-peer-urls=http://{peer}"));
        let changed = serve(&mut server, &client, |client| {
            ensure!(hash_of(client)? == hash, "etcd's hash differs from kvraft's {hash}");
            // etcd writes more data, which kvraft then imports.
            fill(client)?;
            hash_of(client)
        })?;
        let report = self.kvraft(&["import", &text(etcd), "--data-dir", &text(again)])?;
        ensure!(report.contains(&changed), "expected etcd's {changed} in {report:?}");
        ensure!(report.contains("Prefix quotas restored: 1."), "no quota in {report:?}");
        let mut server = Command::new(&self.kvraft);
        server.args(["server", "--data-dir"]).arg(again);
        server.args(["--listen-client", &client, "--listen-peer", &peer]);
        serve(&mut server, &client, |client| {
            ensure!(hash_of(client)? == changed, "kvraft's hash differs from etcd's {changed}");
            fill(client)
        })
    }
}

/// Starts a server, runs `work`, and stops the server with SIGTERM.
fn serve<T>(
    command: &mut Command,
    client: &str,
    work: impl FnOnce(&str) -> Result<T>,
) -> Result<T> {
    let mut running = Guard::quiet(command)?;
    wait_for("a healthy server", WAIT_TIME_MAX, || {
        output(etcdctl(client).args(["endpoint", "health"]))
    })?;
    let done = work(client)?;
    // Ignore the exit status: etcd exits by the signal even after a clean shutdown.
    signal(running.pid(), "TERM")?;
    running.wait_for_end(WAIT_TIME_MAX)?;
    Ok(done)
}

/// Writes test data: puts, a lease, deletions and a compaction.
fn fill(endpoints: &str) -> Result<()> {
    let run = |arguments: &[&str]| output(etcdctl(endpoints).args(arguments));
    for number in 0..20 {
        run(&["put", &format!("key{}", number % 13), &"v".repeat(500 * number)])?;
    }
    let granted = run(&["lease", "grant", "3600"])?;
    let lease = granted.split(' ').nth(1).context("the lease has no id")?;
    run(&["put", "leased", "value", &format!("--lease={lease}")])?;
    run(&["del", "key1", "--prefix"])?;
    let found = json_output(etcdctl(endpoints).args(["get", "leased", "-w", "json"]))?;
    let revision = found["header"]["revision"].as_i64().context("the response has no revision")?;
    run(&["compact", &(revision - 5).to_string()])?;
    run(&["put", "last", "value"])?;
    Ok(())
}

/// Returns an up-to-date server's `HashKV`, formatted as `kvraft import` prints it.
pub(super) fn hash_of(endpoint: &str) -> Result<String> {
    // This read waits until the server has applied what was acknowledged before.
    output(etcdctl(endpoint).args(["get", "last"]))?;
    let report = json_output(etcdctl(endpoint).args(["endpoint", "hashkv", "-w", "json"]))?;
    let hash = report[0]["HashKV"]["hash"].as_u64().context("the response has no hash")?;
    Ok(format!("hash {hash}"))
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

//! Replaces a running etcd under load. No acknowledged write may be lost, and clients keep writing
//! to the same addresses.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::backups::hash_of;
use super::go::Go;
use crate::cluster::{Cluster, WAIT_TIME_MAX};
use crate::load::{Load, Writer, longest_pause, verify_writes};
use crate::processes::Guard;
use crate::run::{Step, output, wait_for};

/// The number of keys deleted at once. Exceeds the operation limit of a transaction.
const DELETED_COUNT: usize = 300;

/// Tests `kvraft follow` from snapshot to cutover.
pub(crate) fn step<'a>(go: &'a Go, kvraft: &'a Path) -> Step<'a> {
    Step::new("kvraft follow: a running etcd is replaced", || {
        let etcd = go.etcd()?;
        let folder = tempfile::tempdir()?;
        let [old, new] = ["old", "new"].map(|name| folder.path().join(name));
        fs::create_dir(&old)?;
        fs::create_dir(&new)?;
        let mut etcd = Cluster::start(&etcd, &old, 0, &[])?;
        let mut after = None;
        let written = Load::run(kvraft, &mut etcd, &[Writer::Etcdctl(100); 3], |etcd, load| {
            after = Some(replace(kvraft, &new, etcd, load)?);
            Ok(())
        })?;
        println!("longest pause between writes: {:.1?}", longest_pause(&written)?);
        verify_writes(&after.context("the new cluster did not start")?, &written)
    })
}

fn replace(kvraft: &Path, folder: &Path, etcd: &mut Cluster, load: &Load) -> Result<Cluster> {
    change(etcd)?;
    let snapshot = folder.join("etcd.db");
    let save = ["snapshot", "save", &snapshot.display().to_string()];
    output(crate::cluster::etcdctl(&etcd.servers[0].client).args(save))?;
    let mut new = Cluster::import(kvraft, folder, &snapshot)?;
    let mut follow = Follow::start(kvraft, folder, etcd, &new, &[])?;
    new.start_all()?;
    change(etcd)?;
    load.wait_for_more(100)?;
    etcd.etcdctl(&["compact", &new.revision()?.to_string()])?;
    follow.running.stop("INT", WAIT_TIME_MAX)?;

    // A new `kvraft follow` resumes where the previous one stopped.
    let mut follow = Follow::start(kvraft, folder, etcd, &new, &["--finish"])?;
    follow.wait("Stop etcd now")?;
    wait_for("equal hashes", WAIT_TIME_MAX, || {
        let hashes = [hash_of(&etcd.servers[0].client)?, hash_of(&new.servers[0].client)?];
        ensure!(hashes[0] == hashes[1], "the hashes of etcd and kvraft differ: {hashes:?}");
        Ok(())
    })?;
    etcd.kill_all()?;
    new.stop()?;
    for (server, before) in new.servers.iter_mut().zip(&etcd.servers) {
        server.client.clone_from(&before.client);
    }
    new.start_all()?;
    follow.running.wait(WAIT_TIME_MAX)?;
    load.wait_for_more(20)?;
    Ok(new)
}

/// Adds what the put load does not cover: transactions, a large deletion, and leases, one of which
/// expires soon.
fn change(etcd: &Cluster) -> Result<()> {
    for first in (0..DELETED_COUNT).step_by(100) {
        let puts: String = (first..first + 100).map(|n| format!("put many/{n} value\n")).collect();
        let mut command = crate::cluster::etcdctl(&etcd.endpoints());
        let mut txn = command.arg("txn").stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
        let mut input = txn.stdin.take().context("stdin is not piped")?;
        write!(input, "\n{puts}\n\n")?;
        drop(input);
        ensure!(txn.wait()?.success(), "a transaction failed");
    }
    etcd.etcdctl(&["del", "many/", "--prefix"])?;
    for ttl in ["2", "600"] {
        let granted = etcd.etcdctl(&["lease", "grant", ttl])?;
        let lease = granted.split(' ').nth(1).context("the lease has no id")?;
        let key = format!("leased/{lease}");
        etcd.etcdctl(&["put", &key, "value", &format!("--lease={lease}")])?;
    }
    Ok(())
}

struct Follow {
    running: Guard,
    log: PathBuf,
}

impl Follow {
    fn start(
        kvraft: &Path,
        folder: &Path,
        etcd: &Cluster,
        new: &Cluster,
        more: &[&str],
    ) -> Result<Self> {
        let log = folder.join("follow.log");
        let file = File::create(&log)?;
        let mut command = Command::new(kvraft);
        command.args(["follow", "--from", &etcd.endpoints(), "--endpoints", &new.endpoints()]);
        Ok(Self { running: Guard::logged(command.args(more), file)?, log })
    }

    fn wait(&mut self, text: &str) -> Result<()> {
        wait_for("kvraft follow", WAIT_TIME_MAX, || {
            let log = fs::read_to_string(&self.log)?;
            ensure!(log.contains(text), "{text:?} is missing: {log:?}");
            Ok(())
        })
    }
}

//! Tests a rolling upgrade from the last release under load, and the rollback.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kvraft_launcher::Program;
use serde_json::Value;

use super::{CHANGE_PAUSE_MAX, on_cluster};
use crate::cluster::{Cluster, WAIT_TIME_MAX};
use crate::load::{Load, Writer, check};
use crate::run::{Step, cargo, json_output, run, target_folder, wait_for};

/// The commit of the last release, and of `tests/conformance/runbooks/testdata/released-chart.tgz`.
const LAST_RELEASE: &str = "24b5b6a587c212514404fa2bd19c4689542d6827";

/// The server that joins during the hold.
const SPARE: usize = 3;

/// Three of the rounds in which a leader polls the members for their versions.
const VERSION_ROUNDS: Duration = Duration::from_secs(6);

/// Upgrades from `older`, or else from a build of the last release.
pub(super) fn step<'a>(root: &'a Path, binary: &'a Path, older: Option<&'a Path>) -> Step<'a> {
    let from = older.map_or_else(|| LAST_RELEASE[..8].into(), Path::to_string_lossy);
    Step::new(format!("a rolling upgrade from {from} under load, and back"), move || match older {
        Some(older) => upgrade(older, binary),
        None => upgrade(&build_last_release(root)?, binary),
    })
}

/// Builds the release in a target folder of its own. In a shared one, cargo would reuse a newer
/// build, because the sources of an earlier commit have older timestamps.
pub(crate) fn build_last_release(root: &Path) -> Result<PathBuf> {
    let folder = target_folder(root)?.join("releases").join(LAST_RELEASE);
    std::fs::create_dir_all(&folder)?;
    let archive = folder.join("source.tar");
    let mut git = Command::new("git");
    run(git.current_dir(root).args(["archive", LAST_RELEASE, "--output"]).arg(&archive))?;
    run(Command::new("tar").current_dir(&folder).arg("-xf").arg(&archive))?;
    run(cargo(&folder).args("build --locked --package kvraft --target-dir target".split(' ')))?;
    Ok(folder.join("target/debug/kvraft"))
}

/// Tests each layout of the data directory.
fn upgrade(older: &Path, newer: &Path) -> Result<()> {
    let test = |flags| on_cluster(older, 1, flags, |cluster| follow_guide(cluster, older, newer));
    test(&[])?;
    test(&["--set", "member-directory=true"])
}

/// Upgrades all servers under a hold, rolls all back, upgrades them again, and lifts the hold.
fn follow_guide(cluster: &mut Cluster, older: &Path, newer: &Path) -> Result<()> {
    let held = wait_for("the first cluster version", WAIT_TIME_MAX, || {
        Some(version(cluster, newer)?).filter(|it| *it > 1).context("it is still 1")
    })?;
    // Without a hold, one server of the older release keeps the version from rising.
    under_load(cluster, newer, |cluster, load| {
        [newer, older].into_iter().try_for_each(|program| roll(cluster, load, program, 2))
    })?;

    for server in &mut cluster.servers {
        server.environment.push(("KVRAFT_HOLD_CLUSTER_VERSION".to_owned(), held.to_string()));
    }
    under_load(cluster, newer, |cluster, load| {
        roll(cluster, load, newer, 3)?;
        std::thread::sleep(VERSION_ROUNDS);
        Ok(())
    })?;
    rewrite_files(cluster)?;
    join_as(cluster, newer)?;
    let status = cluster.kvraft(&["status", "-w", "table"])?;
    print!("{status}");
    ensure!(status.contains(&format!("hold-cluster-version is {held} on")), "no hold is shown");
    ensure!(version(cluster, newer)? == held, "the cluster version has risen despite the hold");

    let revision = cluster.revision()?;
    let before = contents(cluster, revision)?;
    // The older release must also recover from a crash of this build.
    cluster.kill(SPARE);
    join_as(cluster, older)?;
    cluster.known.push(SPARE);
    under_load(cluster, newer, |cluster, load| roll(cluster, load, older, 3))?;
    ensure!(contents(cluster, revision)? == before, "the rollback has changed the data");
    cluster.known.pop();
    cluster.etcdctl(&["member", "remove", &cluster.member(SPARE, false)?.id])?;
    cluster.kill(SPARE);

    under_load(cluster, newer, |cluster, load| {
        roll(cluster, load, newer, 3)?;
        cluster.servers.iter_mut().for_each(|server| server.environment.clear());
        roll(cluster, load, newer, 3)
    })?;
    // The status names the members without a hold for as long as they support a newer version.
    let status = wait_for("the newest cluster version", WAIT_TIME_MAX, || {
        let status = cluster.kvraft(&["status", "-w", "table"])?;
        let texts = ["hold-cluster-version", "is not held", "Not checked"];
        ensure!(!texts.iter().any(|text| status.contains(text)), "{status}");
        Ok(status)
    })?;
    print!("{status}");
    ensure!(contents(cluster, revision)? == before, "the upgrade has changed the data");
    Ok(())
}

/// Runs `work` beside writers, and checks their writes.
fn under_load(
    cluster: &mut Cluster,
    client: &Path,
    work: impl FnOnce(&mut Cluster, &Load) -> Result<()>,
) -> Result<()> {
    // Each load writes the same keys, so those of an earlier one would hide a lost write.
    cluster.etcdctl(&["del", "--prefix", "load/"])?;
    let writers = [Writer::Kvraft, Writer::Kvraft, Writer::Etcdctl(10_000)];
    let written = Load::run_through(&[0, 1, 2], client, cluster, &writers, |cluster, load| {
        work(cluster, load)?;
        load.wait_for_more(100)
    })?;
    check(cluster, &written, CHANGE_PAUSE_MAX)
}

/// Restarts the first `count` servers with `program`, one at a time.
fn roll(cluster: &mut Cluster, load: &Load, program: &Path, count: usize) -> Result<()> {
    for at in 0..count {
        load.wait_for_more(100)?;
        cluster.restart_as(at, program)?;
        println!("{} runs {}", cluster.servers[at].name, program.display());
        // Make the restarted server the leader, so that each build leads followers of the other.
        cluster.kvraft(&["move-leader", &cluster.servers[at].name])?;
    }
    Ok(())
}

/// Starts the spare server with `program`, and waits until it is a voter that has caught up.
fn join_as(cluster: &mut Cluster, program: &Path) -> Result<()> {
    cluster.servers[SPARE].program = Program::Kvraft(program.into());
    cluster.join(SPARE)?;
    cluster.member(SPARE, false)?;
    cluster.caught_up(SPARE)
}

/// Makes the running build store further kinds of state, and rewrite its table.
fn rewrite_files(cluster: &Cluster) -> Result<()> {
    let lease = cluster.ask(&["lease", "grant", "3600"])?["ID"].as_u64().context("no lease")?;
    cluster.etcdctl(&["put", "leased", "value", &format!("--lease={lease:x}")])?;
    cluster.etcdctl(&["user", "add", "alice:secret"])?;
    cluster.etcdctl(&["role", "add", "reader"])?;
    cluster.etcdctl(&["compact", "--physical", &cluster.revision()?.to_string()])?;
    cluster.etcdctl(&["defrag"]).map(drop)
}

/// The keys at `revision` with their values and metadata, and the leases, users and roles.
fn contents(cluster: &Cluster, revision: u64) -> Result<Vec<Value>> {
    let pairs = cluster.ask(&["get", "--prefix", "", &format!("--rev={revision}")])?["kvs"].take();
    ensure!(pairs.is_array(), "there are no keys at revision {revision}");
    let mut contents = vec![pairs];
    for kind in ["lease", "user", "role"] {
        contents.push(cluster.etcdctl(&[kind, "list"])?.into());
    }
    Ok(contents)
}

/// The cluster version, as the program `client` reports it.
fn version(cluster: &Cluster, client: &Path) -> Result<u64> {
    let arguments = ["status", "-w", "json", "--endpoints", &cluster.endpoints()];
    let status = json_output(Command::new(client).args(arguments))?;
    status[0]["Status"]["kvraftClusterVersion"].as_u64().context("no cluster version")
}

//! Builds the stopped servers of a setup once, with the program under test. Cases copy them.
//!
//! Invariants: every member has every write. The table has the first `CHECKPOINTED_COUNT` writes,
//! and the others are only in the journal, where they span two segments.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use kvraft_harness::remove_folder;

use crate::{
    Options, api,
    case::{Kind, Setup},
    cluster::{Cluster, PORT_COUNT},
    files::Files,
    history::{CHECKPOINTED_COUNT, EARLIER_COUNTS, Record, TEMPLATE_COUNT, WRITES, twin_writes},
    mutation::paths_of,
    salvage::salvage,
};

pub(crate) fn folder(options: &Options, setup: Setup) -> PathBuf {
    options.out.join("templates").join(setup.to_string())
}

/// The copy of a member's data directory after `count` writes.
pub(crate) fn copy_path(template: &Path, name: &str, count: usize) -> PathBuf {
    template.join(format!("{name}-after-{count}"))
}

/// The folder of a second cluster with the same settings and addresses as the template's.
pub(crate) fn twin_folder(template: &Path) -> PathBuf {
    template.join("twin")
}

/// Builds a template, and returns the first of the ports that its members have stored.
pub(crate) fn build(options: &Options, setup: Setup, has_twin: bool) -> Result<u16> {
    let folder = folder(options, setup);
    remove_folder(&folder)?;
    let first_port = kvraft_ports::free_ports(PORT_COUNT)?;
    build_cluster(options, setup, &folder, first_port, &WRITES)?;
    if has_twin {
        build_cluster(options, setup, &twin_folder(&folder), first_port, &twin_writes())?;
    }
    Ok(first_port)
}

fn build_cluster(
    options: &Options,
    setup: Setup,
    folder: &Path,
    first_port: u16,
    history: &[Record],
) -> Result<()> {
    fs::create_dir_all(folder)?;
    let mut cluster = Cluster::new(options, setup, folder, first_port)?;
    found(&mut cluster, setup, first_port + PORT_COUNT - 1)?;

    let [first, second, third] = EARLIER_COUNTS;
    for writes in [0..first, first..second] {
        start(&mut cluster, &[])?;
        // The journal releases entries only after two checkpoints.
        for part in [writes.start..writes.end - 1, writes.end - 1..writes.end] {
            write(&cluster, &history[part.clone()])?;
            wait_for_checkpoint(&cluster, &history[..part.end])?;
        }
        cluster.end_all()?;
        keep_copies(&cluster, writes.end)?;
    }

    start(&mut cluster, &["--set=limits.checkpoint-interval=1h"])?;
    write(&cluster, &history[CHECKPOINTED_COUNT..third])?;
    // Idle servers without checkpoints change no file, so this copy is consistent.
    keep_copies(&cluster, third)?;
    write(&cluster, &history[third..TEMPLATE_COUNT])?;
    cluster.end_all()?;
    keep_copies(&cluster, TEMPLATE_COUNT)?;
    verify(&cluster, setup, &history[..TEMPLATE_COUNT])
}

/// Forms the cluster, and waits for its newest formats.
fn found(cluster: &mut Cluster, setup: Setup, unused_port: u16) -> Result<()> {
    start(cluster, &[])?;
    let newest = api::metric(&cluster.servers[0].client, "kvraft_cluster_version_supported")?;
    for member in &cluster.servers {
        cluster.retry(|| {
            let version = api::metric(&member.client, "kvraft_cluster_version")?;
            ensure!(version >= newest, "the cluster version is still {version}");
            Ok(())
        })?;
    }
    if setup.is_log_released {
        // This leaves a marker file in each journal.
        let peer = format!("127.0.0.1:{unused_port}");
        cluster.run_until_success(&["member", "add", "gone", "--peer", &peer, "--learner"])?;
        cluster.run_until_success(&["member", "remove", &peer])?;
    }
    cluster.end_all()
}

fn start(cluster: &mut Cluster, flags: &[&str]) -> Result<()> {
    for index in 0..cluster.servers.len() {
        cluster.start_founder(index, flags)?;
    }
    wait_until_applied(cluster)
}

/// Waits until every member has applied all acknowledged writes.
fn wait_until_applied(cluster: &Cluster) -> Result<()> {
    for member in &cluster.servers {
        cluster.retry(|| api::ping(&member.client)).with_context(|| member.log.tail())?;
    }
    Ok(())
}

fn write(cluster: &Cluster, writes: &[Record]) -> Result<()> {
    for record in writes {
        cluster.retry(|| api::write(&cluster.servers[0].client, record))?;
        wait_until_applied(cluster)?;
    }
    Ok(())
}

/// Waits until each member's table has exactly these writes, which a salvage shows once the
/// journal is removed.
fn wait_for_checkpoint(cluster: &Cluster, writes: &[Record]) -> Result<()> {
    for member in &cluster.servers {
        cluster.retry(|| {
            let mut files = Files::read(&member.data)?;
            files.0.retain(|path, _| !path.contains("journal/"));
            let saved = salvage(cluster, &files, &cluster.folder)?;
            ensure!(saved == writes, "the table of {} lacks writes", member.name);
            Ok(())
        })?;
    }
    Ok(())
}

fn keep_copies(cluster: &Cluster, count: usize) -> Result<()> {
    for member in &cluster.servers {
        Files::read(&member.data)?.write(&copy_path(&cluster.folder, &member.name, count))?;
    }
    Ok(())
}

/// Checks that the template matches its setup, and that a salvage of it yields every write.
fn verify(cluster: &Cluster, setup: Setup, writes: &[Record]) -> Result<()> {
    for member in &cluster.servers {
        let files = Files::read(&member.data)?;
        let older = paths_of(Kind::OlderSegment, setup, &files);
        let oldest = older.first().context("the journal has no older segment")?;
        let is_released = !oldest.ends_with("0000000000000001.seg");
        ensure!(is_released == setup.is_log_released, "the journal begins with {oldest}");
        let saved = salvage(cluster, &files, &cluster.folder)?;
        ensure!(saved == writes, "a salvage of {} is incomplete", member.name);
    }
    Ok(())
}

//! A long run of checked clients with restarts, backups and a member's replacement. The first server
//! is never restarted, so that its leaks add up.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::cluster::{Cluster, etcdctl};
use crate::conformance::Go;
use crate::processes::{Guard, status_number};
use crate::run::{build_kvraft, output, target_folder};

const DEFAULT_MINUTES: u32 = 30;
const ROUND_COUNT: u32 = 12;

/// Each resource, and the absolute growth that is tolerated even if it exceeds 10 %. Disk use
/// changes by whole segments.
const RESOURCES: [(&str, u64); 4] =
    [("memory, MiB", 8), ("disk, MiB", 64), ("descriptors", 4), ("threads", 3)];

type Usage = [u64; RESOURCES.len()];

/// Options for the soak.
#[derive(clap::Args)]
pub(crate) struct SoakOptions {
    /// Length of the run, whose first third must fill the journal and caches [default: 30]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    minutes: Option<u32>,
    /// Use this kvraft binary instead of building with the `dist` profile
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
}

impl SoakOptions {
    pub(crate) fn of_program(kvraft: &Path) -> Self {
        Self { minutes: None, binary: Some(kvraft.to_owned()) }
    }
}

/// Runs the soak, and prints the first server's median use of resources in each round.
///
/// # Errors
/// When a client's check fails, the servers' states differ, or a resource keeps growing.
pub(crate) fn soak(root: &Path, options: &SoakOptions) -> Result<()> {
    let binary = options.binary.clone().map_or_else(|| build_kvraft(root, "dist"), Ok)?;
    let mut command = Command::new(Go::find(root)?.tool("soak", "./soak")?);
    let folder = tempfile::tempdir_in(target_folder(root)?)?.keep();
    println!("a failed run leaves its data and logs in {}", folder.display());
    let mut cluster = Cluster::start(&binary, &folder, 1, &[])?;
    let endpoints = Vec::from_iter(cluster.servers.iter().map(|it| it.client.as_str())).join(",");
    command.args(["-endpoints", &endpoints]).env("ETCD_CLIENT_DEBUG", "error");
    let mut clients = Guard::spawn(command.stdin(Stdio::piped()))?;
    let length = Duration::from_secs(60) * options.minutes.unwrap_or(DEFAULT_MINUTES);
    let mut samples = Vec::new();
    println!("medians of: {}", RESOURCES.map(|it| it.0).join("; "));
    for round in 0..ROUND_COUNT {
        let event = disturb(&mut cluster, round, &folder)?;
        let first = samples.len();
        let until = Instant::now() + length / ROUND_COUNT;
        while Instant::now() < until {
            ensure!(clients.child.try_wait()?.is_none(), "the clients failed after {event}");
            samples.push(measure(cluster.pid(0)?, &cluster.servers[0].data)?);
            std::thread::sleep(Duration::from_secs(1));
        }
        println!("{:?} after {event}", medians(&samples[first..]));
    }
    drop(clients.child.stdin.take());
    clients.wait(Duration::from_secs(300))?;
    cluster.equal_hashes()?;
    cluster.stop()?;
    let growing = growing(&samples);
    ensure!(growing.is_empty(), "resources keep growing: {}", growing.join("; "));
    Ok(std::fs::remove_dir_all(folder)?)
}

fn disturb(cluster: &mut Cluster, round: u32, folder: &Path) -> Result<&'static str> {
    if round == 3 {
        let id = cluster.member(2, false)?.id;
        cluster.kill(2);
        cluster.known = vec![0, 1];
        cluster.kvraft(&["member", "remove", &id])?;
        cluster.join(3)?;
        cluster.member(3, false)?;
        cluster.known.push(3);
        return Ok("a replacement");
    }
    if round.is_multiple_of(2) {
        let mut save = etcdctl(&cluster.servers[0].client);
        save.args(["--command-timeout=5m", "snapshot", "save"]);
        output(save.arg(folder.join("backup")))?;
        return Ok("a backup");
    }
    let (signal, event) = if round % 4 == 1 { ("KILL", "a crash") } else { ("TERM", "a restart") };
    if cluster.leader()? != 1 {
        cluster.kvraft(&["move-leader", &cluster.servers[1].name])?;
    }
    cluster.end_with(1, signal)?;
    cluster.restart(1).map(|()| event)
}

fn measure(pid: u32, data: &Path) -> Result<Usage> {
    Ok([
        status_number(pid, "RssAnon:")? >> 10,
        size_bytes(data) >> 20,
        std::fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64,
        status_number(pid, "Threads:")?,
    ])
}

/// Skips files that disappear meanwhile.
fn size_bytes(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size_bytes(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |it| it.len()),
    }
}

fn medians(samples: &[Usage]) -> Usage {
    std::array::from_fn(|at| {
        let mut values = Vec::from_iter(samples.iter().map(|usage| usage[at]));
        *values.select_nth_unstable(samples.len() / 2).1
    })
}

/// Describes the resources that grew from the second third of the run to the last.
fn growing(samples: &[Usage]) -> Vec<String> {
    let third = samples.len() / 3;
    let before = medians(&samples[third..2 * third]);
    let after = medians(&samples[2 * third..]);
    let mut growing = Vec::new();
    for (((name, noise), before), after) in RESOURCES.into_iter().zip(before).zip(after) {
        if after > before + noise.max(before / 10) {
            growing.push(format!("{name}: from {before} to {after}"));
        }
    }
    growing
}

#[cfg(test)]
mod tests {
    #[test]
    fn leak_is_growth_but_warm_up_cycles_and_spikes_are_not() {
        let usage =
            |at: u64| [at.min(90), at % 20 * 30, 30 + at / 10, if at == 290 { 99 } else { 9 }];
        let samples = Vec::from_iter((0..300).map(usage));
        assert_eq!(super::growing(&samples), ["descriptors: from 45 to 55"]);
    }
}

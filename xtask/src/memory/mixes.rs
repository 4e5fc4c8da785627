//! Runs the mixes of `tests/conformance/mixes` on etcd and then on kvraft, each time on a new
//! cluster.

use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use anyhow::{Context, Result, bail, ensure};
use kvraft_base::checksum;
use kvraft_harness::map_parallel;
use serde::Deserialize;

use super::peak::peak_mib;
use super::verdict::{Outcome, find_faults};
use crate::cluster::Cluster;
use crate::conformance::Go;
use crate::run::{empty_folder, json_output, target_folder};

const HEAD: &str = "\
| seed | servers | route | focus | limit, MiB | etcd fits | peak, MiB | failed requests | verdict |
|--:|--:|---|---|--:|---|--:|--:|---|";

/// The part of a mix that determines its cluster and its row.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Mix {
    seed: u64,
    #[serde(rename = "LimitMiB")]
    limit_mib: u64,
    servers: usize,
    route: String,
    focus: String,
}

pub(super) struct Comparison {
    kvraft: PathBuf,
    etcd: PathBuf,
    client: PathBuf,
    folder: PathBuf,
    /// The folder with the outcomes of this etcd under this client.
    cache: PathBuf,
}

impl Comparison {
    pub(super) fn prepare(root: &Path, kvraft: PathBuf, etcd: Option<PathBuf>) -> Result<Self> {
        let go = Go::find(root)?;
        let client = go.tool("mixes", "./mixes")?;
        let etcd = etcd.map_or_else(|| go.etcd(), Ok)?;
        let folder = target_folder(root)?.join("mixes");
        let cache = folder.join(format!("etcd-{}-{}", fingerprint(&etcd)?, fingerprint(&client)?));
        fs::create_dir_all(&cache)?;
        Ok(Self { kvraft, etcd, client, folder, cache })
    }

    /// Prints a row for each seed, and then the details of those that failed.
    pub(super) fn check_seeds(&self, seeds: Range<u64>, job_count: u16) -> Result<()> {
        println!("\nA pair of figures is kvraft / etcd.\n\n{HEAD}");
        let count = seeds.end - seeds.start;
        let results =
            map_parallel(seeds, job_count, |seed| self.check_seed(seed).map_err(|it| (seed, it)));
        let failures: Vec<_> = results.into_iter().filter_map(Result::err).collect();
        for (seed, error) in &failures {
            println!("\nseed {seed}:\n{error:#}\nlogs: {}", self.logs(*seed).display());
            println!(
                "to repeat: cargo xtask check-memory --seeds {seed} --binary {} --etcd {}",
                self.kvraft.display(),
                self.etcd.display(),
            );
        }
        ensure!(failures.is_empty(), "{} of {count} mixes failed", failures.len());
        println!("\n{count} of {count} mixes passed");
        Ok(())
    }

    fn check_seed(&self, seed: u64) -> Result<()> {
        empty_folder(&self.logs(seed))?;
        let mix: Mix = serde_json::from_value(json_output(&mut self.client_command(seed))?)?;
        let Mix { limit_mib, servers, route, focus, .. } = &mix;
        let etcd = self.etcd_outcome(&mix).context("running etcd")?;
        let arguments = ["--set", &format!("memory-limit={limit_mib}MiB")];
        let kvraft =
            self.run(&mix, "kvraft", &self.kvraft, &arguments).context("running kvraft")?;
        let faults = find_faults(*limit_mib, &kvraft, &etcd);
        println!(
            "| {seed} | {servers} | {route} | {focus} | {limit_mib} | {} \
             | {} / {} | {} / {} | {} |",
            if etcd.fits(*limit_mib) { "yes" } else { "no" },
            kvraft.peak_mib,
            etcd.peak_mib,
            kvraft.report.failure_count(),
            etcd.report.failure_count(),
            if faults.is_empty() { "ok" } else { "FAILED" },
        );
        ensure!(faults.is_empty(), [faults, kvraft.report.failure_lines()].concat().join("\n"));
        Ok(fs::remove_dir_all(self.logs(seed))?)
    }

    fn etcd_outcome(&self, mix: &Mix) -> Result<Outcome> {
        let file = self.cache.join(format!("{}.json", mix.seed));
        let cached = fs::read(&file).unwrap_or_default();
        if let Ok(outcome) = serde_json::from_slice(&cached) {
            return Ok(outcome);
        }
        let outcome = self.run(mix, "etcd", &self.etcd, &[])?;
        let violations = &outcome.report.violations;
        ensure!(violations.is_empty(), "the client rejects etcd's responses: {violations:?}");
        // Failures on a busy machine would otherwise excuse those of kvraft in every later run.
        if outcome.report.is_fully_served() || !outcome.fits(mix.limit_mib) {
            fs::write(file, serde_json::to_vec(&outcome)?)?;
        }
        Ok(outcome)
    }

    /// Runs a mix on one system. Keeps the logs, but not the data.
    fn run(&self, mix: &Mix, name: &str, binary: &Path, arguments: &[&str]) -> Result<Outcome> {
        let folder = self.logs(mix.seed).join(name);
        fs::create_dir(&folder)?;
        let mut cluster = Cluster::new(binary, &folder, 0, arguments)?;
        if mix.servers == 1 {
            cluster.make_single();
        }
        cluster.start_with_leader_first()?;
        let mut client = self.client_command(mix.seed);
        client.args(["-endpoints", &cluster.endpoints()]);
        client.stderr(File::create(folder.join("client.log"))?);
        let measured = peak_mib(&Mutex::new(cluster.pids()), || json_output(&mut client));
        for server in &mut cluster.servers[..mix.servers] {
            if let Some(status) = server.reap() {
                bail!("{} exited with {status}", server.name);
            }
            server.wipe()?;
        }
        let (report, peak_mib) = measured?;
        fs::write(folder.join("report.json"), format!("{report:#}\n"))?;
        Ok(Outcome { peak_mib, report: serde_json::from_value(report)? })
    }

    fn client_command(&self, seed: u64) -> Command {
        let mut command = Command::new(&self.client);
        command.arg(format!("-seed={seed}"));
        command
    }

    fn logs(&self, seed: u64) -> PathBuf {
        self.folder.join(format!("seed-{seed}"))
    }
}

fn fingerprint(binary: &Path) -> Result<String> {
    let bytes = fs::read(binary).with_context(|| format!("reading {}", binary.display()))?;
    Ok(format!("{:08x}", checksum(&bytes)))
}

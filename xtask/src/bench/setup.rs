//! Shared code for the comparisons with etcd: binaries, clusters and medians.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tempfile::TempDir;

use super::PROFILE;
use crate::cluster::{Cluster, etcdctl};
use crate::conformance::Go;
use crate::processes::resident_kib;
use crate::run::{build_kvraft, output, target_folder, wait_for};

/// Raises the quota: with its default of 2 GiB, etcd would reject the puts of a long run.
const ETCD_ARGUMENTS: [&str; 2] = ["--log-level=error", "--quota-backend-bytes=68719476736"];

const START_TIME_MAX: Duration = Duration::from_secs(600);

/// The binaries to measure and the location of their data.
#[derive(clap::Args)]
pub(super) struct SetupOptions {
    /// Use this kvraft binary instead of building with the `dist` profile
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Use this etcd binary instead of building it; its file name must contain `etcd`
    #[arg(long, value_name = "FILE")]
    etcd: Option<PathBuf>,
    /// Directory for server data; must be on a real disk [default: in target]
    #[arg(long)]
    data_dir: Option<PathBuf>,
}

pub(super) struct Setup {
    pub(super) kvraft: PathBuf,
    /// By default, the etcd release pinned in `tests/conformance/go.mod`.
    pub(super) etcd: PathBuf,
    /// Whether clients connect with TLS. Peers never do.
    pub(super) has_tls: bool,
    /// Whether a cluster has one server instead of three.
    pub(super) is_single: bool,
    pub(super) data_dir: PathBuf,
}

/// A cluster whose data is deleted on drop.
pub(super) struct Servers {
    pub(super) name: &'static str,
    pub(super) cluster: Cluster,
    _folder: TempDir,
}

impl Servers {
    /// Returns the mean resident memory of a server.
    pub(super) fn resident_mib(&self) -> Result<f64> {
        let pids = self.cluster.pids();
        let kib = pids.iter().map(|pid| resident_kib(*pid)).sum::<Result<u64>>()?;
        Ok(kib as f64 / 1_024.0 / pids.len() as f64)
    }

    /// Ends a server with a signal and restarts it. Returns the seconds until it serves a
    /// linearizable read.
    pub(super) fn restart(&mut self, at: usize, signal: &str) -> Result<f64> {
        self.cluster.end_with(at, signal)?;
        let start = Instant::now();
        self.cluster.start_founder(at)?;
        // Keep each attempt short, because gRPC backs off for a second before it reconnects.
        let read = || {
            let mut get = etcdctl(&self.cluster.servers[at].client);
            output(get.args(["--command-timeout=100ms", "get", "key0000000000"]))
        };
        wait_for("a server to start", START_TIME_MAX, read)?;
        Ok(start.elapsed().as_secs_f64())
    }
}

/// Starts a new cluster of one system.
pub(super) type Start = fn(&Setup) -> Result<Servers>;

impl Setup {
    pub(super) fn build(root: &Path, options: &SetupOptions) -> Result<Self> {
        Ok(Self {
            etcd: options.etcd.clone().map_or_else(|| Go::find(root)?.etcd(), Ok)?,
            has_tls: false,
            is_single: false,
            kvraft: options.binary.clone().map_or_else(|| build_kvraft(root, PROFILE), Ok)?,
            data_dir: options.data_dir.clone().map_or_else(|| target_folder(root), Ok)?,
        })
    }

    pub(super) fn start_etcd(&self) -> Result<Servers> {
        self.start_etcd_with(&[])
    }

    pub(super) fn start_etcd_with(&self, arguments: &[&str]) -> Result<Servers> {
        self.start("etcd", &self.etcd, &[&ETCD_ARGUMENTS, arguments].concat())
    }

    pub(super) fn start_kvraft(&self) -> Result<Servers> {
        self.start_kvraft_with(&[])
    }

    pub(super) fn start_kvraft_with(&self, arguments: &[&str]) -> Result<Servers> {
        self.start("kvraft", &self.kvraft, arguments)
    }

    /// Starts three kvraft servers from a snapshot of etcd.
    pub(super) fn import(&self, snapshot: &Path) -> Result<Servers> {
        let folder = self.create_folder()?;
        let mut cluster = Cluster::import(&self.kvraft, folder.path(), snapshot)?;
        cluster.start_with_leader_first()?;
        Ok(Servers { name: "kvraft", cluster, _folder: folder })
    }

    pub(super) fn create_folder(&self) -> Result<TempDir> {
        tempfile::tempdir_in(&self.data_dir).context("creating a directory for the servers' data")
    }

    fn start(&self, name: &'static str, program: &Path, arguments: &[&str]) -> Result<Servers> {
        let folder = self.create_folder()?;
        let mut cluster = Cluster::new(program, folder.path(), 0, arguments)?;
        if self.is_single {
            cluster.make_single();
        }
        if self.has_tls {
            cluster.enable_client_tls(folder.path())?;
        }
        cluster.start_with_leader_first()?;
        Ok(Servers { name, cluster, _folder: folder })
    }
}

/// Measures the systems alternately for `round_count` rounds. Returns each system's median per
/// column.
pub(super) fn medians<S, const COLUMNS: usize>(
    systems: &[S],
    round_count: u32,
    mut measure: impl FnMut(&S) -> Result<[f64; COLUMNS]>,
) -> Result<Vec<[f64; COLUMNS]>> {
    let mut runs = vec![Vec::new(); systems.len()];
    for _ in 0..round_count {
        for (system, runs) in systems.iter().zip(&mut runs) {
            runs.push(measure(system)?);
        }
    }
    let median = |runs: &[[f64; COLUMNS]], column: usize| {
        let mut values: Vec<f64> = runs.iter().map(|run| run[column]).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    Ok(runs.iter().map(|runs| std::array::from_fn(|column| median(runs, column))).collect())
}

//! What measurements beside etcd have in common: the programs, their clusters, and medians.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tempfile::TempDir;

use super::PROFILE;
use crate::cluster::Cluster;
use crate::conformance::Go;
use crate::processes::usage;
use crate::run::{build_kvraft, need, target_folder};

/// With etcd's own quota of 2 GiB, it would refuse the puts of a long run.
const ETCD_ARGUMENTS: [&str; 2] = ["--log-level=error", "--quota-backend-bytes=68719476736"];

/// What is measured, and where.
#[derive(clap::Args)]
pub(super) struct SetupOptions {
    /// This kvraft instead of a build with the profile `dist`
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Folder for the data of the servers: must lie on a real disk [default: in target]
    #[arg(long)]
    data_dir: Option<PathBuf>,
}

/// Both programs, ready to be started.
pub(super) struct Setup {
    pub(super) kvraft: PathBuf,
    /// In the release that `conformance/go.mod` names.
    pub(super) etcd: PathBuf,
    data_dir: PathBuf,
}

/// Three servers of one program. Their data goes with them.
pub(super) struct Servers {
    pub(super) name: &'static str,
    pub(super) cluster: Cluster,
    _folder: TempDir,
}

impl Setup {
    pub(super) fn build(root: &Path, options: &SetupOptions) -> Result<Self> {
        need("etcdctl", "etcd-client")?;
        Ok(Self {
            etcd: Go::find(root)?.etcd()?,
            kvraft: options.binary.clone().map_or_else(|| build_kvraft(root, PROFILE), Ok)?,
            data_dir: options.data_dir.clone().map_or_else(|| target_folder(root), Ok)?,
        })
    }

    pub(super) fn start_etcd(&self) -> Result<Servers> {
        self.start("etcd", &self.etcd, &ETCD_ARGUMENTS)
    }

    pub(super) fn start_kvraft(&self) -> Result<Servers> {
        self.start("kvraft", &self.kvraft, &[])
    }

    /// The leader is the first of the known servers, so that a single client of either program
    /// speaks to it.
    fn start(&self, name: &'static str, program: &Path, arguments: &[&str]) -> Result<Servers> {
        let folder = tempfile::tempdir_in(&self.data_dir);
        let folder = folder.context("a folder for the servers' data")?;
        let mut cluster = Cluster::start(program, folder.path(), 0, arguments)?;
        let leader = cluster.leader()?;
        cluster.known.rotate_left(leader);
        Ok(Servers { name, cluster, _folder: folder })
    }
}

/// What some processes have used together.
pub(super) struct Usage {
    pub(super) cpu_us: f64,
    pub(super) resident_mib: f64,
}

impl Usage {
    pub(super) fn of(pids: &[u32]) -> Result<Self> {
        let mut sum = Self { cpu_us: 0.0, resident_mib: 0.0 };
        for pid in pids {
            let (cpu_us, resident_kib) = usage(*pid)?;
            sum.cpu_us += cpu_us as f64;
            sum.resident_mib += resident_kib as f64 / 1_024.0;
        }
        Ok(sum)
    }
}

/// Measures all systems in turns, so many times, and gives each one's median of each column.
pub(super) fn medians<S, const COLUMNS: usize>(
    systems: &[S],
    round_count: u32,
    measure: impl Fn(&S) -> Result<[f64; COLUMNS]>,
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

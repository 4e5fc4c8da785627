//! Checks servers under a `memory-limit`: with fixed heavy loads, or with seeded mixes beside etcd.

mod loads;
mod mixes;
mod peak;
mod verdict;

use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::Result;
use kvraft_harness::parse_seeds;

use crate::run::build_kvraft;

/// Options for the check of `memory-limit`.
#[derive(clap::Args, Default)]
pub(crate) struct MemoryOptions {
    /// Run only these loads
    #[arg(value_parser = loads::LOADS.map(|it| it.0), conflicts_with = "seeds")]
    loads: Vec<String>,
    /// Instead of the loads, compare with etcd under the mixes of one seed or a range
    #[arg(long, value_name = "A..B", value_parser = parse_seeds)]
    seeds: Option<Range<u64>>,
    /// Mixes that run at once [default: 1]
    #[arg(long, requires = "seeds", value_parser = clap::value_parser!(u16).range(1..))]
    jobs: Option<u16>,
    /// Use this kvraft binary instead of building with the `dist` profile
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Use this etcd binary instead of building it; its file name must contain `etcd`
    #[arg(long, value_name = "FILE", requires = "seeds")]
    etcd: Option<PathBuf>,
}

impl MemoryOptions {
    pub(crate) fn of_loads(kvraft: &Path) -> Self {
        Self { binary: Some(kvraft.to_owned()), ..Self::default() }
    }

    pub(crate) fn of_seeds(kvraft: &Path, seeds: Range<u64>) -> Self {
        Self { seeds: Some(seeds), ..Self::of_loads(kvraft) }
    }
}

pub(crate) fn check_memory(root: &Path, options: &MemoryOptions) -> Result<()> {
    let binary = options.binary.clone().map_or_else(|| build_kvraft(root, "dist"), Ok)?;
    match options.seeds.clone() {
        None => loads::check_loads(root, &binary, &options.loads),
        Some(seeds) => {
            let comparison = mixes::Comparison::prepare(root, binary, options.etcd.clone())?;
            comparison.check_seeds(seeds, options.jobs.unwrap_or(1))
        }
    }
}

//! Builds and runs `tests/support/damage`, which damages the data directories of real servers.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::run::{build_debug, cargo, run, target_folder};
use crate::tools::need;

/// The programs that isolate a case.
pub(crate) const TOOLS: &[&str] = &["ip", "mount", "unshare"];

#[derive(clap::Args, Default)]
pub(crate) struct DamageOptions {
    /// One seed, or a range
    #[arg(long, default_value = "0..100")]
    seeds: String,
    /// Run only the cases whose description has one of these words, such as Table,Foreign
    #[arg(long, value_name = "WORDS")]
    only: Option<String>,
    /// Test this program instead of building one
    #[arg(long, value_name = "FILE")]
    kvraft: Option<PathBuf>,
    /// Most cases that run at once; fewer do while the machine is busy [default: 24]
    #[arg(long)]
    jobs: Option<u32>,
    /// Time after which a server that neither serves nor refuses fails its case [default: 120]
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u32>,
    /// Use no namespaces. This is slower, and a large disk-reserve stands in for each full volume
    #[arg(long)]
    no_namespaces: bool,
    /// Keep the directories of passed cases too
    #[arg(long)]
    keep: bool,
}

impl DamageOptions {
    /// A few cases, for machines that may not allow namespaces.
    pub(crate) fn quick(kvraft: &Path) -> Self {
        Self { no_namespaces: true, ..Self::of_seeds(kvraft, 0..8) }
    }

    pub(crate) fn of_seeds(kvraft: &Path, seeds: Range<u64>) -> Self {
        Self { seeds: format!("{seeds:?}"), kvraft: Some(kvraft.to_owned()), ..Self::default() }
    }
}

/// Runs the cases, and leaves the failed ones in `target/damage`.
pub(crate) fn damage(root: &Path, options: &DamageOptions) -> Result<()> {
    if !options.no_namespaces {
        need(TOOLS)?;
    }
    let kvraft = options.kvraft.clone().map_or_else(|| build_debug(root), Ok)?;
    let target = target_folder(root)?;
    // Selecting a test enables the same features as `cargo test`, so that its libraries are reused.
    run(cargo(root).args("build --workspace --locked --bin damage --test documents".split(' ')))?;
    let mut command = Command::new(target.join("debug/damage"));
    command.args(["sweep", "--seeds", &options.seeds]);
    command.arg("--kvraft").arg(kvraft).arg("--out").arg(target.join("damage"));
    command.args(options.only.as_ref().map(|words| format!("--only={words}")));
    command.args(options.jobs.map(|count| format!("--jobs={count}")));
    command.args(options.timeout.map(|seconds| format!("--timeout={seconds}")));
    command.args(options.no_namespaces.then_some("--no-namespaces"));
    run(command.args(options.keep.then_some("--keep")))
}

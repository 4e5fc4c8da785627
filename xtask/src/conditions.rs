//! Builds and runs `tests/support/conditions`, which compares kvraft with etcd on slow disks, full
//! disks and bad networks, and in outages.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::bench::record_results;
use crate::conformance::Go;
use crate::run::{build_kvraft, cargo, run, target_folder};
use crate::tools::need;

/// The programs that impose and verify conditions.
pub(crate) const TOOLS: &[&str] =
    &["ip", "mount", "nsenter", "openssl", "prlimit", "strace", "unshare"];

const JOB_COUNT_DEFAULT: u16 = 2;

#[derive(clap::Args, Default)]
pub(crate) struct ConditionsOptions {
    /// Run only the rows whose name contains one of these, such as `sync` or `outage`
    rows: Vec<String>,
    /// Use this kvraft binary instead of building with the `dist` profile
    #[arg(long, value_name = "FILE")]
    kvraft: Option<PathBuf>,
    /// Use this etcd binary instead of building it
    #[arg(long, value_name = "FILE")]
    etcd: Option<PathBuf>,
    /// Use this build of `tests/conformance/outages` instead of building it
    #[arg(long, value_name = "FILE")]
    prober: Option<PathBuf>,
    /// Measure only how soon clusters form and followers catch up, in several rounds
    #[arg(long)]
    starts: bool,
    /// Number of rounds of each outage, or of each row with --starts [default: 11, or 5]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: Option<u16>,
    /// Number of rows or rounds that run at once, each with six servers [default: 2]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    jobs: Option<u16>,
    /// Keep the logs of clean runs too
    #[arg(long)]
    keep_logs: bool,
    /// Replace the published results of these rows in docs/benchmarks.tsv
    #[arg(long)]
    record: bool,
}

/// Runs the rows, and writes their tables and the logs of failed runs to `target/conditions`.
pub(crate) fn conditions(root: &Path, options: &ConditionsOptions) -> Result<()> {
    need(TOOLS)?;
    let etcd = options.etcd.clone().map_or_else(|| Go::find(root)?.etcd(), Ok)?;
    let build_prober = || Go::find(root)?.tool("outages", "./outages");
    let prober = options.prober.clone().map_or_else(build_prober, Ok)?;
    let kvraft = options.kvraft.clone().map_or_else(|| build_kvraft(root, "dist"), Ok)?;
    // Selecting a test enables the same features as `cargo test`, so that its libraries are reused.
    run(
        cargo(root).args("build --workspace --locked --bin conditions --test documents".split(' '))
    )?;
    let target = target_folder(root)?;
    let mut command = Command::new(target.join("debug/conditions"));
    command.args(["table", "--jobs", &options.jobs.unwrap_or(JOB_COUNT_DEFAULT).to_string()]);
    command.arg("--kvraft").arg(kvraft).arg("--etcd").arg(etcd);
    command.arg("--prober").arg(prober).arg("--out").arg(target.join("conditions"));
    command.args(options.starts.then_some("--starts"));
    command.args(options.rounds.map(|count| format!("--rounds={count}")));
    let results = tempfile::NamedTempFile::new()?;
    command.arg("--results").arg(results.path());
    let outcome = run(command.args(options.keep_logs.then_some("--keep-logs")).args(&options.rows));
    // Failed rows are recorded too, so that the results show every loss to etcd.
    if options.record {
        record_results(root, &fs::read_to_string(results.path())?)?;
    }
    outcome
}

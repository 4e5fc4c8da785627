//! Builds and runs `tests/support/conditions`, which compares kvraft with etcd on slow disks, full
//! disks and bad networks, and in outages.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::bench::record_results;
use crate::conformance::Go;
use crate::part::Part;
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
    let mut command = build_command(root, options)?;
    let results = tempfile::NamedTempFile::new()?;
    command.arg("--results").arg(results.path());
    let outcome = run(command.args(options.keep_logs.then_some("--keep-logs")).args(&options.rows));
    // Failed rows are recorded too, so that the results show every loss to etcd.
    if options.record {
        record_results(root, &fs::read_to_string(results.path())?)?;
    }
    outcome
}

pub(crate) fn is_outage(row: &str) -> bool {
    row.starts_with("outage-")
}

/// Runs a part of the selected rows.
pub(crate) fn conditions_of_part(
    root: &Path,
    kvraft: &Path,
    is_selected: fn(&str) -> bool,
    part: Part,
) -> Result<()> {
    let mut options = ConditionsOptions { kvraft: Some(kvraft.to_owned()), ..Default::default() };
    // A filter that matches no row makes the tool list all rows.
    let listing = build_command(root, &options)?.arg("?").output()?.stderr;
    let listing = String::from_utf8_lossy(&listing);
    options.rows = part.select(find_filters(&listing, is_selected)?)?;
    conditions(root, &options)
}

/// Returns filters for the selected rows. A row needs none if its name contains that of another.
fn find_filters(listing: &str, is_selected: fn(&str) -> bool) -> Result<Vec<String>> {
    let (_, rows) = listing.split_once("the rows are:\n").with_context(|| listing.to_owned())?;
    let mut rows: Vec<_> = rows.lines().take_while(|line| !line.is_empty()).collect();
    rows.retain(|row| is_selected(row));
    let contains_other = |row: &str| rows.iter().any(|other| *other != row && row.contains(other));
    Ok(rows.iter().copied().filter(|row| !contains_other(row)).map(str::to_owned).collect())
}

/// Builds the programs, and returns the tool's command without filters.
fn build_command(root: &Path, options: &ConditionsOptions) -> Result<Command> {
    need(TOOLS)?;
    let etcd = options.etcd.clone().map_or_else(|| Go::find(root)?.etcd(), Ok)?;
    let build_prober = || Go::find(root)?.tool("outages", "./outages");
    let prober = options.prober.clone().map_or_else(build_prober, Ok)?;
    let kvraft = options.kvraft.clone().map_or_else(|| build_kvraft(root, "dist"), Ok)?;
    let target = target_folder(root)?;
    let mut command = Command::new(build_conditions(root)?);
    command.args(["table", "--jobs", &options.jobs.unwrap_or(JOB_COUNT_DEFAULT).to_string()]);
    command.arg("--kvraft").arg(kvraft).arg("--etcd").arg(etcd);
    command.arg("--prober").arg(prober).arg("--out").arg(target.join("conditions"));
    command.args(options.starts.then_some("--starts"));
    command.args(options.rounds.map(|count| format!("--rounds={count}")));
    Ok(command)
}

pub(crate) fn build_conditions(root: &Path) -> Result<PathBuf> {
    // Selecting a test enables the same features as `cargo test`, so that its libraries are reused.
    run(
        cargo(root).args("build --workspace --locked --bin conditions --test documents".split(' '))
    )?;
    Ok(target_folder(root)?.join("debug/conditions"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_that_another_filter_matches_gets_no_filter() {
        let listing = "the rows are:\nhealthy\noutage-a\noutage-a-b\noutage-c\n\nStack backtrace:";
        assert_eq!(find_filters(listing, is_outage).unwrap(), ["outage-a", "outage-c"]);
        assert_eq!(find_filters(listing, |row| !is_outage(row)).unwrap(), ["healthy"]);
        find_filters("another error", is_outage).unwrap_err();
    }
}

//! Measures the effect of compaction on put latency.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::setup::{Setup, SetupOptions, medians};
use super::{Reading, load_generator};
use crate::cluster::Cluster;
use crate::processes::Guard;
use crate::run::output;

/// Enough clients to sustain the rate while responses are delayed.
const CLIENT_COUNT: u32 = 256;

/// The duration of the baseline measurement. It is about as long as a compaction, so that both
/// measurements are equally likely to include the machine's rare stalls.
const BASELINE_SECONDS: u64 = 30;

/// A compaction counts as finished when the tables do not shrink for this long. It must exceed 2 s,
/// the time that a compaction may wait for a checkpoint before it removes records.
const POLL_INTERVAL: Duration = Duration::from_secs(4);

/// The maximum factor by which p99 latency may grow.
const FACTOR_MAX: f64 = 1.5;

/// Options for the compaction benchmark.
#[derive(clap::Args)]
pub(crate) struct CompactionOptions {
    /// Duration of the full-speed puts that create the history to compact
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Offered puts per second, before and during compaction
    #[arg(long, default_value_t = 2_000)]
    rate: u64,
    /// Number of compactions; the median is reported
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    #[command(flatten)]
    setup: SetupOptions,
}

/// Measures puts before and during compactions, and prints a markdown table.
///
/// # Errors
/// When a server or the load generator fails, or the 99th percentile grows too much.
pub(crate) fn bench_compaction(root: &Path, options: &CompactionOptions) -> Result<()> {
    let setup = Setup::build(root, &options.setup)?;
    let servers = setup.start_kvraft()?;
    println!("| up to revision | took | p99 ms before | during |\n|--:|--:|--:|--:|");
    let measure = |cluster: &&Cluster| Ok([round(&setup.kvraft, cluster, options)?]);
    let [factor] = medians(&[&servers.cluster], options.rounds, measure)?[0];
    println!("\nDuring a compaction, p99 is {factor:.2} times the baseline.");
    ensure!(factor <= FACTOR_MAX, "p99 grew by more than a factor of {FACTOR_MAX}");
    Ok(())
}

/// Creates history and compacts it. Returns the factor by which p99 latency grew.
fn round(kvraft: &Path, cluster: &Cluster, options: &CompactionOptions) -> Result<f64> {
    let endpoints = cluster.endpoints();
    let load = |rate, seconds: u64| {
        let mut command = load_generator(kvraft, "put", &endpoints, CLIENT_COUNT, rate);
        command.args(["--duration", &format!("{seconds}s")]);
        command
    };
    output(&mut load(None, options.seconds))?;
    // Let checkpoints catch up with the full-speed puts first, because that backlog would raise the
    // baseline latency.
    output(&mut load(Some(options.rate), 3))?;
    let before = Reading::parse(&output(&mut load(Some(options.rate), BASELINE_SECONDS))?)?;
    let revision = cluster.ask(&["get", "any"])?["header"]["revision"].as_u64();
    let revision = revision.context("the response has no revision")?.to_string();
    let running = Guard::spawn(&mut load(Some(options.rate), 3_600))?;
    let start = Instant::now();
    compact(cluster, &revision)?;
    let took = start.elapsed();
    let during = Reading::parse(&running.interrupt()?)?;
    println!("| {revision} | {took:.0?} | {:.2} | {:.2} |", before.p99_ms, during.p99_ms);
    Ok(during.p99_ms / before.p99_ms)
}

/// Compacts, and waits until the tables have stopped shrinking.
fn compact(cluster: &Cluster, revision: &str) -> Result<()> {
    let before = in_use_bytes(cluster)?;
    // Do not pass `--physical`. A server compacts faster while a client waits for it, and this
    // benchmark measures the normal background pace.
    cluster.etcdctl(&["compact", revision])?;
    let (mut earlier, mut latest) = (u64::MAX, before);
    while latest < earlier {
        std::thread::sleep(POLL_INTERVAL);
        (earlier, latest) = (latest, in_use_bytes(cluster)?);
    }
    ensure!(
        latest < before / 2,
        "the tables shrank only from {before} to {latest} bytes: lower --rate, or raise --seconds"
    );
    Ok(())
}

/// Returns the sum of `dbSizeInUse` over all servers.
fn in_use_bytes(cluster: &Cluster) -> Result<u64> {
    let statuses = cluster.ask(&["endpoint", "status"])?;
    let statuses = statuses.as_array().context("endpoint status printed no list")?;
    let sizes = statuses.iter().map(|server| server["Status"]["dbSizeInUse"].as_u64());
    sizes.sum::<Option<u64>>().context("a status has no dbSizeInUse")
}

//! Manual benchmarks: comparisons with etcd, leader failover and follower catch-up. The servers and
//! the load generator share one machine.

mod charts;
mod interfaces;
mod kubernetes;
mod loads;
mod plot;
mod results;
mod setup;
mod storage;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvraft_ports::free_ports;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::load::{Load, Writer, longest_pause};
use crate::processes::Guard;
use crate::run::{build_kvraft, output, signal, target_folder, wait_for};

pub(crate) use charts::draw_charts;
pub(crate) use interfaces::{InterfacesOptions, bench_interfaces};
pub(crate) use kubernetes::{KubernetesOptions, bench_kubernetes};
pub(crate) use loads::{BenchOptions, bench};
pub(crate) use results::record_results;
pub(crate) use storage::{StorageOptions, bench_storage};

/// The Cargo profile of shipped binaries. Unlike a release, this build has no PGO.
const PROFILE: &str = "dist";

/// How long a follower may take to catch up.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(300);

/// The output of `kvraft bench -w json` for a run without failed operations.
struct Report(Value);

impl Report {
    fn parse(text: &str) -> Result<Self> {
        let report = Self(serde_json::from_str(text).with_context(|| text.to_owned())?);
        ensure!(report.number("/error_count")? <= 0.0, "some operations failed: {text}");
        Ok(report)
    }

    fn number(&self, pointer: &str) -> Result<f64> {
        let value = self.0.pointer(pointer).and_then(Value::as_f64);
        value.with_context(|| format!("no number {pointer} in {}", self.0))
    }
}

/// Throughput and latency as measured by the load generator.
#[derive(Clone, Copy, Debug)]
struct Reading {
    per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
}

impl Reading {
    /// Parses the output of `kvraft bench -w json`.
    fn parse(report: &str) -> Result<Self> {
        let report = Report::parse(report)?;
        Ok(Self {
            per_second: report.number("/operations_per_second")?,
            p50_ms: report.number("/latency_us/p50")? / 1_000.0,
            p99_ms: report.number("/latency_us/p99")? / 1_000.0,
        })
    }

    /// Columns of a markdown table.
    fn row(&self) -> String {
        format!("{:.0} | {:.2} | {:.2}", self.per_second, self.p50_ms, self.p99_ms)
    }
}

/// Builds the load generator's command. With a rate, latency is measured from a request's scheduled
/// time, so it includes queueing.
fn load_generator(
    kvraft: &Path,
    operation: &str,
    endpoints: &str,
    clients: u32,
    rate: Option<u64>,
) -> Command {
    let mut command = Command::new(kvraft);
    command.args(["bench", operation, "-w", "json", "--endpoints", endpoints]);
    command.args(["--clients", &clients.to_string()]);
    command.args(rate.iter().flat_map(|rate| ["--rate".to_owned(), rate.to_string()]));
    command.stdout(Stdio::piped());
    command
}

/// Fails the leader of a three-server cluster under load, and prints how long no write was
/// acknowledged. Covers SIGKILL, which closes connections, and SIGSTOP, which does not, with and
/// without a coordinator.
///
/// # Errors
/// Fails if a cluster cannot be run.
pub(crate) fn fail_over(root: &Path, count: usize, binary: Option<PathBuf>) -> Result<()> {
    let kvraft = binary.map_or_else(|| build_kvraft(root, PROFILE), Ok)?;
    let port = free_ports(2)?;
    let servers = format!("127.0.0.1:{port}");
    let clients = format!("127.0.0.1:{}", port + 1);
    let mut coordinator = Command::new(&kvraft);
    coordinator.args(["coord", "--servers", "3", "--listen-servers", &servers]);
    let _coordinator = Guard::quiet(coordinator.args(["--listen-clients", &clients]))?;
    let setting = format!("coord={servers}");
    println!("| signal | median ms | max ms |\n|---|--:|--:|");
    for (name, signal, arguments) in [
        ("KILL", "KILL", &[][..]),
        ("STOP", "STOP", &[]),
        ("STOP, with a coordinator", "STOP", &["--set", &setting]),
    ] {
        let folder = tempfile::tempdir()?;
        let mut cluster = Cluster::start(&kvraft, folder.path(), 0, arguments)?;
        let pauses = (0..count).map(|_| pause(&kvraft, &mut cluster, signal));
        let mut pauses = pauses.collect::<Result<Vec<_>>>()?;
        pauses.sort_unstable();
        let [median, max] = [count / 2, count - 1].map(|at| pauses[at].as_millis());
        println!("| {name} | {median} | {max} |");
    }
    Ok(())
}

/// Sends the leader a signal and returns the longest gap between acknowledged writes. Restarts that
/// server afterwards.
fn pause(kvraft: &Path, cluster: &mut Cluster, name: &str) -> Result<Duration> {
    let leader = cluster.leader()?;
    // Use only followers: a client of the stopped server would measure its own timeout.
    let followers: Vec<usize> = cluster.known.iter().copied().filter(|at| *at != leader).collect();
    let written =
        Load::run_through(&followers, kvraft, cluster, &[Writer::Kvraft], |cluster, load| {
            load.wait_for_more(100)?;
            signal(cluster.pid(leader)?, name)?;
            load.wait_for_more(100)
        })?;
    cluster.restart(leader)?;
    longest_pause(&written)
}

/// The fair scheduler remembers a closed connection for up to 2 s. The connections of the previous
/// load would count as light clients, for which it holds back the next load.
const PAUSE_BETWEEN_LOADS: Duration = Duration::from_millis(2500);

/// Options for the follower catch-up benchmark.
#[derive(clap::Args)]
pub(crate) struct RejoinOptions {
    /// Use this kvraft binary instead of building with the `dist` profile
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Number of keys written while the follower is down
    #[arg(long, default_value_t = 500_000)]
    keys: u64,
    /// Offered writes per second, before and during catch-up
    #[arg(long, default_value_t = 5_000)]
    rate: u64,
}

/// Measures writes with a follower down and while it catches up, and prints a markdown table.
///
/// # Errors
/// When a server or the load generator fails, or the 99th percentile more than doubles.
pub(crate) fn rejoin(root: &Path, options: &RejoinOptions) -> Result<()> {
    let kvraft = options.binary.clone().map_or_else(|| build_kvraft(root, PROFILE), Ok)?;
    let folder = tempfile::tempdir_in(target_folder(root)?)?;
    let mut cluster = Cluster::start(&kvraft, folder.path(), 0, &[])?;
    let leader = cluster.leader()?;
    let follower = (leader + 1) % 3;
    cluster.kill(follower);
    cluster.known = vec![leader];
    // The range benchmark writes every key before it reads.
    let keys = options.keys.to_string();
    cluster.kvraft(&["bench", "range", "--duration", "100ms", "--key-space", &keys])?;
    let load = || load_generator(&kvraft, "put", &cluster.endpoints(), 2048, Some(options.rate));
    std::thread::sleep(PAUSE_BETWEEN_LOADS);
    let before = Reading::parse(&output(load().args(["--duration", "10s"]))?)?;
    std::thread::sleep(PAUSE_BETWEEN_LOADS);
    let running = Guard::spawn(load().args(["--duration", "1h"]))?;
    let start = Instant::now();
    cluster.start_founder(follower)?;
    wait_for("the follower", CATCH_UP_TIME_MAX, || cluster.caught_up(follower))?;
    let took = start.elapsed();
    // Run for at least 3 s to get enough samples for the percentiles.
    std::thread::sleep(Duration::from_secs(3).saturating_sub(took));
    let during = Reading::parse(&running.interrupt()?)?;
    println!("| {keys} keys missed | puts/s | p50 ms | p99 ms |\n|---|--:|--:|--:|");
    println!("| before | {} |\n| for {took:.1?} | {} |", before.row(), during.row());
    ensure!(during.p99_ms <= 2.0 * before.p99_ms, "the 99th percentile more than doubled");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Reading;

    #[test]
    fn report_parses_unless_operations_failed() {
        let report = r#"{"operations": 4, "operations_per_second": 2.0, "error_count": 0,
            "latency_us": {"p50": 1500, "p99": 3000}}"#;
        assert_eq!(Reading::parse(report).unwrap().row(), "2 | 1.50 | 3.00");
        let failed = report.replace("\"error_count\": 0", "\"error_count\": 1");
        assert!(Reading::parse(&failed).unwrap_err().to_string().contains("failed"));
        assert!(Reading::parse("{\"operations\": 3}").is_err());
    }
}

//! Compares watch throughput, latency and cost with etcd.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::setup::{Servers, Setup, SetupOptions, Usage, medians};
use super::{Report, load_generator};
use crate::processes::Guard;
use crate::run::output;

/// The number of nearly idle watchers in the memory measurement, and the time they get to start.
const IDLE_WATCHER_COUNT: u32 = 10_000;
const IDLE_TIME: Duration = Duration::from_secs(5);

/// Options for the watch benchmark.
#[derive(clap::Args)]
pub(crate) struct WatchersOptions {
    /// Length of one run
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Runs per system and load; the median is reported
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Writer counts
    #[arg(long, value_delimiter = ',', default_values_t = [16, 256])]
    clients: Vec<u32>,
    /// Watcher counts; each watcher watches all keys
    #[arg(long, value_delimiter = ',', default_values_t = [0, 100, 1000])]
    watchers: Vec<u32>,
    #[command(flatten)]
    setup: SetupOptions,
}

/// Measures both systems, and prints markdown.
///
/// # Errors
/// When a server does not start, the load generator fails, or an event is missing.
pub(crate) fn bench_watchers(root: &Path, options: &WatchersOptions) -> Result<()> {
    let setup = Setup::build(root, &options.setup)?;
    let systems = [setup.start_etcd()?, setup.start_kvraft()?];
    // Measure memory first. After a load test, the watchers would reuse freed memory and appear to
    // need less.
    for servers in &systems {
        let one = idle_memory(&setup, servers, 1)?;
        let many = idle_memory(&setup, servers, IDLE_WATCHER_COUNT)?;
        let name = servers.name;
        println!("{name}: {one:.0} MiB with one idle watcher, {many:.0} with {IDLE_WATCHER_COUNT}");
    }
    println!("\n| writers | watchers | system | puts/s | events/s | delay p99 ms |");
    println!("|--:|--:|---|--:|--:|--:|");
    for clients in &options.clients {
        // Alternate between watcher counts within each round, as between systems, because put rates
        // are also compared across watcher counts.
        let pairs =
            options.watchers.iter().flat_map(|count| systems.iter().map(move |it| (count, it)));
        let pairs: Vec<_> = pairs.collect();
        let medians = medians(&pairs, options.rounds, |(watchers, servers)| {
            let mut load = load(&setup, servers, *clients, **watchers, None);
            load.args(["--duration", &format!("{}s", options.seconds)]);
            measure(&mut load, **watchers).context(servers.name)
        })?;
        for ((watchers, servers), [puts, events, delay]) in pairs.iter().zip(medians) {
            let name = servers.name;
            println!("| {clients} | {watchers} | {name} | {puts:.0} | {events:.0} | {delay:.1} |");
        }
    }
    Ok(())
}

fn load(
    setup: &Setup,
    servers: &Servers,
    clients: u32,
    watchers: u32,
    rate: Option<u64>,
) -> Command {
    let operation = if watchers == 0 { "put" } else { "watch" };
    let endpoints = servers.cluster.endpoints();
    let mut load = load_generator(&setup.kvraft, operation, &endpoints, clients, rate);
    load.args(["--watchers", &watchers.max(1).to_string()]);
    load
}

fn measure(load: &mut Command, watchers: u32) -> Result<[f64; 3]> {
    let report = Report::parse(&output(load)?)?;
    let puts = report.number("/operations_per_second")?;
    if watchers == 0 {
        return Ok([puts, 0.0, 0.0]);
    }
    let missing = report.number("/events/missing")?;
    ensure!(missing <= 0.0, "{missing} events are missing");
    let delay_ms = report.number("/events/latency_us/p99")? / 1_000.0;
    Ok([puts, report.number("/events/per_second")?, delay_ms])
}

/// Returns the servers' resident MiB with `watchers` watchers that each receive one event per
/// second.
fn idle_memory(setup: &Setup, servers: &Servers, watchers: u32) -> Result<f64> {
    let mut load = load(setup, servers, 16, watchers, Some(1));
    let running = Guard::spawn(load.args(["--duration", "1h"]))?;
    std::thread::sleep(IDLE_TIME);
    let used = Usage::of(&servers.cluster.pids())?;
    Report::parse(&running.interrupt()?)?;
    Ok(used.resident_mib)
}

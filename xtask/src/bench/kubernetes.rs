//! Runs `kvraft bench kubernetes` against stores of several sizes, and plots latency and memory.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use super::plot::{Panel, plot};
use super::setup::{Servers, Setup, SetupOptions};
use super::{Report, load_generator};
use crate::run::output;

const CLIENT_COUNT: u32 = 256;

/// Options for the Kubernetes benchmark.
#[derive(clap::Args)]
pub(crate) struct KubernetesOptions {
    /// Object counts; each object takes about 4 KiB on each of three servers
    #[arg(long, value_delimiter = ',', default_values_t = [1_000, 10_000, 100_000, 300_000])]
    objects: Vec<u64>,
    /// Offered updates per second
    #[arg(long, default_value_t = 500)]
    rate: u64,
    /// Duration of each run
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Write the plot to this SVG file
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    #[command(flatten)]
    setup: SetupOptions,
}

/// Measures a new cluster of each system for each size, and prints a markdown table.
///
/// # Errors
/// When a server does not start, a request fails, or an event is missing.
pub(crate) fn bench_kubernetes(root: &Path, options: &KubernetesOptions) -> Result<()> {
    let setup = Setup::build(root, &options.setup)?;
    let mut panels = ["p99 of updates, ms", "p99 of list pages, ms", "memory per server, MiB"]
        .map(|title| Panel { title, series: Default::default() });
    let titles = panels.each_ref().map(|panel| panel.title).join(" | ");
    println!("| objects | system | {titles} |\n|--:|---|--:|--:|--:|");
    for &count in &options.objects {
        for (system, start) in [Setup::start_kvraft, Setup::start_etcd].into_iter().enumerate() {
            let servers = start(&setup)?;
            let row = measure(&setup, &servers, count, options).context(servers.name)?;
            let cells = row.map(|value| format!("{value:.0}")).join(" | ");
            println!("| {count} | {} | {cells} |", servers.name);
            for (panel, value) in panels.iter_mut().zip(row) {
                panel.series[system].push(value);
            }
        }
    }
    let Some(file) = &options.plot else { return Ok(()) };
    let image = plot("objects", &options.objects, &panels)?;
    std::fs::write(file, image).with_context(|| format!("writing {}", file.display()))
}

fn measure(
    setup: &Setup,
    servers: &Servers,
    count: u64,
    options: &KubernetesOptions,
) -> Result<[f64; 3]> {
    let endpoints = servers.cluster.endpoints();
    let rate = Some(options.rate);
    let mut load = load_generator(&setup.kvraft, "kubernetes", &endpoints, CLIENT_COUNT, rate);
    load.args([format!("--key-space={count}"), format!("--duration={}s", options.seconds)]);
    let report = Report::parse(&output(load.arg("--command-timeout=60s"))?)?;
    for failures in ["/events/missing", "/pages/error_count", "/node_leases/error_count"] {
        ensure!(report.number(failures)? <= 0.0, "{failures} is not zero in {}", report.0);
    }
    let milliseconds = |pointer| report.number(pointer).map(|us| us / 1_000.0);
    let memory = servers.resident_mib()?;
    Ok([milliseconds("/latency_us/p99")?, milliseconds("/pages/latency_us/p99")?, memory])
}

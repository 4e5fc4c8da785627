//! Compares how one server of kvraft and one of etcd store large values and many keys. All requests
//! come from etcd's Go client.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use super::Report;
use super::setup::{Servers, Setup, SetupOptions, Start, medians};
use crate::conformance::Go;
use crate::processes::written_bytes;
use crate::run::output;

/// The number and size of the values in the large-value benchmark. Each is slightly larger than a
/// page, like many Kubernetes objects.
const LARGE_VALUE_COUNT: u64 = 100_000;
const LARGE_VALUE_BYTES: u64 = 4_200;

const SMALL_VALUE_BYTES: u64 = 100;

/// Time for a server to write the changes that it has applied in memory.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// Options for the storage benchmark.
#[derive(clap::Args)]
pub(crate) struct StorageOptions {
    /// Key counts; a hundred million keys need about 20 GB of disk
    #[arg(long, value_delimiter = ',', default_values_t = [2_000_000])]
    keys: Vec<u64>,
    /// Also measure etcd, up to this many keys
    #[arg(long, value_name = "KEYS", default_value_t = 2_000_000)]
    etcd_up_to: u64,
    /// Duration of each run
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Runs per figure; the median is reported
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Skip the table of large values
    #[arg(long)]
    no_large_values: bool,
    #[command(flatten)]
    setup: SetupOptions,
}

/// Prints two markdown tables: the disk use of large values, and the cost of many keys.
///
/// # Errors
/// When a server does not start, or a request fails.
pub(crate) fn bench_storage(root: &Path, options: &StorageOptions) -> Result<()> {
    let mut setup = Setup::build(root, &options.setup)?;
    setup.is_single = true;
    let bench = Bench { setup, client: Go::find(root)?.tool("bench", "./bench")?, options };
    let systems: [(&str, Start); 2] =
        [("kvraft", Setup::start_kvraft), ("etcd", Setup::start_etcd)];
    if !options.no_large_values {
        println!(
            "| system | database size | written to files | written to disk |\n|---|--:|--:|--:|"
        );
        let rows = medians(&systems, options.rounds, |(_, start)| bench.large_values(*start))?;
        for ((name, _), [size, to_files, to_disk]) in systems.iter().zip(rows) {
            println!("| {name} | {size:.2} | {to_files:.2} | {to_disk:.2} |");
        }
    }
    println!(
        "\n| keys | system | pages/s | random puts/s | in an empty store | slowest put during a \
         compaction, ms | MiB | start after a kill, s |\n|--:|---|--:|--:|--:|--:|--:|--:|"
    );
    for &keys in &options.keys {
        for (name, start) in &systems[..if keys <= options.etcd_up_to { 2 } else { 1 }] {
            let [pages, puts, empty, slowest, memory, started] = bench.many_keys(*start, keys)?;
            println!(
                "| {keys} | {name} | {pages:.0} | {puts:.0} | {empty:.0} | {slowest:.0} \
                 | {memory:.0} | {started:.2} |"
            );
        }
    }
    Ok(())
}

struct Bench<'a> {
    setup: Setup,
    client: PathBuf,
    options: &'a StorageOptions,
}

impl Bench<'_> {
    /// Returns the database size and the bytes written to files and to the disk, all relative to
    /// the size of the values.
    fn large_values(&self, start: Start) -> Result<[f64; 3]> {
        let servers = start(&self.setup)?;
        let pid = servers.cluster.pid(0)?;
        self.fill(&servers, LARGE_VALUE_COUNT, LARGE_VALUE_BYTES)?;
        let (written, cancelled) = written_bytes(pid)?;
        let status = servers.cluster.ask(&["endpoint", "status"])?;
        let size = status[0]["Status"]["dbSize"].as_u64().context("the status has no dbSize")?;
        Ok([size, written, written.saturating_sub(cancelled)]
            .map(|bytes| bytes as f64 / (LARGE_VALUE_COUNT * LARGE_VALUE_BYTES) as f64))
    }

    /// Returns the figures of one row, in the order of the table's columns.
    fn many_keys(&self, start: Start, keys: u64) -> Result<[f64; 6]> {
        let mut servers = start(&self.setup)?;
        self.fill(&servers, keys, SMALL_VALUE_BYTES)?;
        let rows = medians(&[()], self.options.rounds, |()| self.round(&mut servers, start, keys))?;
        Ok(rows[0])
    }

    fn round(&self, servers: &mut Servers, start: Start, keys: u64) -> Result<[f64; 6]> {
        let run = |servers: &Servers, arguments: &str, pointer: &str| {
            let mut load = self.load(servers, keys, SMALL_VALUE_BYTES);
            load.arg(format!("--duration={}s", self.options.seconds)).args(arguments.split(' '));
            Report::parse(&output(&mut load)?)?.number(pointer)
        };
        let rate = "/operations_per_second";
        let put = "--load=put";
        let empty = run(&start(&self.setup)?, put, rate)?;
        let pages = run(servers, "--load=page", rate)?;
        let puts = run(servers, put, rate)?;
        let compact = "--load=beside-compaction --duration=2h";
        let slowest_us = run(servers, compact, "/latency_us/max")?;
        let memory = servers.resident_mib()?;
        Ok([pages, puts, empty, slowest_us / 1_000.0, memory, servers.restart(0, "KILL")?])
    }

    fn fill(&self, servers: &Servers, keys: u64, value_bytes: u64) -> Result<()> {
        output(self.load(servers, keys, value_bytes).args(["--fill", "--duration=2h"]))?;
        std::thread::sleep(SETTLING_TIME);
        Ok(())
    }

    fn load(&self, servers: &Servers, keys: u64, value_bytes: u64) -> Command {
        let mut command = Command::new(&self.client);
        command.args(["--endpoints", &servers.cluster.endpoints()]);
        command.args([format!("--keys={keys}"), format!("--value-size={value_bytes}")]);
        command
    }
}

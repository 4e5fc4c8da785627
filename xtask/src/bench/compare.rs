//! Compares etcd, kvraft and no-op servers. etcd is the baseline, and the no-op servers show the
//! upper bound for this machine, library and message types.
//!
//! The systems run alternately, and medians are reported. Every server syncs its log before it
//! acknowledges.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvraft_ports::free_ports;

use super::setup::{Servers, Setup, SetupOptions, Usage, medians};
use super::{Reading, load_generator};
use crate::conformance::Go;
use crate::processes::Guard;
use crate::run::output;

/// Offered load for the second table, in percent of etcd's peak throughput.
const RATE_PERCENT: f64 = 70.0;

/// Enough clients to send the offered load without client-side queueing.
const RATE_CLIENT_COUNT: u32 = 256;

/// Options for the comparison with etcd.
#[derive(clap::Args)]
pub(crate) struct BenchOptions {
    /// Length of one run
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Runs per system and load; the median is reported
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Client counts; each client has one request in flight
    #[arg(long, value_delimiter = ',', default_values_t = [1, 16, 64, 256])]
    clients: Vec<u32>,
    /// Operation to measure: `put`, `range` (a linearizable read of one key), or, with
    /// --go-client, `update` (a compare-and-swap)
    #[arg(long, default_value = "put", value_parser = ["put", "range", "update"])]
    operation: String,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 256)]
    value_size: usize,
    /// Generate the load with etcd's official Go client instead of `kvraft bench`
    #[arg(long)]
    go_client: bool,
    /// Connect clients with TLS
    #[arg(long)]
    tls: bool,
    #[command(flatten)]
    setup: SetupOptions,
}

/// The endpoints and process ids of three servers.
struct System {
    name: &'static str,
    endpoints: String,
    pids: Vec<u32>,
    /// The CA file, if clients need TLS.
    authority: Option<PathBuf>,
}

const COLUMNS: &str = "operations/s | p50 ms | p99 ms | CPU µs/operation | RSS MiB";

/// Measures the systems and prints markdown on stdout; progress goes to stderr.
///
/// # Errors
/// When a program is missing, a server does not start, or the load generator fails.
pub(crate) fn bench_etcd(root: &Path, options: &BenchOptions) -> Result<()> {
    let BenchOptions { operation, value_size, go_client, tls, .. } = options;
    ensure!(*go_client || operation != "update", "--operation update needs --go-client");
    let mut setup = Setup::build(root, &options.setup)?;
    setup.has_tls = *tls;
    let program = match go_client {
        true => Go::find(root)?.tool("bench", "./bench")?,
        false => setup.kvraft.clone(),
    };
    let servers = [setup.start_etcd()?, setup.start_kvraft()?];
    let system = |Servers { name, cluster, .. }: &Servers| System {
        name,
        endpoints: cluster.endpoints(),
        pids: cluster.pids(),
        authority: cluster.certificate.as_ref().map(|files| files.authority.clone()),
    };
    // Skip the no-op servers with TLS, which they do not support, and with the Go client, because
    // they show the upper bound only for our own load generator.
    let no_op = (!tls && !go_client).then(|| start_no_op(&program)).transpose()?;
    let (_no_op, no_op) = no_op.unzip();
    let systems: Vec<System> = servers.iter().map(system).chain(no_op).collect();
    let cores = std::thread::available_parallelism()?;
    let client = if *go_client { "etcd's Go client" } else { "kvraft bench" };
    println!("{cores} cores; {operation}, values of {value_size} bytes; {client}; TLS: {tls}.");
    let version = output(Command::new(&setup.etcd).arg("--version"))?;
    println!("{}", version.lines().next().unwrap_or(""));
    println!("\n| clients | system | {COLUMNS} |\n|---|---|--:|--:|--:|--:|--:|");
    let mut etcd_peak = 0.0_f64;
    for clients in &options.clients {
        etcd_peak = etcd_peak.max(rounds(&program, &systems, options, *clients, None)?[0][0]);
    }
    // The Go load generator cannot run at a fixed rate.
    if *go_client {
        return Ok(());
    }
    let rate = format!("{:.0}", etcd_peak * RATE_PERCENT / 100.0).parse()?;
    println!("\nWith {rate} operations/s offered, {RATE_PERCENT} % of etcd's peak:\n");
    rounds(&program, &systems, options, RATE_CLIENT_COUNT, Some(rate)).map(drop)
}

fn start_no_op(kvraft: &Path) -> Result<(Vec<Guard>, System)> {
    let first = free_ports(3)?;
    let addresses = [first, first + 1, first + 2].map(|port| format!("127.0.0.1:{port}"));
    let server = |address: &String| {
        Guard::quiet(Command::new(kvraft).args(["noop-server", "--listen", address]))
    };
    let guards = addresses.iter().map(server).collect::<Result<Vec<_>>>()?;
    let pids = guards.iter().map(Guard::pid).collect();
    Ok((guards, System { name: "no-op", endpoints: addresses.join(","), pids, authority: None }))
}

/// Measures each system repeatedly, then prints and returns the median of each column.
fn rounds(
    program: &Path,
    systems: &[System],
    options: &BenchOptions,
    clients: u32,
    rate: Option<u64>,
) -> Result<Vec<[f64; 5]>> {
    let operation = &options.operation;
    let medians = medians(systems, options.rounds, |system| {
        let mut load = Command::new(program);
        if options.go_client {
            load.args(["--operation", operation, "--endpoints", &system.endpoints]);
            load.args(["--clients", &clients.to_string()]);
        } else {
            load = load_generator(program, operation, &system.endpoints, clients, rate);
        }
        if let Some(authority) = &system.authority {
            load.arg("--cacert").arg(authority);
        }
        load.args(["--duration", &format!("{}s", options.seconds)]);
        load.args(["--value-size", &options.value_size.to_string()]);
        measure(system, &mut load).context(system.name)
    })?;
    for (system, [per_second, p50, p99, cpu, memory]) in systems.iter().zip(&medians) {
        let latency = format!("{per_second:.0} | {p50:.2} | {p99:.2}");
        println!("| {clients} | {} | {latency} | {cpu:.1} | {memory:.0} |", system.name);
    }
    Ok(medians)
}

fn measure(system: &System, load: &mut Command) -> Result<[f64; 5]> {
    let before = Usage::of(&system.pids)?;
    let reading = Reading::parse(&output(load)?)?;
    let after = Usage::of(&system.pids)?;
    let cpu_us = (after.cpu_us - before.cpu_us) / reading.operations;
    Ok([reading.per_second, reading.p50_ms, reading.p99_ms, cpu_us, after.resident_mib])
}

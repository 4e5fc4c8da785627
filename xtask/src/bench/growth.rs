//! Measures how throughput, memory and startup time scale with the number of keys.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::setup::{Servers, Setup, SetupOptions, Start, Usage, medians};
use super::{Reading, load_generator};
use crate::run::output;

const CLIENT_COUNT: u32 = 256;

/// Sampling period for idle servers. It is long because CPU time has a resolution of 10 ms.
const IDLE_TIME: Duration = Duration::from_secs(15);

/// Time for servers to finish background writes before they count as idle.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// Puts in the second before a server is stopped, so that its log is ahead of its table.
const PUT_COUNT_BEFORE_STOP: u64 = 2_000;

/// Options for the growth benchmark.
#[derive(clap::Args)]
pub(crate) struct GrowthOptions {
    /// Key counts; ten million keys need 15 GB of disk
    #[arg(long, value_delimiter = ',', default_values_t = [10_000, 100_000, 1_000_000, 10_000_000])]
    keys: Vec<u64>,
    /// Also measure etcd, up to this many keys
    #[arg(long, value_name = "KEYS", default_value_t = 1_000_000)]
    etcd_up_to: u64,
    /// Duration of each read run and put run
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Fresh clusters per row; the median is reported
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    #[command(flatten)]
    setup: SetupOptions,
}

/// Measures a new cluster for each number of keys, and prints a markdown table.
///
/// # Errors
/// When a server does not start, or the load generator fails.
pub(crate) fn bench_growth(root: &Path, options: &GrowthOptions) -> Result<()> {
    let setup = Setup::build(root, &options.setup)?;
    println!(
        "| keys | system | reads/s | puts/s | MiB per server | idle CPU % per server \
         | start after a kill, s | after a stop, s |\n|--:|---|--:|--:|--:|--:|--:|--:|"
    );
    for &keys in &options.keys {
        let mut systems: Vec<(&str, Start)> = vec![("kvraft", Setup::start_kvraft)];
        if keys <= options.etcd_up_to {
            systems.push(("etcd", Setup::start_etcd));
        }
        let rows = medians(&systems, options.rounds, |(_, start)| {
            measure(&setup, start(&setup)?, keys, options.seconds)
        })?;
        for ((name, _), [reads, puts, memory, idle, killed, stopped]) in systems.iter().zip(rows) {
            println!(
                "| {keys} | {name} | {reads:.0} | {puts:.0} | {memory:.0} | {idle:.2} \
                 | {killed:.2} | {stopped:.2} |"
            );
        }
    }
    Ok(())
}

/// The figures of one row, in the order of the table's columns.
fn measure(setup: &Setup, mut servers: Servers, keys: u64, seconds: u64) -> Result<[f64; 6]> {
    let (endpoints, pids) = (servers.cluster.endpoints(), servers.cluster.pids());
    let per_second = |operation, rate, seconds| {
        let mut load = load_generator(&setup.kvraft, operation, &endpoints, CLIENT_COUNT, rate);
        load.args(["--key-space", &keys.to_string(), "--duration", &format!("{seconds}s")]);
        Reading::parse(&output(&mut load)?).map(|reading| reading.per_second)
    };
    // The range benchmark writes every key before it reads.
    let reads = per_second("range", None, seconds)?;
    std::thread::sleep(SETTLING_TIME);
    let before = Usage::of(&pids)?;
    std::thread::sleep(IDLE_TIME);
    let after = Usage::of(&pids)?;
    let server_count = pids.len() as f64;
    let memory = after.resident_mib / server_count;
    let idle = (after.cpu_us - before.cpu_us) / IDLE_TIME.as_micros() as f64 / server_count * 100.0;
    let mut restart_after_puts = |signal| {
        per_second("put", Some(PUT_COUNT_BEFORE_STOP), 1)?;
        let follower = (servers.cluster.leader()? + 1) % servers.cluster.known.len();
        servers.restart(follower, signal)
    };
    let (killed, stopped) = (restart_after_puts("KILL")?, restart_after_puts("TERM")?);
    // Run last, because a restart would have to read all revisions that these puts create.
    let puts = per_second("put", None, seconds)?;
    Ok([reads, puts, memory, idle, killed, stopped])
}

//! Measures a light client's latency while a greedy client runs, on both kvraft and etcd, and
//! measures how much throughput the fair scheduler costs a heavy client that runs alone.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::setup::{Servers, Setup, SetupOptions, medians};
use super::{Reading, Report, load_generator};
use crate::cluster::etcdctl;
use crate::processes::Guard;
use crate::run::{output, signal, wait_for};

/// The benchmark's targets. The light client's p99 must be at most `P99_MS_MAX`, and
/// `ETCD_FACTOR_MIN` times lower than etcd's. A heavy client must keep `THROUGHPUT_RATIO_MIN` of
/// the throughput that it has in a build without the fair scheduler.
const P99_MS_MAX: f64 = 30.0;
const ETCD_FACTOR_MIN: f64 = 5.0;
const THROUGHPUT_RATIO_MIN: f64 = 0.95;

/// The time allowed for a greedy client to reach its full load, and the timeout for creating the
/// watchers.
const WARM_UP: Duration = Duration::from_millis(1500);
const WATCHERS_TIME_MAX: Duration = Duration::from_secs(120);

/// Options for the fairness benchmark.
#[derive(clap::Args)]
pub(crate) struct FairnessOptions {
    /// Length of one run
    #[arg(long, default_value_t = 4)]
    seconds: u64,
    /// Runs per system and greedy client; the median is reported
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// The greedy clients
    #[arg(long, value_enum, value_delimiter = ',')]
    #[arg(default_value = "none,writer,remote-writer,reader,watchers")]
    beside: Vec<Greedy>,
    /// Runs per system of the heavy client alone; 0 skips it
    #[arg(long, default_value_t = 3)]
    alone_rounds: u32,
    /// A kvraft binary without the scheduler, to compare the heavy client's throughput with
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    setup: SetupOptions,
}

/// The client that runs beside the light one, which is connected to the leader.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Greedy {
    /// No other client
    None,
    /// 2,000 puts of 4 KiB in flight
    Writer,
    /// The same, sent to a follower
    RemoteWriter,
    /// 64 ranges of 5,000 keys in flight
    Reader,
    /// 50,000 watchers of the light client's keys, in a stopped process
    Watchers,
}

/// Measures both systems, and prints markdown.
///
/// # Errors
/// When a server or the load generator fails, or kvraft misses a target.
pub(crate) fn bench_fairness(root: &Path, options: &FairnessOptions) -> Result<()> {
    let mut setup = Setup::build(root, &options.setup)?;
    let mut missed = Vec::new();
    println!("| beside | system | put p99 ms | get p99 ms | errors | lease | greedy, per second |");
    println!("|---|---|--:|--:|--:|---|--:|");
    for greedy in &options.beside {
        let starts = [Setup::start_etcd, Setup::start_kvraft];
        let mut failures = [[0.0; 2]; 2];
        let mut rows = medians(&[0, 1], options.rounds, |&system| {
            let servers = starts[system](&setup)?;
            let row = measure_light(&setup.kvraft, &servers, *greedy, options.seconds)?;
            failures[system][0] += row[2];
            failures[system][1] += row[3];
            Ok(row)
        })?;
        // Report the totals of errors and lost leases, because a median would hide a rare one.
        for (row, totals) in rows.iter_mut().zip(failures) {
            row[2..4].copy_from_slice(&totals);
        }
        for (name, [put, get, errors, lost, rate]) in ["etcd", "kvraft"].into_iter().zip(&rows) {
            let lease = if *lost > 0.0 { "lost" } else { "kept" };
            println!(
                "| {greedy:?} | {name} | {put:.1} | {get:.1} | {errors} | {lease} | {rate:.0} |"
            );
        }
        if *greedy != Greedy::None && !meets_targets(rows[0], rows[1]) {
            missed.push(format!("{greedy:?}"));
        }
    }
    if options.alone_rounds > 0 && !compare_alone(&mut setup, options)? {
        missed.push("the heavy client alone".to_owned());
    }
    ensure!(missed.is_empty(), "kvraft misses the targets for {}", missed.join(", "));
    Ok(())
}

fn meets_targets(etcd: [f64; 5], [put, get, errors, lost, _]: [f64; 5]) -> bool {
    let is_fast = |p99: f64, of_etcd: f64| p99 <= P99_MS_MAX.min(of_etcd / ETCD_FACTOR_MIN);
    is_fast(put, etcd[0]) && is_fast(get, etcd[1]) && errors + lost <= 0.0
}

/// The address of the leader, which is listed first, or of a follower.
fn endpoint(servers: &Servers, place: usize) -> &str {
    &servers.cluster.servers[servers.cluster.known[place]].client
}

/// A load generator with one connection.
fn one_client(kvraft: &Path, operation: &str, endpoint: &str, in_flight: u32) -> Command {
    let mut command = load_generator(kvraft, operation, endpoint, in_flight, None);
    command.args(["--connections", "1"]);
    command
}

fn writer(kvraft: &Path, endpoint: &str) -> Command {
    let mut command = one_client(kvraft, "put", endpoint, 2000);
    command.args(["--value-size", "4096"]);
    command
}

/// Starts a greedy client, and waits until it has reached its full load.
fn start_greedy(kvraft: &Path, servers: &Servers, greedy: Greedy) -> Result<Option<Guard>> {
    let (leader, revision) = (endpoint(servers, 0), servers.cluster.revision()?);
    let mut command = match greedy {
        Greedy::None => return Ok(None),
        Greedy::Writer => writer(kvraft, leader),
        Greedy::RemoteWriter => writer(kvraft, endpoint(servers, 1)),
        Greedy::Reader => one_client(kvraft, "scan", leader, 64),
        Greedy::Watchers => one_client(kvraft, "watch", leader, 1),
    };
    match greedy {
        Greedy::Reader => command.args(["--scan-size", "5000"]),
        Greedy::Watchers => command.args(["--watchers", "50000", "--rate", "1"]),
        Greedy::None | Greedy::Writer | Greedy::RemoteWriter => &mut command,
    };
    let running = Guard::spawn(command.args(["--duration", "1h", "--command-timeout", "120s"]))?;
    if greedy == Greedy::Watchers {
        // The load generator sends its first put after creating the last watcher, so a new revision
        // shows that all watchers exist.
        wait_for("the watchers", WATCHERS_TIME_MAX, || {
            ensure!(servers.cluster.revision()? > revision, "watchers are still being created");
            Ok(())
        })?;
        signal(running.pid(), "STOP")?;
    }
    std::thread::sleep(WARM_UP);
    Ok(Some(running))
}

/// Returns five figures: the light client's put p99, get p99 and error count, whether it lost its
/// lease (1 or 0), and the greedy client's throughput.
fn measure_light(
    kvraft: &Path,
    servers: &Servers,
    greedy: Greedy,
    seconds: u64,
) -> Result<[f64; 5]> {
    let leader = endpoint(servers, 0);
    // Two seconds is the shortest TTL.
    let granted = output(etcdctl(leader).args(["lease", "grant", "2"]))?;
    let lease = granted.split_whitespace().nth(1).context("no lease id")?;
    let _keeper = Guard::quiet(etcdctl(leader).args(["lease", "keep-alive", lease]))?;
    let running = start_greedy(kvraft, servers, greedy)?;
    // Send at a fixed rate, so that a slow response does not reduce the number of samples.
    let mut light = one_client(kvraft, "mixed", leader, 256);
    light.args(["--rate", "200", "--key-space", "100", "--duration", &format!("{seconds}s")]);
    let light = Report(serde_json::from_str(&output(&mut light)?)?);
    let rate = match running.filter(|_| greedy != Greedy::Watchers) {
        Some(running) => {
            Report(serde_json::from_str(&running.interrupt()?)?).number("/operations_per_second")?
        }
        None => 0.0,
    };
    let remaining = ["--command-timeout=60s", "lease", "timetolive", lease];
    let is_lost = output(etcdctl(leader).args(remaining))?.contains("expired");
    let p99_ms = |kind| light.number(&format!("/{kind}_latency_us/p99")).map(|us| us / 1_000.0);
    Ok([p99_ms("write")?, p99_ms("read")?, light.number("/error_count")?, is_lost.into(), rate])
}

/// Prints the throughput of the greedy writer alone. Returns whether it meets its target.
fn compare_alone(setup: &mut Setup, options: &FairnessOptions) -> Result<bool> {
    let kvraft = setup.kvraft.clone();
    let mut systems = vec![("etcd", None), ("kvraft", Some(&kvraft))];
    systems.extend(options.baseline.as_ref().map(|baseline| ("baseline", Some(baseline))));
    let rows = medians(&systems, options.alone_rounds, |(_, binary)| {
        let servers = match binary {
            None => setup.start_etcd()?,
            Some(binary) => {
                setup.kvraft.clone_from(binary);
                setup.start_kvraft()?
            }
        };
        let mut heavy = writer(&kvraft, endpoint(&servers, 0));
        heavy.args(["--duration", &format!("{}s", options.seconds)]);
        Ok([Reading::parse(&output(&mut heavy)?)?.per_second])
    })?;
    println!("\n| the writer alone | puts per second |\n|---|--:|");
    for ((name, _), [rate]) in systems.iter().zip(&rows) {
        println!("| {name} | {rate:.0} |");
    }
    if options.baseline.is_none() {
        println!("\nThe cost of the scheduler is not checked without --baseline.");
    }
    Ok(rows.get(2).is_none_or(|[baseline]| rows[1][0] >= baseline * THROUGHPUT_RATIO_MIN))
}

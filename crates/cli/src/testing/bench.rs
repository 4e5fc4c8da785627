//! `kvraft bench`: a load generator for any etcd v3 endpoint.
//!
//! Sends each request once and with minimal overhead, so that it measures the servers and not
//! itself.
//!
//! Invariants:
//! - at a fixed rate, latency is measured from when a request was due, not from when a busy client
//!   sent it;
//! - a failed request counts as an error and is excluded from percentiles.
//!
//! Not supported: histogram files, multiple machines, transactions.

mod lease;
mod load;
mod report;
mod seen;
mod server;
mod watch;
mod wire;

use std::{
    collections::BTreeMap,
    num::{NonZeroU32, NonZeroU64},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail};
use tokio::task::JoinSet;

use self::{
    load::{Load, Schedule, Tally},
    report::Report,
    server::{Server, channels, reachable},
    wire::Wire,
};
use crate::{
    common::{connection::parse_duration, progress, tls_args::ClientTls, user_args::ClientUser},
    output::{Output, WriteOut, json_line, print},
};

/// The workload.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Write a random key, `key0000000000` and so on, and leave it there.
    Put,
    /// Read a random key.
    Range,
    /// Mix reads and writes.
    Mixed,
    /// Write random keys while watchers watch all of them.
    Watch,
    /// Grant leases, then keep them alive.
    Lease,
}

/// Measure the throughput and latency of a kvraft or etcd cluster
///
/// Without --rate, each client sends its next request after the previous response. With it,
/// requests are due at a fixed rate whether or not the servers keep up, and latency is measured
/// from when they were due.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "Examples:
  kvraft bench put --clients 64 --duration 20s
  kvraft bench range --consistency s --key-space 1000 --clients 16
  kvraft bench mixed --read-percent 90 --rate 5000 --clients 256 -w json
  kvraft bench put --endpoints 127.0.0.1:2379,127.0.0.1:2381,127.0.0.1:2383 --connections 3
  kvraft bench watch --watchers 1000 --rate 1000
  kvraft bench lease --leases 100000 --clients 64")]
pub(crate) struct BenchArgs {
    /// The workload to run
    #[arg(value_enum)]
    operation: Operation,
    /// Servers, as host:port or https://host:port; connections are assigned round-robin
    #[arg(
        long,
        env = "KVRAFT_ENDPOINTS",
        value_name = "ADDRESSES",
        value_delimiter = ',',
        default_value = "127.0.0.1:2379"
    )]
    endpoints: Vec<String>,
    /// Maximum number of requests in flight
    #[arg(long, value_name = "COUNT", default_value = "16")]
    clients: NonZeroU32,
    /// Number of connections that the clients share [default: one per client, at most 16]
    #[arg(long, value_name = "COUNT")]
    connections: Option<NonZeroU32>,
    /// How long to send requests
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    duration: Duration,
    /// Size of each value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256)]
    value_size: usize,
    /// Number of distinct keys
    #[arg(long, value_name = "COUNT", default_value = "10000")]
    key_space: NonZeroU64,
    /// Total requests per second across all clients
    #[arg(long, value_name = "COUNT")]
    rate: Option<NonZeroU32>,
    /// Percentage of requests that are reads (for mixed)
    #[arg(long, value_name = "PERCENT", default_value_t = 50,
          value_parser = clap::value_parser!(u64).range(0..=100))]
    read_percent: u64,
    /// Number of watches, each on all keys (for watch)
    #[arg(long, value_name = "COUNT", default_value = "100")]
    watchers: NonZeroU32,
    /// Number of streams that the watches share (for watch) [default: one per connection]
    #[arg(long, value_name = "COUNT")]
    streams: Option<NonZeroU32>,
    /// Number of leases to grant (for lease)
    #[arg(long, value_name = "COUNT", default_value = "10000")]
    leases: NonZeroU32,
    /// Read consistency: l is linearizable, s is serializable
    #[arg(long, value_name = "KIND", default_value = "l", value_parser = ["l", "s"])]
    consistency: String,
    /// Timeout after which a request counts as an error
    #[arg(
        long,
        alias = "timeout",
        value_name = "TIME",
        value_parser = parse_duration,
        default_value = "10s"
    )]
    command_timeout: Duration,
    /// Random seed for the order of keys
    #[arg(long, default_value_t = 1)]
    seed: u64,
    #[command(flatten)]
    output: Output,
    #[command(flatten, next_help_heading = "Connection")]
    tls: ClientTls,
    #[command(flatten, next_help_heading = "Connection")]
    user: ClientUser,
}

impl BenchArgs {
    fn connection_count(&self) -> u32 {
        self.connections.map_or_else(|| self.clients.get().min(16), NonZeroU32::get)
    }

    /// Percentage of requests that are reads.
    fn read_percent(&self) -> u64 {
        match self.operation {
            Operation::Put | Operation::Watch | Operation::Lease => 0,
            Operation::Range => 100,
            Operation::Mixed => self.read_percent,
        }
    }
}

/// Runs the benchmark and prints the report. Fails if no request succeeded.
pub(crate) async fn run(args: BenchArgs) -> Result<()> {
    let endpoints = reachable(&args).await?;
    let load = Arc::new(Load::new(
        args.seed,
        args.key_space,
        args.value_size,
        args.read_percent(),
        args.consistency == "s",
        args.command_timeout,
    ));
    if 0 < args.read_percent() {
        prepare(&args, &load, &endpoints).await?;
    }
    let events = match args.operation {
        Operation::Lease => return lease::run(&args, &channels(&args, &endpoints).await?).await,
        Operation::Watch => {
            Some(watch::Watchers::start(&args, &load, wires(&endpoints).await?).await?)
        }
        Operation::Put | Operation::Range | Operation::Mixed => None,
    };
    let (tallies, late_count) = measure(&args, &load, &endpoints).await?;
    let mut report = Report::new(&args, tallies, late_count);
    if let Some(watchers) = events {
        report.set_events(watchers.finish(&load, args.command_timeout).await);
    }
    match args.output.write_out {
        WriteOut::Json => print(&json_line(&report)?)?,
        WriteOut::Simple => print(report.text().as_bytes())?,
    }
    if report.is_empty() {
        bail!("no request succeeded");
    }
    Ok(())
}

async fn wires(endpoints: &[Server]) -> Result<Vec<(Arc<Wire>, wire::Io)>> {
    let mut wires = Vec::new();
    for endpoint in endpoints {
        let wire = Wire::open(endpoint.clone()).await.map_err(anyhow::Error::msg);
        wires.push(wire.context("opening connections")?);
    }
    Ok(wires)
}

/// Writes every key once, so that reads find something.
async fn prepare(args: &BenchArgs, load: &Arc<Load>, endpoints: &[Server]) -> Result<()> {
    let bar = progress::bar(args.key_space.get(), "{msg} [{bar:40}] {pos}/{len} keys");
    bar.set_message("preparing");
    let failure = Arc::new(Mutex::new(None));
    let step = args.clients.get() as usize;
    let mut writers = JoinSet::new();
    for (place, (wire, io)) in wires(endpoints).await?.into_iter().enumerate() {
        let clients = (place..step).step_by(endpoints.len()).map(|first| {
            let (load, wire, bar) = (Arc::clone(load), Arc::clone(&wire), bar.clone());
            let failure = Arc::clone(&failure);
            async move {
                let count = load.batch_key_count();
                for start in (0..load.key_count()).step_by(count).skip(first).step_by(step) {
                    let end = start.saturating_add(count as u64).min(load.key_count());
                    if let Err(error) = load.put_many(&wire, start..end).await {
                        *failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
                        return;
                    }
                    bar.inc(end - start);
                }
            }
        });
        let clients: Vec<_> = clients.collect();
        writers.spawn(async move { wire.run(io, clients).await });
    }
    while let Some(end) = writers.join_next().await {
        end?;
    }
    bar.finish_and_clear();
    match failure.lock().unwrap_or_else(PoisonError::into_inner).take() {
        Some(error) => Err(anyhow::Error::msg(error).context("writing the keys to read")),
        None => Ok(()),
    }
}

/// Runs all clients for the duration. Returns their tallies and the number of requests that waited
/// for a free client.
async fn measure(
    args: &BenchArgs,
    load: &Arc<Load>,
    endpoints: &[Server],
) -> Result<(Vec<Tally>, u64)> {
    let wires = wires(endpoints).await?;
    let tallies: Vec<_> = wires.iter().map(|_| Arc::new(Mutex::new(Tally::new()))).collect();
    let start = Instant::now();
    let schedule = Arc::new(Schedule::new(start, args.duration, args.rate));
    schedule.clone().start();
    let mut connections = JoinSet::new();
    for (place, ((wire, io), tally)) in wires.into_iter().zip(&tallies).enumerate() {
        let numbers = (place..args.clients.get() as usize).step_by(tallies.len());
        let clients = numbers.map(|number| {
            let (load, schedule) = (Arc::clone(load), Arc::clone(&schedule));
            load::client(number as u64, load, schedule, Arc::clone(&wire), Arc::clone(tally))
        });
        let clients: Vec<_> = clients.collect();
        connections.spawn(async move { wire.run(io, clients).await });
    }
    let progress =
        tokio::spawn(show_progress(Arc::clone(&schedule), Arc::clone(load), args.duration));
    let mut seen = Vec::new();
    while let Some(end) = connections.join_next().await {
        if let Err(error) = end {
            seen.push(Tally { errors: BTreeMap::from([(error.to_string(), 1)]), ..Tally::new() });
        }
    }
    schedule.stop();
    progress.abort();
    for tally in tallies {
        let tally = Arc::into_inner(tally).expect("all clients have ended");
        seen.push(tally.into_inner().unwrap_or_else(PoisonError::into_inner));
    }
    Ok((seen, schedule.late_count()))
}

/// Draws the bar, and ends the run early on Ctrl-C.
async fn show_progress(schedule: Arc<Schedule>, load: Arc<Load>, duration: Duration) {
    let length = duration.as_millis().try_into().unwrap_or(u64::MAX);
    let bar = progress::bar(length, "[{bar:40}] {msg}");
    let mut ticks = tokio::time::interval(Duration::from_millis(200));
    let mut before = (Instant::now(), 0);
    loop {
        tokio::select! {
            _ = tokio::signal::ctrl_c() => return schedule.stop(),
            _ = ticks.tick() => {}
        }
        let elapsed = schedule.elapsed().min(duration);
        bar.set_position(elapsed.as_millis().try_into().unwrap_or(u64::MAX));
        let (done, errors) = load.progress();
        let seconds = before.0.elapsed().as_secs_f64();
        if 1.0 <= seconds {
            let per_second = (done - before.1) as f64 / seconds;
            let left = (duration - elapsed).as_secs();
            bar.set_message(format!("{per_second:.0}/s  {errors} errors  {left} s left"));
            before = (Instant::now(), done);
        }
        if elapsed == duration {
            bar.finish_and_clear();
        }
    }
}

#[cfg(test)]
mod tests;

//! `kvraft bench`: a load generator for any etcd v3 endpoint.

use std::{
    num::{NonZeroU32, NonZeroU64},
    time::Duration,
};

use anyhow::{Result, anyhow, ensure};
use kvraft_loadgen::{Benchmark, Config, Kubernetes, Progress, Server, Workload};

use crate::{
    common::{
        cancel::cancel_on,
        connection::addresses,
        progress,
        signals::ctrl_c,
        tls_args::ClientTls,
        units::{parse_duration, parse_memory_size},
        user_args::ClientUser,
    },
    output::{Output, WriteOut, json_line, print},
};

const DEFAULT_CONNECTIONS_MAX: NonZeroU32 = NonZeroU32::new(16).expect("16 is not zero");
const DEFAULT_WATCHERS: NonZeroU32 = NonZeroU32::new(100).expect("100 is not zero");
/// Default number of watches in the Kubernetes workload: one for each of the three API servers of a
/// highly available control plane.
const KUBERNETES_WATCHERS: NonZeroU32 = NonZeroU32::new(3).expect("3 is not zero");

/// The workload.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Write a random key, `key0000000000` and so on, and leave it there.
    Put,
    /// Read a random key.
    Range,
    /// Read many consecutive keys in one request.
    Scan,
    /// Mix reads and writes.
    Mixed,
    /// Write random keys while watchers watch all of them.
    Watch,
    /// Grant leases, then keep them alive.
    Lease,
    /// Update, watch and list objects of mixed sizes under /bench/, renew node leases, and compact
    /// the history unless the store holds other keys.
    Kubernetes,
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
  kvraft bench lease --leases 100000 --clients 64
  kvraft bench kubernetes --key-space 100000 --rate 2000 --clients 256")]
pub(crate) struct BenchArgs {
    /// The workload to run
    #[arg(value_enum)]
    operation: Operation,
    /// Servers, as host:port or https://host:port; connections are assigned round-robin
    #[arg(
        long,
        env = "KVRAFT_ENDPOINTS",
        hide_env_values = true,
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
    /// Size of each value, such as 4KiB [default: 256; for kubernetes, a mean of 4096]
    #[arg(long, value_name = "SIZE", value_parser = parse_memory_size)]
    value_size: Option<usize>,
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
    /// Number of keys in one request (for scan)
    #[arg(long, value_name = "COUNT", default_value = "1000")]
    scan_size: NonZeroU64,
    /// Number of watches, each on all keys [default: 100 for watch, 3 for kubernetes]
    #[arg(long, value_name = "COUNT")]
    watchers: Option<NonZeroU32>,
    /// Number of streams that the watches share (for watch) [default: one per connection]
    #[arg(long, value_name = "COUNT")]
    streams: Option<NonZeroU32>,
    /// Number of leases to grant (for lease)
    #[arg(long, value_name = "COUNT", default_value = "10000")]
    leases: NonZeroU32,
    /// Number of nodes, each renewing its lease every 10 s (for kubernetes)
    #[arg(long, value_name = "COUNT", default_value = "1000")]
    nodes: NonZeroU32,
    /// Time between compactions (for kubernetes)
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "3s")]
    compact_interval: Duration,
    /// Compact even if the store holds other keys, whose history is then lost (for kubernetes)
    #[arg(long)]
    compact_all: bool,
    /// Read consistency: l is linearizable, s is serializable
    #[arg(long, value_name = "KIND", default_value = "l", value_parser = ["l", "s"])]
    consistency: String,
    /// Timeout after which a request counts as an error
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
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
    fn connection_count(&self) -> NonZeroU32 {
        self.connections.unwrap_or_else(|| self.clients.min(DEFAULT_CONNECTIONS_MAX))
    }

    fn config(&self) -> Config {
        let streams = self.streams.unwrap_or_else(|| self.connection_count());
        let value_size = if self.operation == Operation::Kubernetes { 4096 } else { 256 };
        Config {
            workload: match self.operation {
                Operation::Put => Workload::Put,
                Operation::Range => Workload::Range,
                Operation::Scan => Workload::Scan(self.scan_size),
                Operation::Mixed => Workload::Mixed(self.read_percent),
                Operation::Watch => {
                    Workload::Watch { watchers: self.watchers.unwrap_or(DEFAULT_WATCHERS), streams }
                }
                Operation::Lease => Workload::Lease(self.leases),
                Operation::Kubernetes => Workload::Kubernetes(Kubernetes {
                    watchers: self.watchers.unwrap_or(KUBERNETES_WATCHERS),
                    nodes: self.nodes,
                    compact_interval: self.compact_interval,
                }),
            },
            clients: self.clients,
            duration: self.duration,
            rate: self.rate,
            timeout: self.command_timeout,
            key_count: self.key_space,
            value_size: self.value_size.unwrap_or(value_size),
            is_serializable: self.consistency == "s",
            seed: self.seed,
        }
    }

    async fn connect(&self) -> Result<Vec<Server>> {
        let endpoints = addresses(&self.endpoints);
        let tls = self.tls.settings();
        let login = self.user.login()?.map(|(name, password)| (name, password.0));
        let warn = |name: &str| eprintln!("cannot connect to {name}; skipping it");
        kvraft_loadgen::connect(&endpoints, tls.as_ref(), login, self.connection_count(), warn)
            .await
            .map_err(|error| {
                match kvraft_client::diagnosis::connection_hint(&format!("{error:#}")) {
                    Some(advice) => anyhow!("{error:#}\n{advice}"),
                    None => error,
                }
            })
    }
}

/// Runs the benchmark and prints the report. Fails if no request succeeded.
pub(crate) async fn run(args: BenchArgs) -> Result<()> {
    let benchmark = Benchmark::new(args.config(), args.connect().await?);
    if args.operation == Operation::Kubernetes
        && !args.compact_all
        && let Some(reason) = benchmark.protect_other_keys().await?
    {
        eprintln!("skipping compactions: {reason}. --compact-all discards the history of all keys");
    }
    let bar = progress::bar(args.key_space.get(), "preparing [{bar:40}] {pos}/{len} keys");
    benchmark.prepare(move |keys| bar.inc(keys)).await?;
    // Ctrl-C ends the run early, with a report.
    let stop = cancel_on(ctrl_c());
    let report = benchmark.run(progress_bar(args.duration), &stop).await?;
    match args.output.write_out {
        WriteOut::Json => print(&json_line(&report)?)?,
        WriteOut::Simple => print(report.to_string().as_bytes())?,
    }
    ensure!(!report.is_empty(), "no request succeeded");
    Ok(())
}

/// Returns a callback that draws the elapsed time and the throughput of the last second.
fn progress_bar(duration: Duration) -> impl FnMut(Progress) {
    let millis = |time: Duration| time.as_millis().try_into().unwrap_or(u64::MAX);
    let bar = progress::bar(millis(duration), "[{bar:40}] {msg}");
    let mut before = Progress::default();
    move |now| {
        bar.set_position(millis(now.elapsed));
        let seconds = (now.elapsed - before.elapsed).as_secs_f64();
        if seconds >= 1.0 {
            let per_second = (now.succeeded - before.succeeded) as f64 / seconds;
            let left = duration.saturating_sub(now.elapsed).as_secs();
            bar.set_message(format!("{per_second:.0}/s  {} errors  {left} s left", now.failed));
            before = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Command, FromArgMatches as _};

    use super::BenchArgs;

    #[test]
    fn connection_count_defaults_to_the_client_count_up_to_16() {
        let count = |line: &str| {
            let command = BenchArgs::augment_args(Command::new("bench"));
            let matches = command.get_matches_from(line.split(' '));
            BenchArgs::from_arg_matches(&matches).unwrap().connection_count().get()
        };
        assert_eq!(count("bench put"), 16);
        assert_eq!(count("bench put --clients 3"), 3);
        assert_eq!(count("bench put --clients 300"), 16);
        assert_eq!(count("bench put --connections 40"), 40);
    }
}

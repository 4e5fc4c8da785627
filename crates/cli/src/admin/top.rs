//! `kvraft top`: shows which keys and clients cause the load.
//!
//! It queries all members, because each server only knows its own clients.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::IsTerminal as _,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::future::join_all;
use kvraft_client::{
    Client, EndpointId, Error,
    proto::kvraft::v1::{Busy, TopResponse},
};
use serde::Serialize;
use serde_json::{Value, json};
use tonic::Code;

use super::queues::Queues;
use crate::{
    common::{
        connection::Connection,
        diagnosis::{self, probe_cluster},
        tables::table,
        units::parse_duration,
    },
    output::{json_line, print},
};

/// Clears the terminal and moves the cursor to the top left.
const CLEAR: &str = "\x1b[2J\x1b[H";

/// The output format.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    /// A human-readable table with a header
    Table,
    /// One line of JSON, printed once, with keys in base64
    Json,
}

/// Show which keys and clients cause the load
///
/// Queries every member. Rates are estimates over the last 5 to 10 seconds, from all requests of 8
/// KiB or more and one in 16 of the others. Rows are ranked by their share of the requests plus
/// their share of the bytes. Under overload, a third table shows whose requests are queued. At a
/// terminal the tables are refreshed until Ctrl-C.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft top
  kvraft top --rows 3 --once")]
pub(crate) struct TopArgs {
    /// Number of key prefixes and clients to show
    #[arg(short = 'n', long, default_value_t = 10)]
    rows: u32,
    /// Print once and exit, which is the default without a terminal
    #[arg(long)]
    once: bool,
    /// Refresh interval
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_duration)]
    interval: Duration,
    /// Output format
    #[arg(short = 'w', long, value_enum, value_name = "FORMAT", default_value_t = Format::Table)]
    write_out: Format,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn top(args: TopArgs) -> Result<()> {
    let client = all_members(&args.connection).await?;
    let is_live = !args.once && std::io::stdout().is_terminal();
    // Fetch extra rows from each server: an entry may be among the top rows in the cluster-wide
    // total without being among the top rows of any one server.
    let limit = args.rows.saturating_mul(4);
    loop {
        let responses = query_all(&client, |endpoint| client.top(endpoint, limit)).await?;
        let queues = Queues::fetch(&client, args.rows).await;
        if args.write_out == Format::Json {
            let mut load = load_as_json(&responses, args.rows);
            load["queues"] = queues.to_json();
            return print(&json_line(&load)?);
        }
        let text = describe(&responses, args.rows) + &queues.describe();
        if !is_live {
            return print(text.as_bytes());
        }
        print(format!("{CLEAR}{text}").as_bytes())?;
        tokio::time::sleep(args.interval).await;
    }
}

/// Builds a client for all responding members. Prefers the given endpoints, since advertised
/// addresses may be unreachable from here.
pub(super) async fn all_members(connection: &Connection) -> Result<Client> {
    let (probes, discovery) = probe_cluster(&connection.client()?, connection, Duration::MAX).await;
    let mut known = BTreeSet::new();
    let mut endpoints = Vec::new();
    for one in probes.iter().filter(|one| one.status.is_ok()) {
        // Two endpoints may refer to the same server.
        if known.insert(one.id()) {
            endpoints.push(one.endpoint.clone());
        }
    }
    ensure!(!endpoints.is_empty(), "{}", diagnosis::describe(&probes));
    for one in &probes {
        if let Err(failure) = &one.status
            && !one.endpoint.is_empty()
        {
            eprintln!("{}: {}", one.name(), failure.cause);
        }
    }
    let builder = connection.client_builder()?.endpoints(endpoints);
    let client = match discovery {
        Some(discovery) => discovery.guard(builder).build()?,
        None => builder.build()?,
    };
    // The client logs in when a request is rejected. The audit log has no denial for this one.
    if connection.user.is_given() {
        drop(client.status(EndpointId(0)).await);
    }
    Ok(client)
}

/// Sends a request to every server, and reports those that fail. Fails if none succeeds. If they
/// rejected the request, the reason is reported once instead of per server.
pub(super) async fn query_all<T, F>(
    client: &Client,
    query: impl Fn(EndpointId) -> F,
) -> Result<Vec<T>>
where
    F: Future<Output = Result<T, Error>>,
{
    let responses = join_all(client.endpoints().map(|(endpoint, _)| query(endpoint))).await;
    let mut known = Vec::new();
    let mut failures = Vec::new();
    for ((_, name), response) in client.endpoints().zip(responses) {
        match response {
            Ok(response) => known.push(response),
            Err(error) => failures.push((name, error)),
        }
    }
    if known.is_empty()
        && let Some((_, Error::Refused { code, message })) = failures.last()
    {
        match code {
            Code::Unimplemented => bail!("this command requires kvraft servers"),
            Code::PermissionDenied => bail!("this command requires the role root"),
            _ => bail!("{message}"),
        }
    }
    for (name, error) in &failures {
        eprintln!("{name}: {error}");
    }
    match failures.pop() {
        Some((_, error)) if known.is_empty() => Err(error).context("no server responded"),
        _ => Ok(known),
    }
}

fn describe(responses: &[TopResponse], rows: u32) -> String {
    let shown = |name: &'static str, rates: Vec<(Bytes, Rate)>| {
        let header = [name, "reads/s", "writes/s", "KiB/s"];
        table(header, rates.into_iter().map(|(name, rate)| rate.row(text(&name))))
    };
    let folders = shown("keys", rates(responses, rows, |response| &response.folders));
    folders + &shown("client", rates(responses, rows, |response| &response.clients))
}

fn load_as_json(responses: &[TopResponse], rows: u32) -> Value {
    let folders = rates(responses, rows, |response| &response.folders).into_iter();
    let clients = rates(responses, rows, |response| &response.clients).into_iter();
    let folders =
        folders.map(|(key, rate)| json!({"key": STANDARD.encode(key), "perSecond": rate}));
    let clients = clients.map(|(name, rate)| json!({"client": text(&name), "perSecond": rate}));
    json!({"keys": folders.collect::<Value>(), "clients": clients.collect::<Value>()})
}

/// Reads, writes and bytes per second, for one key prefix or client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Rate {
    reads: f64,
    writes: f64,
    size_bytes: f64,
}

impl Rate {
    fn row(self, name: String) -> [String; 4] {
        let Self { reads, writes, size_bytes } = self;
        let count = |rate: f64| format!("{rate:.*}", usize::from(rate > 0.0 && rate < 10.0));
        [name, count(reads), count(writes), format!("{:.1}", size_bytes / 1024.0)]
    }
}

/// Sums the rates of all servers, busiest first.
fn rates(
    responses: &[TopResponse],
    rows: u32,
    of: impl Fn(&TopResponse) -> &Vec<Busy>,
) -> Vec<(Bytes, Rate)> {
    let mut all = BTreeMap::<Bytes, Rate>::new();
    for response in responses {
        let seconds = Duration::from_millis(response.period_ms.max(1)).as_secs_f64();
        for busy in of(response) {
            let rate = all.entry(busy.name.clone()).or_default();
            rate.reads += busy.reads as f64 / seconds;
            rate.writes += busy.writes as f64 / seconds;
            rate.size_bytes += busy.size_bytes as f64 / seconds;
        }
    }
    let mut all: Vec<_> = all.into_iter().collect();
    let requests: f64 = all.iter().map(|(_, rate)| rate.reads + rate.writes).sum();
    let size_bytes: f64 = all.iter().map(|(_, rate)| rate.size_bytes).sum();
    let rank =
        |rate: &Rate| (rate.reads + rate.writes) / requests + rate.size_bytes / size_bytes.max(1.0);
    all.sort_by(|(_, one), (_, other)| rank(other).total_cmp(&rank(one)));
    all.truncate(usize::try_from(rows).unwrap_or(usize::MAX));
    all
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_of_servers_add_up() {
        let busy = |name: &str, reads, writes| Busy {
            name: name.as_bytes().to_vec().into(),
            reads,
            writes,
            size_bytes: 0,
        };
        let response = |period_ms, folders| TopResponse { period_ms, folders, clients: Vec::new() };
        let responses = [
            response(1000, vec![busy("a/", 0, 100), busy("b/", 50, 30)]),
            response(2000, vec![busy("b/", 100, 0)]),
        ];
        let rates = rates(&responses, 2, |response| &response.folders);
        let rates: Vec<_> =
            rates.iter().map(|(name, rate)| (&name[..], rate.reads, rate.writes)).collect();
        assert_eq!(rates, [(&b"b/"[..], 100.0, 30.0), (&b"a/"[..], 0.0, 100.0)]);
    }

    #[test]
    fn few_large_writes_outrank_a_share_of_many_small_ones() {
        let busy = |(name, writes, size_bytes): (&'static str, _, _)| Busy {
            name: name.into(),
            reads: 0,
            writes,
            size_bytes,
        };
        let folders = [("a/", 900, 9_000), ("b/", 900, 9_000), ("large/", 1, 1_000_000)];
        let folders = folders.map(busy).into();
        let responses = [TopResponse { period_ms: 1000, folders, clients: Vec::new() }];
        assert_eq!(rates(&responses, 1, |response| &response.folders)[0].0, "large/");
    }
}

//! `kvraft top` and `kvraft who`: show which keys and clients cause the load, and who changed a
//! key.
//!
//! Both query all members, because each server only knows its own clients.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    io::IsTerminal as _,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::future::join_all;
use kvraft_base::{Escaped, units::format_age};
use kvraft_client::{
    Client, EndpointId, Error, prefix_end,
    proto::{
        etcdserverpb::{RangeRequest, RangeResponse},
        kvraft::v1::{Busy, Change, ChangesRequest, TopResponse},
    },
};
use serde::Serialize;
use serde_json::{Value, json};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tonic::Code;

use super::{audit_files::find_changes, queues::Queues};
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
enum Format {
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

/// Show who changed a key, newest first
///
/// Each server keeps its own clients' most recent changes in up to 4 MiB, until it stops. Keys
/// deleted with their lease are not recorded, nor are etcd's locks and elections.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft who config/limits
  kvraft who config/ --prefix -n 50
  kvraft who config/limits --from a/audit.log b/audit.log b/audit.log.1.gz")]
pub(crate) struct WhoArgs {
    /// The key
    key: String,
    /// All keys with this prefix
    #[arg(long)]
    prefix: bool,
    /// Read these audit logs, which may be gzipped, instead of querying the servers
    #[arg(long, value_name = "FILE", num_args = 1..)]
    from: Vec<PathBuf>,
    /// Number of changes to show
    #[arg(short = 'n', long, default_value_t = 10)]
    rows: u32,
    /// Output format
    #[arg(short = 'w', long, value_enum, value_name = "FORMAT", default_value_t = Format::Table)]
    write_out: Format,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn who(args: WhoArgs) -> Result<()> {
    let key = args.key.into_bytes();
    let range_end = if args.prefix { prefix_end(&key) } else { Default::default() };
    let key = if key.is_empty() { b"\0".to_vec() } else { key };
    let wanted = ChangesRequest { key: key.into(), range_end, limit: args.rows };
    if !args.from.is_empty() {
        let changes = find_changes(&args.from, wanted)?;
        ensure!(
            !changes.is_empty(),
            "these audit logs have no such change; each member logs only its own clients"
        );
        return print_changes(&changes, args.write_out);
    }
    let client = all_members(&args.connection).await?;
    let state = if args.prefix { None } else { read_metadata(&client, &wanted.key).await.ok() };
    let responses = query_all(&client, |endpoint| client.changes(endpoint, wanted.clone())).await?;
    let mut changes: Vec<Change> =
        responses.into_iter().flat_map(|response| response.changes).collect();
    changes.sort_by_key(|change| Reverse((change.revision, change.time_ms)));
    changes.truncate(usize::try_from(args.rows)?);
    if changes.is_empty() {
        bail!(
            "no server has recorded a change; old records are evicted, and etcd's locks and \
             elections are not recorded"
        );
    }
    print_changes(&changes, args.write_out)?;
    if let Some(note) = state.and_then(|state| later_change(&state, &changes[0])) {
        eprintln!("{note}");
    }
    Ok(())
}

fn print_changes(changes: &[Change], format: Format) -> Result<()> {
    match format {
        Format::Json => {
            let changes: Result<Vec<_>> = changes.iter().map(change_as_json).collect();
            print(&json_line(&changes?)?)
        }
        Format::Table => {
            let header = ["when", "revision", "change", "key", "client", "user"];
            print(table(header, changes.iter().map(row)).as_bytes())
        }
    }
}

/// Reads the key's metadata, without its value. The read is serializable, so it may be stale.
async fn read_metadata(client: &Client, key: &Bytes) -> Result<RangeResponse, Error> {
    let key = key.clone();
    let range = RangeRequest { key, keys_only: true, serializable: true, ..Default::default() };
    client.range(range).await
}

/// Returns a note if the key has changed since the newest recorded change.
fn later_change(state: &RangeResponse, newest: &Change) -> Option<String> {
    let revision = state.header.as_ref().map_or(0, |header| header.revision);
    // The server that answered the read has not applied the newest change yet, so its state is
    // stale.
    if revision < newest.revision {
        return None;
    }
    match state.kvs.first() {
        None if !newest.is_delete => Some(
            "The key has since been deleted: its lease has ended, or no server has a record of the \
             deletion."
                .to_owned(),
        ),
        Some(record) if newest.revision < record.mod_revision => Some(format!(
            "The key was changed again in revision {}; no server has a record of that change.",
            record.mod_revision
        )),
        _ => None,
    }
}

/// Builds a client for all responding members. Prefers the given endpoints, since advertised
/// addresses may be unreachable from here.
async fn all_members(connection: &Connection) -> Result<Client> {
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
    Ok(match discovery {
        Some(discovery) => discovery.guard(builder).build()?,
        None => builder.build()?,
    })
}

/// Sends a request to every server, and reports those that fail. Fails if none succeeds. If they
/// rejected the request, the reason is reported once instead of per server.
async fn query_all<T, F>(client: &Client, query: impl Fn(EndpointId) -> F) -> Result<Vec<T>>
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

/// Describes the operation on the key, or on the range that starts at it.
fn operation_text(Change { key, range_end, is_delete, .. }: &Change) -> String {
    match &range_end[..] {
        _ if !is_delete => "put".to_owned(),
        b"" => "delete".to_owned(),
        b"\0" => "delete all from".to_owned(),
        end if end == prefix_end(key) => "delete prefix".to_owned(),
        end => format!("delete range up to {}", Escaped(end)),
    }
}

fn row(change: &Change) -> [String; 6] {
    [
        format!("{} ago", age(change.time_ms)),
        change.revision.to_string(),
        operation_text(change),
        Escaped(&change.key).to_string(),
        Escaped(change.client.as_bytes()).to_string(),
        Escaped(change.user.as_bytes()).to_string(),
    ]
}

fn change_as_json(change: &Change) -> Result<Value> {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(change.time_ms) * 1_000_000)?;
    Ok(json!({
        "time": time.format(&Rfc3339)?,
        "revision": change.revision,
        "isDelete": change.is_delete,
        "key": STANDARD.encode(&change.key),
        "rangeEnd": STANDARD.encode(&change.range_end),
        "client": change.client,
        "user": change.user,
    }))
}

/// Formats the time since `time_ms` in the largest suitable unit.
fn age(time_ms: u64) -> String {
    let then = UNIX_EPOCH + Duration::from_millis(time_ms);
    format_age(SystemTime::now().duration_since(then).unwrap_or_default())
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

    /// `kvraft who` shows the extent of a range deletion, so that operators can see which keys it
    /// removed.
    #[test]
    fn deleted_range_shows_its_end() {
        for (end, expected) in [
            ("", "delete"),
            ("\0", "delete all from"),
            ("k0", "delete prefix"),
            ("l", "delete range up to l"),
        ] {
            let range_end = end.as_bytes().to_vec().into();
            let change =
                Change { key: "k/".into(), range_end, is_delete: true, ..Change::default() };
            assert_eq!(operation_text(&change), expected);
        }
    }
}

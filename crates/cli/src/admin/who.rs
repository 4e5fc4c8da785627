//! `kvraft who`: shows who changed or read a key, from the servers' memory or from audit logs.

use std::{
    cmp::Reverse,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Result, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use kvraft_base::{Escaped, units::format_age};
use kvraft_client::{
    Client, Error, prefix_end,
    proto::{
        etcdserverpb::{RangeRequest, RangeResponse},
        kvraft::v1::{Change, ChangesRequest},
    },
};
use serde_json::{Value, json};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use super::{
    audit_files::{Event, find_events},
    top::{Format, all_members, query_all},
};
use crate::{
    common::{connection::Connection, tables::table},
    output::{json_line, print},
};

/// Show who changed or read a key, newest first
///
/// Each server keeps its own clients' most recent changes in up to 4 MiB, until it stops. Keys
/// deleted with their lease are not recorded, nor are etcd's locks and elections.
///
/// Audit logs reach further back. They also show the ends of leases, and reads.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft who config/limits
  kvraft who config/ --prefix -n 50
  kvraft who config/limits --from a/audit.log b/audit.log b/audit.log.1.gz
  kubectl logs kvraft-0 | kvraft who secrets/db --reads --from -")]
pub(crate) struct WhoArgs {
    /// The key
    key: String,
    /// All keys with this prefix
    #[arg(long)]
    prefix: bool,
    /// Read these audit logs, which may be gzipped, instead of querying the servers; `-` is
    /// standard input
    #[arg(long, value_name = "FILE", num_args = 1..)]
    from: Vec<PathBuf>,
    /// Show reads under the prefixes in `audit-log-reads`, and snapshots, instead of changes
    #[arg(long, requires = "from")]
    reads: bool,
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
        let events = find_events(&args.from, wanted, args.reads)?;
        return print_events(&events, args.reads, args.write_out);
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

fn print_events(events: &[Event], are_reads: bool, format: Format) -> Result<()> {
    let kind = if are_reads { "read" } else { "change" };
    let scope = if are_reads { ", and only under the prefixes in audit-log-reads" } else { "" };
    ensure!(
        !events.is_empty(),
        "these audit logs have no such {kind}; each member logs only its own clients{scope}"
    );
    match format {
        Format::Json => {
            let objects: Result<Vec<_>> = events.iter().map(Event::to_json).collect();
            print(&json_line(&objects?)?)
        }
        Format::Table => {
            let rows: Result<Vec<_>> = events.iter().map(Event::row).collect();
            let header = ["when", "revision", kind, "key", "client", "user"];
            print(table(header, rows?).as_bytes())
        }
    }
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

/// Describes the deletion of a key, or of the range that starts at it.
pub(super) fn deletion_text(key: &[u8], range_end: &[u8]) -> String {
    match range_end {
        b"" => "delete".to_owned(),
        b"\0" => "delete all from".to_owned(),
        end if end == prefix_end(key) => "delete prefix".to_owned(),
        end => format!("delete range up to {}", Escaped(end)),
    }
}

fn row(change: &Change) -> [String; 6] {
    let action = if change.is_delete {
        deletion_text(&change.key, &change.range_end)
    } else {
        "put".to_owned()
    };
    [
        format!("{} ago", age(change.time_ms)),
        change.revision.to_string(),
        action,
        Escaped(&change.key).to_string(),
        Escaped(change.client.as_bytes()).to_string(),
        Escaped(change.user.as_bytes()).to_string(),
    ]
}

fn change_as_json(change: &Change) -> Result<Value> {
    Ok(json!({
        "time": format_time(change.time_ms)?,
        "revision": change.revision,
        "isDelete": change.is_delete,
        "key": STANDARD.encode(&change.key),
        "rangeEnd": STANDARD.encode(&change.range_end),
        "client": change.client,
        "user": change.user,
    }))
}

pub(super) fn format_time(time_ms: u64) -> Result<String> {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(time_ms) * 1_000_000)?;
    Ok(time.format(&Rfc3339)?)
}

/// Formats the time since `time_ms` in the largest suitable unit.
fn age(time_ms: u64) -> String {
    let then = UNIX_EPOCH + Duration::from_millis(time_ms);
    format_age(SystemTime::now().duration_since(then).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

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
            assert_eq!(deletion_text(b"k/", end.as_bytes()), expected);
        }
    }
}

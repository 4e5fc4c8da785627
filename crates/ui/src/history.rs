//! One key: its value, lease, earlier versions and writers.
//!
//! Each earlier version is read at the revision before its successor. That costs one request per
//! version. Only a watch from the past finds a deletion, and it makes the server scan all changes
//! since then. So the first request for a key ends at its creation.

use std::{cmp::Reverse, time::Duration};

use anyhow::{Result, bail};
use futures::future::join_all;
use kvraft_client::{
    Client, Code, Error,
    proto::{etcdserverpb::RangeRequest, kvraft::v1::ChangesRequest, mvccpb::KeyValue},
};
use kvraft_keyspace::{
    deletions::{self, KeyDeletions},
    kubernetes::{Object, is_secret},
};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::data::{Base64, LeaseId, Reader};

const EVENT_COUNT_MAX: usize = 10;

/// Longer values are truncated, and are not decoded.
const VALUE_SIZE_BYTES_MAX: usize = 2 << 20;

/// No further versions are added to a key's history once their values total this size.
const VALUES_SIZE_BYTES_MAX: usize = 4 << 20;

/// The number of recorded changes that each server is asked for.
const WRITER_COUNT_MAX: u32 = 200;

/// The timeout for looking up a key's lease and the clients that changed the key. It is short, so
/// that these optional details do not hold up the display of the value.
const EXTRAS_TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct KeyRequest {
    key: Base64,
    /// Starts the history before this revision, instead of at the latest.
    before: Option<i64>,
    /// Omits the version or deletion with this revision, which the page has, and all before it.
    #[serde(default)]
    known: i64,
    /// The `revision` of the previous response.
    seen: Option<i64>,
    /// The lease of the version `seen`. Some servers omit leases from a read without values.
    known_lease: Option<LeaseId>,
    /// Whether the user has asked to see the data of a Secret.
    #[serde(default)]
    is_revealed: bool,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct KeyHistory {
    /// The key's modification revision, or 0 if it does not exist.
    revision: i64,
    /// Newest first.
    events: Vec<Event>,
    rest: Rest,
    lease: Option<Lease>,
    is_stale: bool,
}

#[derive(Serialize)]
#[serde(tag = "kind", rename_all = "camelCase")]
enum Event {
    Version(Version),
    Deletion { revision: i64 },
}

/// The history before the last event of a response.
#[derive(Default, Serialize)]
#[serde(tag = "kind", rename_all = "camelCase")]
enum Rest {
    /// It continues with the request's `known`.
    #[default]
    Known,
    /// It has more versions.
    More,
    /// It has been compacted.
    Compacted,
    /// The key did not exist. It may have been deleted earlier.
    Unsearched,
    /// The key did not exist, and was not deleted after this revision.
    Searched { after: i64 },
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Version {
    revision: i64,
    create_revision: i64,
    version: i64,
    lease: Option<LeaseId>,
    /// Empty for a hidden Secret.
    value: Base64,
    size_bytes: usize,
    /// The value as YAML, if it is a Kubernetes object in protobuf.
    yaml: Option<String>,
    /// Whether the value is a Secret whose data is omitted.
    is_hidden: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Lease {
    id: LeaseId,
    /// The remaining and the granted TTL in seconds, if a leader reported them.
    ttl: Option<(i64, i64)>,
}

pub(crate) async fn read(client: &Client, mut request: KeyRequest) -> Result<KeyHistory> {
    let mut reader = Reader::new(client);
    let range = RangeRequest { key: request.key.0.clone(), keys_only: true, ..Default::default() };
    let revision = reader.range(range).await?.kvs.pop().map_or(0, |latest| latest.mod_revision);
    let mut history = KeyHistory { revision, is_stale: reader.is_stale, ..KeyHistory::default() };
    let mut lease = request.known_lease;
    // If the page has the latest version, only its lease's TTL can have changed.
    if request.seen != Some(revision) {
        // Revisions go back if the cluster was restored or recreated, or if this server lags.
        if reader.revision < request.known || (1..request.known).contains(&revision) {
            request.known = 0;
        }
        history.rest = read_events(client, &mut reader, &request, &mut history.events).await?;
        lease = match history.events.first() {
            Some(Event::Version(version)) if version.revision == revision => version.lease,
            _ => None,
        };
    }
    if let Some(LeaseId(id)) = lease {
        history.lease = Some(read_lease(client, id).await);
    }
    Ok(history)
}

/// Walks back through the history, and adds the versions and deletions to `events`.
async fn read_events(
    client: &Client,
    reader: &mut Reader<'_>,
    request: &KeyRequest,
    events: &mut Vec<Event>,
) -> Result<Rest> {
    let KeyRequest { key: Base64(key), before, known, is_revealed, .. } = request;
    let current = reader.revision;
    let mut revision = before.map_or(current, |before| before.saturating_sub(1).min(current));
    // A search needs a quorum, so it must not delay a stale value.
    let may_search = before.is_some() || (*known > 0 && !reader.is_stale);
    let mut found: Option<KeyDeletions> = None;
    let mut size_bytes = 0;
    while revision > *known {
        let range = RangeRequest { key: key.clone(), revision, ..RangeRequest::default() };
        let record = match reader.range(range).await {
            Err(Error::Refused { code: Code::OutOfRange, message })
                if message.contains("compacted") =>
            {
                return Ok(Rest::Compacted);
            }
            result => result?.kvs.pop(),
        };
        if record.as_ref().is_some_and(|record| record.mod_revision == *known) {
            break;
        }
        let is_full = events.len() >= EVENT_COUNT_MAX || size_bytes >= VALUES_SIZE_BYTES_MAX;
        if let Some(record) = record {
            if is_full {
                return Ok(Rest::More);
            }
            let version = to_version(&record, *is_revealed);
            size_bytes += version.size_bytes + version.yaml.as_ref().map_or(0, String::len);
            events.push(Event::Version(version));
            revision = record.mod_revision - 1;
            continue;
        }
        if !may_search || is_full {
            return Ok(Rest::Unsearched);
        }
        let found = match &mut found {
            Some(found) => found,
            None => {
                found.insert(deletions::of_key(client, key, known + 1..=revision, current).await?)
            }
        };
        match found.revisions.pop_back() {
            Some(deletion) => {
                events.push(Event::Deletion { revision: deletion });
                revision = deletion - 1;
            }
            None if found.after_revision == *known => break,
            None => return Ok(Rest::Searched { after: found.after_revision }),
        }
    }
    let is_known = *known > 0 && revision >= *known;
    Ok(if is_known { Rest::Known } else { Rest::Unsearched })
}

fn to_version(record: &KeyValue, is_revealed: bool) -> Version {
    let size_bytes = record.value.len();
    let is_hidden = !is_revealed && is_secret(&record.key, &record.value);
    let to_yaml = |mut object: Object| {
        if is_hidden {
            object.hide_data();
        }
        Some(object.to_yaml()).filter(|yaml| yaml.len() <= VALUES_SIZE_BYTES_MAX)
    };
    let object = (size_bytes <= VALUE_SIZE_BYTES_MAX).then(|| Object::decode(&record.value));
    let shown_bytes = if is_hidden { 0 } else { size_bytes.min(VALUE_SIZE_BYTES_MAX) };
    Version {
        revision: record.mod_revision,
        create_revision: record.create_revision,
        version: record.version,
        lease: (record.lease != 0).then_some(LeaseId(record.lease)),
        value: Base64(record.value.slice(..shown_bytes)),
        size_bytes,
        yaml: object.flatten().and_then(to_yaml),
        is_hidden,
    }
}

#[derive(Deserialize)]
pub(crate) struct ValueRequest {
    key: Base64,
    /// The modification revision of the version.
    revision: i64,
}

/// Reads a whole value for a download.
pub(crate) async fn value(client: &Client, request: ValueRequest) -> Result<Base64> {
    let range = RangeRequest { key: request.key.0, ..RangeRequest::default() };
    let mut reader = Reader::new(client);
    // The latest version remains readable after a compaction of its revision.
    for revision in [0, request.revision] {
        let record = reader.range(RangeRequest { revision, ..range.clone() }).await?.kvs.pop();
        if let Some(record) = record.filter(|record| record.mod_revision == request.revision) {
            return Ok(Base64(record.value));
        }
    }
    bail!("the cluster no longer has this version")
}

async fn read_lease(client: &Client, id: i64) -> Lease {
    let response = timeout(EXTRAS_TIME_MAX, client.lease_time_to_live(id, false)).await;
    let ttl = response.ok().and_then(Result::ok).map(|lease| (lease.ttl, lease.granted_ttl));
    Lease { id: LeaseId(id), ttl }
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Writers {
    /// Newest first.
    changes: Vec<Change>,
    /// Whether a server records writers. etcd does not.
    is_supported: bool,
    is_denied: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Change {
    revision: i64,
    is_delete: bool,
    time_ms: u64,
    client: String,
    user: String,
}

/// Queries every server, because each records only the changes of its own clients.
pub(crate) async fn writers(client: &Client, request: KeyRequest) -> Result<Writers> {
    let wanted =
        ChangesRequest { key: request.key.0, limit: WRITER_COUNT_MAX, ..Default::default() };
    let ask = |(endpoint, _)| timeout(EXTRAS_TIME_MAX, client.changes(endpoint, wanted.clone()));
    let requests: Vec<_> = client.endpoints().map(ask).collect();
    let mut writers = Writers::default();
    for response in join_all(requests).await.into_iter().flatten() {
        writers.is_denied |=
            matches!(response, Err(Error::Refused { code: Code::PermissionDenied, .. }));
        let Ok(response) = response else { continue };
        writers.is_supported = true;
        writers.changes.extend(response.changes.into_iter().map(|change| Change {
            revision: change.revision,
            is_delete: change.is_delete,
            time_ms: change.time_ms,
            client: change.client,
            user: change.user,
        }));
    }
    writers.changes.sort_by_key(|change| Reverse(change.revision));
    Ok(writers)
}

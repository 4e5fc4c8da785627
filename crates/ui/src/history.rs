//! One key: its value, lease, earlier versions and writers.
//!
//! Each earlier version is read at the revision before its successor. That costs one request per
//! version, while a watch from the past would make the server scan all changes since then.

use std::{cmp::Reverse, time::Duration};

use anyhow::{Context as _, Result};
use futures::future::join_all;
use kvraft_client::{
    Client, Code, Error,
    proto::{etcdserverpb::RangeRequest, kvraft::v1::ChangesRequest, mvccpb::KeyValue},
};
use kvraft_keyspace::kubernetes::{Object, is_secret};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::data::{Base64, LeaseId, Reader};

const VERSION_COUNT_MAX: usize = 10;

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
    /// Omits the versions up to this revision, which the page already has.
    #[serde(default)]
    known: i64,
    /// The lease of the version `known`. Some servers omit leases from a read without values.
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
    versions: Vec<Version>,
    /// Whether the version before the last one in `versions` has been compacted.
    is_compacted: bool,
    lease: Option<Lease>,
    is_stale: bool,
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

pub(crate) async fn read(client: &Client, request: KeyRequest) -> Result<KeyHistory> {
    let range =
        |revision| RangeRequest { key: request.key.0.clone(), revision, ..Default::default() };
    let mut reader = Reader::new(client);
    let mut history = KeyHistory::default();
    if let Some(latest) =
        reader.range(RangeRequest { keys_only: true, ..range(0) }).await?.kvs.pop()
    {
        history.revision = latest.mod_revision;
    }
    history.is_stale = reader.is_stale;
    // The page already has the latest version, so only its lease's TTL can have changed.
    if request.before.is_none() && history.revision == request.known {
        if let Some(LeaseId(id)) = request.known_lease {
            history.lease = Some(read_lease(client, id).await);
        }
        return Ok(history);
    }
    let mut revision = request.before.map_or(reader.revision, |before| before.saturating_sub(1));
    let mut size_bytes = 0;
    while revision > 0
        && history.versions.len() < VERSION_COUNT_MAX
        && size_bytes < VALUES_SIZE_BYTES_MAX
    {
        let record = match reader.range(range(revision)).await {
            Err(Error::Refused { code: Code::OutOfRange, message })
                if message.contains("compacted") =>
            {
                history.is_compacted = true;
                break;
            }
            result => result?.kvs.pop(),
        };
        let Some(record) = record else { break };
        if record.mod_revision == history.revision && record.lease != 0 {
            history.lease = Some(read_lease(client, record.lease).await);
        }
        if record.mod_revision <= request.known {
            break;
        }
        // Version 1 created the key, and ends its history.
        revision = if record.version > 1 { record.mod_revision - 1 } else { 0 };
        let version = to_version(&record, request.is_revealed);
        size_bytes += version.size_bytes + version.yaml.as_ref().map_or(0, String::len);
        history.versions.push(version);
    }
    Ok(history)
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
    /// The modification revision that the key must have.
    revision: i64,
}

/// Reads a whole value for a download.
pub(crate) async fn value(client: &Client, request: ValueRequest) -> Result<Base64> {
    let range = RangeRequest { key: request.key.0, ..RangeRequest::default() };
    let record = Reader::new(client).range(range).await?.kvs.pop();
    let record = record.filter(|record| record.mod_revision == request.revision);
    Ok(Base64(record.context("the key has changed in the meantime; try again")?.value))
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

//! Finds how much of a cluster's history can be read.

use anyhow::Result;
use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use kvraft_client::{Client, proto::etcdserverpb::RangeRequest};

use crate::pages::is_compacted;

/// The longest history that is read from etcd, in revisions. etcd loads the whole remaining history
/// into memory for each 1,000 revisions that it sends to a watcher.
pub(crate) const ETCD_REVISION_COUNT_MAX: i64 = 50_000;

/// Whether the first server that reports its status runs kvraft.
pub(crate) async fn is_kvraft(client: &Client) -> bool {
    let mut statuses: FuturesUnordered<_> =
        client.endpoints().map(|(endpoint, _)| client.status(endpoint)).collect();
    while let Some(status) = statuses.next().await {
        if let Ok(status) = status {
            return status.kvraft_cluster_version > 0;
        }
    }
    false
}

/// Finds the oldest readable revision by bisection. etcd reports its compaction revision only
/// to the role root, or to a watcher that starts before it.
pub(crate) async fn oldest_revision(client: &Client, key: &Bytes, newest: i64) -> Result<i64> {
    let mut low = 1;
    let mut high = newest;
    while low < high {
        let revision = low + (high - low) / 2;
        let key = key.clone();
        let probe = RangeRequest { key, revision, count_only: true, ..Default::default() };
        match client.range(probe).await {
            Ok(_) => high = revision,
            Err(error) if is_compacted(&error) => low = revision + 1,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(low)
}

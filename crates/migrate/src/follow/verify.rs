//! Verifies that the new cluster is a copy of etcd.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_client::{
    Client, EndpointId, Error,
    proto::etcdserverpb::{HashKvResponse, RangeRequest},
};
use tokio::time::sleep;
use tonic::Code;

use super::{NEW_SNAPSHOT, etcd::Etcd};
use crate::read_header;

/// Delay between attempts to get a hash.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of comparisons. A concurrent compaction in etcd forces a retry.
const ATTEMPT_COUNT_MAX: u32 = 5;

/// Checks that etcd and the new cluster have the same data up to the new cluster's latest revision,
/// and returns that revision.
pub(super) async fn compare(etcd: &Etcd<'_>, target: &Client) -> Result<i64> {
    let ours = read_header(target).await?;
    ensure!(ours.cluster_id != etcd.cluster, "--from and --endpoints name the same cluster");
    let ours = ours.revision;
    let theirs = etcd.revision().await?;
    let compacted = find_compact_revision(&etcd.client, 0, theirs).await?;
    ensure!(
        compacted <= ours || theirs < ours,
        "the new cluster has revision {ours}, and etcd has compacted its history up to \
         {compacted}, so changes in between are missing. {NEW_SNAPSHOT}"
    );
    let hash =
        if ours <= theirs { common_hash(etcd, target, ours, compacted).await? } else { None };
    let hash = hash.with_context(|| {
        format!(
            "the new cluster is not a copy of etcd at revision {ours}: it was imported from \
             another etcd, a client has written to it, or a lease expired there while `kvraft \
             follow` was not running. {NEW_SNAPSHOT}"
        )
    })?;
    etcd.reporter
        .info(&format!("The new cluster equals etcd at revision {ours}, hash {hash} (HashKV)."))?;
    Ok(ours)
}

/// Returns the hash of all records up to `revision` if both clusters agree on it. The hash depends
/// on compaction, so this also compacts the new cluster to match etcd, whose compact revision is at
/// least `compacted`.
async fn common_hash(
    etcd: &Etcd<'_>,
    target: &Client,
    revision: i64,
    compacted: i64,
) -> Result<Option<u32>> {
    etcd.reporter.info("Comparing all data. This blocks requests on one etcd server.")?;
    for attempt in 0..ATTEMPT_COUNT_MAX {
        // If etcd has compacted exactly `revision`, it returns the hash from before that
        // compaction. In that case, leave the new cluster uncompacted for the first attempt.
        if compacted < revision || attempt > 0 {
            sync_compaction(etcd, target, revision).await?;
        }
        let theirs = hash(&etcd.client, revision);
        let ours = hash(target, revision);
        let (theirs, ours) = tokio::try_join!(theirs, ours)?;
        let ours = ours.context("the new cluster has compacted its newest revision")?;
        let theirs = match theirs {
            Some(theirs) if compact_revision(&ours) <= compact_revision(&theirs) => Some(theirs),
            _ => newest_hash(&etcd.client, revision).await?,
        };
        let theirs = theirs.filter(|theirs| compact_revision(&ours) <= compact_revision(theirs));
        let theirs = theirs.with_context(|| {
            format!(
                "etcd has no comparable hash for revision {revision}: either the new cluster has \
                 compacted more history, or etcd has compacted at exactly that revision. Start \
                 the new servers without auto-compaction. {NEW_SNAPSHOT}"
            )
        })?;
        if compact_revision(&ours) == compact_revision(&theirs) {
            return Ok((theirs.hash == ours.hash).then_some(ours.hash));
        }
    }
    bail!("etcd was compacted during every comparison: try again later")
}

/// Normalizes the compact revision, which is -1 or 0 before the first compaction.
fn compact_revision(response: &HashKvResponse) -> i64 {
    response.compact_revision.max(1)
}

/// Compacts the new cluster up to etcd's compact revision, but not beyond `applied`.
pub(super) async fn sync_compaction(etcd: &Etcd<'_>, target: &Client, applied: i64) -> Result<()> {
    let known = find_compact_revision(target, 0, applied).await?;
    let wanted = find_compact_revision(&etcd.client, known, applied).await?;
    if known < wanted {
        match target.compact(wanted, false).await {
            Ok(_) | Err(Error::Refused { code: Code::OutOfRange, .. }) => {}
            Err(error) => return Err(error).context("compacting the new cluster"),
        }
    }
    Ok(())
}

/// Finds the compact revision in `known..=newest` by binary search. Returns 1 if there was no
/// compaction. A hash request would report it directly, but reads all data.
async fn find_compact_revision(client: &Client, known: i64, newest: i64) -> Result<i64> {
    if known > 0 && is_available(client, known).await? {
        return Ok(known);
    }
    let mut compacted = known;
    let mut available = newest;
    while compacted + 1 < available {
        let middle = compacted.midpoint(available);
        match is_available(client, middle).await? {
            true => available = middle,
            false => compacted = middle,
        }
    }
    Ok(available)
}

async fn is_available(client: &Client, revision: i64) -> Result<bool> {
    let request = RangeRequest { key: "\0".into(), revision, ..Default::default() };
    match client.range(request).await {
        Ok(_) => Ok(true),
        Err(Error::Refused { code: Code::OutOfRange, .. }) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Requests a hash, preferably from a follower, since hashing keeps the server busy. Returns `None`
/// if an etcd older than 3.4.27 or 3.5.10 has compacted exactly this revision.
async fn hash(client: &Client, revision: i64) -> Result<Option<HashKvResponse>> {
    loop {
        let leader = client.find_leader().await;
        let mut endpoints: Vec<EndpointId> = client.endpoints().map(|(id, _)| id).collect();
        endpoints.sort_by_key(|endpoint| Some(*endpoint) == leader);
        for endpoint in endpoints {
            match client.hash_kv(endpoint, revision).await {
                Ok(response) => return Ok(Some(response)),
                Err(Error::Unavailable { .. }) => {}
                Err(Error::Refused { code: Code::Unavailable, .. }) => {}
                // This server has not applied `revision` yet, so try the next one.
                Err(Error::Refused { message, .. }) if message.contains("future revision") => {}
                Err(Error::Refused { message, .. }) if message.contains("compacted") => {
                    return Ok(None);
                }
                Err(error) => return Err(error).context("requesting a hash"),
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the current, post-compaction hash if `revision` is the latest revision.
async fn newest_hash(client: &Client, revision: i64) -> Result<Option<HashKvResponse>> {
    loop {
        let response = hash(client, 0).await?;
        let header = response.as_ref().and_then(|response| response.header.as_ref());
        let newest = header.map_or(0, |header| header.revision);
        if newest == revision {
            return Ok(response);
        }
        if newest > revision {
            return Ok(None);
        }
        // The server is behind.
        sleep(RETRY_INTERVAL).await;
    }
}

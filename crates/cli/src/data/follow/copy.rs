//! Verifies that the new cluster is a copy of etcd.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_client::{
    Client, EndpointId, Error,
    proto::etcdserverpb::{HashKvResponse, RangeRequest},
};
use tokio::time::sleep;
use tonic::Code;

use super::{
    applier::NEW_SNAPSHOT,
    etcd::{Etcd, header},
    say,
};

/// Delay between attempts to get a hash.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of comparisons. A concurrent compaction in etcd forces a retry.
const ATTEMPT_COUNT_MAX: u32 = 5;

/// Compares all records up to the new cluster's latest revision, and returns that revision.
pub(super) async fn check(etcd: &Etcd, new: &Client) -> Result<i64> {
    let here = header(new).await?;
    ensure!(here.cluster_id != etcd.cluster, "--from and --endpoints name the same cluster");
    let (here, there) = (here.revision, etcd.revision().await?);
    let compacted = compacted(&etcd.client, 0, there).await?;
    ensure!(
        compacted <= here || there < here,
        "the new cluster has revision {here}, and etcd has compacted its history up to {compacted}, so \
         changes in between are missing. {NEW_SNAPSHOT}"
    );
    let hash = if here <= there { hash_of_both(etcd, new, here, compacted).await? } else { None };
    let hash = hash.with_context(|| {
        format!(
            "the new cluster is no copy of etcd at revision {here}: it comes from another etcd, somebody \
             has written to it, or a lease has ended there while nobody followed. {NEW_SNAPSHOT}"
        )
    })?;
    say(&format!("The new cluster equals etcd at revision {here}, hash {hash} (HashKV)."))?;
    Ok(here)
}

/// Returns the hash of all records up to `revision` if both clusters agree on it. The hash depends
/// on compaction, so the new cluster is compacted as far as etcd, at least to `compacted`.
async fn hash_of_both(
    etcd: &Etcd,
    new: &Client,
    revision: i64,
    compacted: i64,
) -> Result<Option<u32>> {
    say("Comparing all data. One of etcd's servers answers no requests for data meanwhile.")?;
    for attempt in 0..ATTEMPT_COUNT_MAX {
        // For the compacted revision itself, etcd keeps the hash from before the compaction.
        if compacted < revision || 0 < attempt {
            compact_like(etcd, new, revision).await?;
        }
        let (there, here) = (hash(&etcd.client, revision), hash(new, revision));
        let (there, here) = tokio::try_join!(there, here)?;
        let here = here.context("the new cluster has compacted its newest revision")?;
        let there = match there {
            Some(there) if compacted_of(&here) <= compacted_of(&there) => Some(there),
            _ => newest_hash(&etcd.client, revision).await?,
        };
        let there = there.filter(|there| compacted_of(&here) <= compacted_of(there));
        let there = there.with_context(|| {
            format!(
                "etcd gives no hash of revision {revision} that can be compared: the new cluster has \
                 compacted more of its history, or etcd exactly that revision. Start the new servers \
                 without auto-compaction. {NEW_SNAPSHOT}"
            )
        })?;
        if compacted_of(&here) == compacted_of(&there) {
            return Ok((there.hash == here.hash).then_some(here.hash));
        }
    }
    bail!("etcd compacts its history again and again while it is compared: try later")
}

/// Normalizes the compact revision, which is -1 or 0 before the first compaction.
fn compacted_of(answer: &HashKvResponse) -> i64 {
    answer.compact_revision.max(1)
}

/// Compacts the new cluster as far as etcd, but not beyond `applied`.
pub(super) async fn compact_like(etcd: &Etcd, new: &Client, applied: i64) -> Result<()> {
    let known = compacted(new, 0, applied).await?;
    let wanted = compacted(&etcd.client, known, applied).await?;
    if known < wanted {
        match new.compact(wanted, false).await {
            Ok(_) | Err(Error::Refused { code: Code::OutOfRange, .. }) => {}
            Err(error) => return Err(error).context("compacting the new cluster"),
        }
    }
    Ok(())
}

/// Finds the compact revision in `known..=newest` by binary search. Returns 1 if there was no
/// compaction. Only a hash request reports it directly, and that reads all data.
async fn compacted(client: &Client, known: i64, newest: i64) -> Result<i64> {
    if 0 < known && is_there(client, known).await? {
        return Ok(known);
    }
    let (mut gone, mut there) = (known, newest);
    while gone + 1 < there {
        let middle = gone + (there - gone) / 2;
        match is_there(client, middle).await? {
            true => there = middle,
            false => gone = middle,
        }
    }
    Ok(there)
}

async fn is_there(client: &Client, revision: i64) -> Result<bool> {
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
                Ok(answer) => return Ok(Some(answer)),
                Err(Error::Unavailable { .. }) => {}
                Err(Error::Refused { code: Code::Unavailable, .. }) => {}
                // This server is behind.
                Err(Error::Refused { message, .. }) if message.contains("future revision") => {}
                Err(Error::Refused { message, .. }) if message.contains("compacted") => {
                    return Ok(None);
                }
                Err(error) => return Err(error).context("asking for a hash"),
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the current, post-compaction hash if `revision` is the latest revision.
async fn newest_hash(client: &Client, revision: i64) -> Result<Option<HashKvResponse>> {
    loop {
        let answer = hash(client, 0).await?;
        let header = answer.as_ref().and_then(|answer| answer.header.as_ref());
        let newest = header.map_or(0, |header| header.revision);
        // Retry if the server is behind.
        if revision <= newest {
            return Ok(answer.filter(|_| newest == revision));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

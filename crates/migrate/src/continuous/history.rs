//! Checks that a cluster continues the saved history. Its id does not prove that, because a cluster
//! that is founded again with the same settings has the same id.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kvraft_backup::archive::{ArchiveError, Evidence, Place};
use kvraft_client::{
    Client, Error,
    proto::{
        etcdserverpb::RangeRequest,
        mvccpb::{Event, event::EventType},
    },
};
use kvraft_kv::KeyValue;
use tonic::Code;

use super::{
    Backup, key_value,
    source::{compare_keys, read_inherited_keys},
};
use crate::read_header;

const WATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// Fails if the cluster provably lacks the change at `place`. If it has the saved id, this also
/// closes the destination, because later writes and compactions remove the proof.
pub(super) async fn check(backup: &Backup, place: &Place) -> Result<()> {
    if !is_continued(&backup.client, place).await? || has_other_keys(backup, place).await? {
        backup.destination.clone().close().await.context(ArchiveError::OtherCluster)?;
        bail!(ArchiveError::OtherCluster);
    }
    Ok(())
}

/// Whether the cluster's keys contradict the saved ones. They are the only evidence once the
/// cluster has compacted the history at `place`.
async fn has_other_keys(backup: &Backup, place: &Place) -> Result<bool> {
    match read(&backup.client, &Bytes::from_static(b"\0"), place.revision.0).await {
        Err(error) if is_compacted(&error) => {}
        read => return read.map(|_| false),
    }
    let keys = read_inherited_keys(&backup.client, place.revision).await?;
    match compare_keys(backup.finder.path().to_owned(), keys).await {
        Ok(evidence) => Ok(evidence == Evidence::Contradicting),
        // A damaged backup needs a new base most of all.
        Err(error) => {
            backup.reporter.warn(&format!("continuing without a check: {error:#}"));
            Ok(false)
        }
    }
}

fn is_compacted(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(Error::Compacted { .. } | Error::Refused { code: Code::OutOfRange, .. })
    )
}

/// Whether the cluster may have the change at `place`. Fails if it has another id.
pub(super) async fn is_continued(client: &Client, place: &Place) -> Result<bool> {
    let now = read_header(client).await?;
    ensure!(now.cluster_id == place.cluster, ArchiveError::OtherCluster);
    Ok(now.revision >= place.revision.0 && !lacks_change(client, place).await?)
}

/// Whether the cluster lacks the newest saved change. A compacted revision proves nothing.
async fn lacks_change(client: &Client, place: &Place) -> Result<bool> {
    let Some(row) = &place.newest else { return Ok(false) };
    let saved = KeyValue::decode(row.bytes.clone()).context("decoding the newest change")?;
    let key = saved.key.clone();
    let revision = place.revision.0;
    let compare = async {
        let found = read(client, &key, revision).await?;
        if !row.is_tombstone {
            return Ok(found != Some(saved));
        }
        anyhow::Ok(found.is_some() || !was_deleted(client, &key, revision).await?)
    };
    compare.await.or_else(|error| if is_compacted(&error) { Ok(false) } else { Err(error) })
}

/// Whether `revision` deleted `key`, which does not exist at that revision.
async fn was_deleted(client: &Client, key: &Bytes, revision: i64) -> Result<bool> {
    if read(client, key, revision - 1).await?.is_some() {
        return Ok(true);
    }
    // Only a watch shows a key that one transaction created and deleted.
    let events = tokio::time::timeout(WATCH_TIMEOUT, first_events(client, revision)).await;
    let events =
        events.with_context(|| format!("the cluster did not send revision {revision}"))??;
    // Fail after a concurrent compaction, which may have removed the deletion.
    read(client, key, revision - 1).await?;
    let deletions = events.into_iter().filter(|event| event.r#type() == EventType::Delete);
    Ok(deletions.filter_map(|it| it.kv).any(|kv| kv.key == key && kv.mod_revision == revision))
}

/// Returns the events of one or more whole revisions, starting at `revision`.
async fn first_events(client: &Client, revision: i64) -> Result<Vec<Event>> {
    let watch = client.watch("\0").range_end("\0").start_revision(revision);
    let mut responses = std::pin::pin!(watch.open().await?);
    loop {
        let events = responses.try_next().await?.context("the watch has ended")?.events;
        if !events.is_empty() {
            return Ok(events);
        }
    }
}

async fn read(client: &Client, key: &Bytes, revision: i64) -> Result<Option<KeyValue>> {
    let request = RangeRequest { key: key.clone(), revision, ..Default::default() };
    Ok(client.range(request).await?.kvs.pop().map(key_value))
}

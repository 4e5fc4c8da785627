//! Measures the space that keys and their history use, by prefix.
//!
//! Sizes are those of keys and values. Tombstones, indexes and other overhead are not counted.
//!
//! A cluster's retained versions are its state at the compaction revision and all later puts. The
//! history is what remains of them after subtracting the live keys. A watch with `prev_kv` would
//! deliver the history directly, but makes the server hold all values of a mass deletion in memory.
//!
//! This runs in the client, so it has its user's permissions, needs no new request and works with
//! etcd. But every value crosses the network, and beyond some 27,000 names a row can be a lower
//! bound.
//!
//! With names of 25 bytes, a row lacks at most 0.01 % of the total. etcd before 3.4.25 and 3.5.8
//! can end the history early, so deleted keys that are newer than all live keys may be missing.

mod table;
mod tally;
#[cfg(test)]
mod tests;

use std::pin::pin;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kvraft_client::{
    Client, Error,
    proto::{etcdserverpb::RangeRequest, mvccpb::KeyValue},
};

pub use self::tally::{NAME_SIZE_BYTES_MAX, Row, Size, Tally};
use crate::{
    Pages,
    history::{ETCD_REVISION_COUNT_MAX, is_kvraft, oldest_revision},
    prefix_bounds,
};

const REMEDY: &str = "try again, or measure a backup with `kvraft usage --from FILE`";

/// The keys to measure, and how to group them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The common prefix of the keys.
    pub prefix: Bytes,
    /// The bytes that end a folder's name.
    pub separators: Vec<u8>,
    /// Whether to measure earlier versions and deleted keys too.
    pub has_history: bool,
}

impl Options {
    /// Selects the keys with this prefix and their history, in folders that end with `/`.
    #[must_use]
    pub fn new(prefix: Bytes) -> Self {
        Self { prefix, separators: b"/".into(), has_history: true }
    }
}

/// The result of a measurement.
#[derive(Debug)]
#[non_exhaustive]
pub struct Usage {
    /// The sizes.
    pub tally: Tally,
    /// The revision of the live keys.
    pub revision: i64,
    /// The oldest retained revision, or `None` if the history was not measured.
    pub oldest_revision: Option<i64>,
    /// The reason why the history was not measured, although it was requested.
    pub warning: Option<String>,
}

impl Usage {
    /// Describes a tally of the revisions from `oldest_revision` to `revision`.
    #[must_use]
    pub fn new(tally: Tally, revision: i64, oldest_revision: Option<i64>) -> Self {
        Self { tally, revision, oldest_revision, warning: None }
    }
}

/// A callback that receives the name of the current step, its finished work and its total work.
pub type Progress<'a> = dyn FnMut(&'static str, u64, u64) + Send + 'a;

/// Measures a cluster at its current revision. Reads every retained value under the prefix.
pub async fn measure(
    client: &Client,
    options: &Options,
    progress: &mut Progress<'_>,
) -> Result<Usage> {
    let (key, range_end) = prefix_bounds(&options.prefix);
    let range = RangeRequest { key, range_end, ..RangeRequest::default() };
    let counted = client.range(RangeRequest { count_only: true, ..range.clone() }).await?;
    let revision = counted.header.context("the server's response has no header")?.revision;
    let at = |revision| RangeRequest { revision, ..range.clone() };
    let mut reader = Reader { client, range: &range, progress };
    let mut usage = Usage::new(Tally::new(options), revision, None);
    let is_etcd = options.has_history && !is_kvraft(client).await;
    if options.has_history {
        let oldest = oldest_revision(client, &range.key, revision).await?;
        if is_etcd && revision - oldest > ETCD_REVISION_COUNT_MAX {
            usage.warning = Some(format!(
                "the history was not measured, because reading {} revisions could overload etcd: \
                 save a snapshot, and run `kvraft usage --from FILE`",
                revision - oldest
            ));
        } else {
            usage.oldest_revision = Some(oldest);
        }
    }
    let Some(oldest) = usage.oldest_revision.filter(|oldest| *oldest < revision) else {
        let add = |record: &KeyValue| {
            usage.tally.add_version(&record.key, record.value.len());
            usage.tally.add_live(&record.key, record.value.len());
        };
        reader.read_state("reading keys", at(revision), add).await?;
        return Ok(usage);
    };
    let mut known_put = 0;
    if is_etcd {
        let keys = RangeRequest { keys_only: true, ..at(revision) };
        let add = |record: &KeyValue| known_put = known_put.max(record.mod_revision);
        reader.read_state("listing keys", keys, add).await?;
    }
    let mut add = |record: &KeyValue| usage.tally.add_version(&record.key, record.value.len());
    reader.read_state("reading the oldest revision", at(oldest), &mut add).await?;
    reader.read_puts(oldest, revision, known_put, &mut add).await?;
    let add = |record: &KeyValue| usage.tally.add_live(&record.key, record.value.len());
    reader.read_state("reading keys", at(revision), add).await?;
    Ok(usage)
}

/// Reads the versions of a range's keys, and reports the progress.
struct Reader<'a, 'p> {
    client: &'a Client,
    range: &'a RangeRequest,
    progress: &'a mut Progress<'p>,
}

impl Reader<'_, '_> {
    async fn read_state(
        &mut self,
        step: &'static str,
        range: RangeRequest,
        mut add: impl FnMut(&KeyValue),
    ) -> Result<()> {
        let mut pages = Pages::of_cluster(self.client, range, REMEDY);
        let key_count = pages.count().await?;
        let mut done = 0;
        while let Some(record) = pages.next().await? {
            add(&record);
            done += 1;
            (self.progress)(step, done, key_count);
        }
        Ok(())
    }

    /// Reads the puts with `after < revision <= last`. See [`Client::past_puts`] for `known_put`.
    async fn read_puts(
        &mut self,
        after: i64,
        last: i64,
        known_put: i64,
        mut add: impl FnMut(&KeyValue),
    ) -> Result<()> {
        let mut report = |revision: i64| {
            (self.progress)("reading the history", revision.abs_diff(after), last.abs_diff(after));
        };
        report(after);
        let RangeRequest { key, range_end, .. } = self.range.clone();
        let mut puts = pin!(self.client.past_puts(key, range_end, after + 1..=last, known_put));
        let explain = |error: Error| anyhow::anyhow!("cannot read the history: {error}: {REMEDY}");
        while let Some(record) = puts.try_next().await.map_err(explain)? {
            add(&record);
            report(record.mod_revision);
        }
        Ok(())
    }
}

//! Finds the recent deletions in a range, and the revert that undoes each.
//!
//! A deletion is one revision. Kubernetes deletes each object in a revision of its own, so its
//! deletions are merged by folder, and those of a Namespace's objects into that of the Namespace.

mod saved;

use std::{collections::VecDeque, ops::RangeInclusive, pin::pin};

use crate::kubernetes::Location;
use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kvraft_client::{Client, proto::etcdserverpb::RangeRequest};

pub use self::saved::SavedSearch;
use crate::{
    Pages,
    history::{ETCD_REVISION_COUNT_MAX, is_kvraft, oldest_revision},
    revert::{
        Selection,
        kubernetes::{last_intact, with_contents},
    },
};

/// The number of deletions that are returned, and that are kept while the history is read.
const LISTED_COUNT_MAX: usize = 20;
const KEPT_COUNT_MAX: usize = 500;

/// The number of revisions that are searched on kvraft.
const REVISION_COUNT_MAX: i64 = 1_000_000;

/// Deletions of Kubernetes objects are not merged if they are further apart.
const REVISION_GAP_MAX: i64 = 20;

/// Only this much of a key is kept.
const KEY_SIZE_BYTES_MAX: usize = 1024;

/// Keys that were deleted together.
#[derive(Debug)]
#[non_exhaustive]
pub struct Deletion {
    /// The revisions of the first and the last key's deletion.
    pub revisions: RangeInclusive<i64>,
    /// The number of keys.
    pub key_count: u64,
    /// One of the keys, cut to 1 KiB.
    pub key: Bytes,
    /// The keys to revert, without a zero byte. `None` stands for the whole searched range.
    pub selection: Option<Selection>,
    /// The revision to revert to, or `None` if that has been compacted.
    pub intact_revision: Option<i64>,
    last_key: Bytes,
    /// Each key and the revision of its deletion, unless there are too many to list.
    parts: Vec<(Bytes, i64)>,
    /// The length of the keys' common prefix.
    shared_size_bytes: usize,
}

/// The result of a search.
#[derive(Debug)]
#[non_exhaustive]
pub struct Deletions {
    /// The newest deletions, oldest first.
    pub newest: Vec<Deletion>,
    /// Whether older ones were left out.
    pub has_more: bool,
    /// The search covered the revisions after this one.
    pub after_revision: i64,
}

/// Searches the history of a range, which `namespace` narrows as in a revert.
pub async fn find(
    client: &Client,
    bounds: &(Bytes, Bytes),
    namespace: Option<&str>,
) -> Result<Deletions> {
    let (key, range_end) = bounds.clone();
    let probe = RangeRequest { key: key.clone(), count_only: true, ..RangeRequest::default() };
    let header = client.range(probe).await?.header;
    let last = header.context("the server's response has no header")?.revision;
    let (count, known_put) = match is_kvraft(client).await {
        true => (REVISION_COUNT_MAX, 0),
        false => (ETCD_REVISION_COUNT_MAX, newest_put(client, bounds.clone(), last).await?),
    };
    let after_revision = oldest_revision(client, &key, last).await?.max(last - count);
    let mut kept = VecDeque::new();
    let mut has_more = false;
    if after_revision < last {
        let revisions = after_revision + 1..=last;
        let mut deleted = pin!(client.past_deletions(key, range_end, revisions, known_put));
        while let Some(record) = deleted.try_next().await.context("cannot read the history")? {
            if crate::is_in_namespace(&record.key, namespace) {
                add(&mut kept, &record.key, record.mod_revision);
                has_more |= kept.len() > KEPT_COUNT_MAX && kept.pop_front().is_some();
            }
        }
    }
    let mut newest = Vec::new();
    while newest.len() < LISTED_COUNT_MAX
        && let Some(mut deletion) = kept.pop_back()
    {
        deletion.plan_revert(client, bounds, &mut kept).await?;
        if deletion.misses_a_write(client).await? {
            let parts = deletion.parts.into_iter();
            kept.extend(parts.map(|(key, at)| Deletion::new(&key, at).with(key, at)));
            kept.make_contiguous().sort_by_key(|it| *it.revisions.end());
            continue;
        }
        newest.insert(0, deletion);
    }
    Ok(Deletions { newest, has_more: has_more || !kept.is_empty(), after_revision })
}

/// The recent deletions of one key.
#[derive(Debug)]
#[non_exhaustive]
pub struct KeyDeletions {
    /// The revisions of the newest deletions, oldest first.
    pub revisions: VecDeque<i64>,
    /// `revisions` has every deletion after this revision.
    pub after_revision: i64,
}

/// Finds the deletions of `key` among `revisions`. The server reads its history up to `current`,
/// the cluster's revision, so the search goes back from there only as far as [`find`] does.
pub async fn of_key(
    client: &Client,
    key: &Bytes,
    revisions: RangeInclusive<i64>,
    current: i64,
) -> Result<KeyDeletions> {
    let (first, last) = revisions.into_inner();
    let count = if is_kvraft(client).await { REVISION_COUNT_MAX } else { ETCD_REVISION_COUNT_MAX };
    let oldest = oldest_revision(client, key, current).await?;
    let after_revision = oldest.max(current - count).max(first - 1);
    let mut found = KeyDeletions { revisions: VecDeque::new(), after_revision };
    if after_revision >= last {
        return Ok(found);
    }
    let searched = after_revision + 1..=last;
    let mut deleted = pin!(client.past_deletions(key.clone(), Bytes::new(), searched, 0));
    while let Some(record) = deleted.try_next().await.context("cannot read the history")? {
        found.revisions.push_back(record.mod_revision);
        if found.revisions.len() > LISTED_COUNT_MAX {
            found.after_revision = found.revisions.pop_front().unwrap_or(after_revision);
        }
    }
    Ok(found)
}

/// The newest revision of a live key, or 1. Older etcd releases report the end of the history too
/// early, so the search waits at least for that put.
async fn newest_put(
    client: &Client,
    (key, range_end): (Bytes, Bytes),
    revision: i64,
) -> Result<i64> {
    let keys = RangeRequest { key, range_end, revision, keys_only: true, ..Default::default() };
    let mut pages = Pages::of_cluster(client, keys, "try again");
    let mut newest = 1;
    while let Some(record) = pages.next().await? {
        newest = newest.max(record.mod_revision);
    }
    Ok(newest)
}

/// Adds a key to `kept`, which is ordered by the last revision.
fn add(kept: &mut VecDeque<Deletion>, key: &[u8], revision: i64) {
    let key = Bytes::copy_from_slice(&key[..key.len().min(KEY_SIZE_BYTES_MAX)]);
    let near = kept.iter().enumerate().rev();
    let mut near = near.take_while(|(_, it)| revision - it.revisions.end() <= REVISION_GAP_MAX);
    let found = near.find(|(_, it)| *it.revisions.end() == revision || it.is_continued_by(&key));
    let found = found.map(|(at, _)| at).and_then(|at| kept.remove(at));
    kept.push_back(found.unwrap_or_else(|| Deletion::new(&key, revision)).with(key, revision));
}

impl Deletion {
    /// A deletion to which its first key has yet to be added.
    fn new(key: &Bytes, revision: i64) -> Self {
        Self {
            revisions: revision..=revision,
            key_count: 0,
            key: key.clone(),
            selection: None,
            intact_revision: None,
            last_key: Bytes::new(),
            parts: Vec::new(),
            shared_size_bytes: key.len(),
        }
    }

    fn with(mut self, key: Bytes, revision: i64) -> Self {
        let shared = self.key[..self.shared_size_bytes].iter().zip(&key);
        // A command line cannot hold a zero byte.
        self.shared_size_bytes = shared.take_while(|(a, b)| a == b && **a != 0).count();
        self.revisions = *self.revisions.start()..=revision;
        self.key_count += 1;
        self.parts.push((key.clone(), revision));
        if self.key_count > LISTED_COUNT_MAX as u64 {
            self.parts.clear();
        }
        self.last_key = key;
        self
    }

    /// Whether a merged key was written after the planned revision, so that the revert would
    /// restore an older value, or none.
    async fn misses_a_write(&self, client: &Client) -> Result<bool> {
        let Some(planned) = self.intact_revision else { return Ok(false) };
        for (key, at) in self.parts.iter().skip(1).filter(|(_, at)| at - 1 > planned) {
            let Some((revision, _)) = last_intact(client, key, at - 1).await? else { continue };
            let key = key.clone();
            let request = RangeRequest { key, revision, keys_only: true, ..Default::default() };
            if client.range(request).await?.kvs.iter().any(|it| it.mod_revision > planned) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Kubernetes deletes a collection in key order. Each Namespace is a deletion of its own.
    fn is_continued_by(&self, key: &[u8]) -> bool {
        fn folder(key: &[u8]) -> Option<&[u8]> {
            key.rsplitn(2, |byte| *byte == b'/').nth(1)
        }
        key.starts_with(b"/registry/")
            && !key.starts_with(b"/registry/namespaces/")
            && key > &self.last_key[..]
            && folder(key) == folder(&self.last_key)
    }

    /// Chooses the keys and the revision, and absorbs the `older` deletions that were part of this.
    async fn plan_revert(
        &mut self,
        client: &Client,
        bounds: &(Bytes, Bytes),
        older: &mut VecDeque<Self>,
    ) -> Result<()> {
        let is_whole = self.key.len() < KEY_SIZE_BYTES_MAX;
        let before = self.revisions.start() - 1;
        let intact = match is_whole && Location::candidates(&self.key).next().is_some() {
            true => last_intact(client, &self.key, before).await?,
            false => Some((before, None)),
        };
        self.intact_revision = intact.as_ref().map(|(revision, _)| *revision);
        let facts = intact.and_then(|(_, facts)| facts);
        self.select(bounds, facts.and_then(|facts| with_contents(facts.location())), older);
        Ok(())
    }

    /// Chooses the keys. `whole` is a deleted Namespace with its contents, whose deletions are
    /// absorbed from `older`.
    fn select(
        &mut self,
        bounds: &(Bytes, Bytes),
        whole: Option<Selection>,
        older: &mut VecDeque<Self>,
    ) {
        let shared = self.key.slice(..self.shared_size_bytes);
        let is_whole = self.key.len() < KEY_SIZE_BYTES_MAX;
        self.selection = match self.key_count == 1 && is_whole && shared == self.key {
            true => Some(Selection::key(shared)),
            false => crate::covers(bounds, &shared).then(|| Selection::prefix(shared)),
        };
        let (Some(revision), Some(whole), 1) = (self.intact_revision, whole, self.key_count) else {
            return;
        };
        older.retain(|part| {
            let is_part = *part.revisions.start() > revision
                && part.key.starts_with(&whole.key)
                && crate::is_in_namespace(&part.key, whole.namespace.as_deref());
            if is_part {
                let start = *part.revisions.start().min(self.revisions.start());
                self.revisions = start..=*self.revisions.end();
                self.key_count += part.key_count;
            }
            !is_part
        });
        self.selection = Some(whole);
    }
}

//! Lists one level of the prefix tree, in which `/` separates folders.
//!
//! A listing skips from folder to folder, so its cost depends on its entries, not on the number of
//! keys below them. Every range response counts the keys from its start to the end of the prefix,
//! so the size of a skipped folder is the difference between two counts.

use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use kvraft_client::{
    Client, prefix_end,
    proto::{authpb::permission::Type, etcdserverpb::RangeRequest, mvccpb::KeyValue},
};
use serde::{Deserialize, Serialize};

use crate::{
    data::{Base64, Reader},
    sizes::{Measured, Size, Sizes},
};

const ENTRY_COUNT_MAX: usize = 100;

/// A listing ends once the names of its entries reach this size.
const NAMES_SIZE_BYTES_MAX: usize = 1 << 20;

/// The number of keys per range request.
const BATCH_KEY_COUNT: i64 = 34;

/// The time limit for one page of a listing. Listing can be slow, because etcd visits every key in
/// a range to count it.
const LIST_TIME_MAX: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
pub(crate) struct ListRequest {
    prefix: Base64,
    /// The `next` of the previous page.
    from: Option<Base64>,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Listing {
    entries: Vec<Entry>,
    /// The number of keys from the start of this page to the end of the prefix.
    count: i64,
    /// The first key of the next page.
    next: Option<Base64>,
    revision: i64,
    is_stale: bool,
    measured: Option<Measured>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    /// A whole key, or the prefix of a folder including its final `/`.
    key: Base64,
    is_folder: bool,
    count: i64,
    /// The key's modification revision; 0 for a folder.
    revision: i64,
    size: Option<Size>,
}

pub(crate) async fn list(client: &Client, request: ListRequest, sizes: &Sizes) -> Result<Listing> {
    let began = Instant::now();
    let mut reader = Reader::new(client);
    let mut scan = Scan::new(request);
    while let Some(key) = scan.cursor.clone() {
        let range_end = prefix_end(&scan.prefix);
        let limit = BATCH_KEY_COUNT;
        let range = RangeRequest { key, range_end, limit, keys_only: true, ..Default::default() };
        let response = reader.range(range).await?;
        scan.add(&response.kvs, response.count, began.elapsed() > LIST_TIME_MAX);
    }
    let mut listing =
        Listing { revision: reader.revision, is_stale: reader.is_stale, ..scan.listing };
    if let Some(usage) = sizes.last() {
        listing.measured = Measured::new(&usage, &scan.prefix);
        for entry in &mut listing.entries {
            entry.size = Size::new(&usage, &entry.key.0, entry.is_folder);
        }
    }
    Ok(listing)
}

/// A listing in progress.
struct Scan {
    prefix: Bytes,
    /// The start of the next range; `None` once the listing is complete.
    cursor: Option<Bytes>,
    /// The number of keys after the last one that was received.
    remaining_count: i64,
    names_size_bytes: usize,
    listing: Listing,
}

impl Scan {
    fn new(ListRequest { prefix: Base64(prefix), from }: ListRequest) -> Self {
        let from = from.map(|from| from.0).filter(|from| from.starts_with(&prefix));
        // Servers reject an empty key, and `\0` is the smallest other one.
        let cursor = from.unwrap_or_else(|| prefix.clone()).max(Bytes::from_static(b"\0"));
        let listing = Listing::default();
        Self { prefix, cursor: Some(cursor), remaining_count: 0, names_size_bytes: 0, listing }
    }

    /// Adds `batch`, the keys that a range request from the cursor returned, to the listing.
    /// `count` is the number of keys in that whole range, including those that were not returned.
    fn add(&mut self, batch: &[KeyValue], count: i64, is_late: bool) {
        let Listing { entries, next, count: total, .. } = &mut self.listing;
        // The keys between the previous batch and this one belong to the folder that was skipped.
        match entries.last_mut() {
            Some(skipped) => skipped.count += self.remaining_count - count,
            None => *total = count,
        }
        let is_late = is_late && !entries.is_empty();
        self.cursor = None;
        self.remaining_count = count;
        for record in batch {
            self.remaining_count -= 1;
            let rest = record.key.get(self.prefix.len()..).unwrap_or_default();
            let slash = rest.iter().position(|byte| *byte == b'/');
            let name_size = slash.map_or(record.key.len(), |at| self.prefix.len() + at + 1);
            let key = record.key.slice(..name_size);
            if let Some(folder) = entries.last_mut().filter(|last| last.key.0 == key) {
                folder.count += 1;
                continue;
            }
            let is_full =
                entries.len() == ENTRY_COUNT_MAX || self.names_size_bytes > NAMES_SIZE_BYTES_MAX;
            if is_full || is_late {
                *next = Some(Base64(key));
                return;
            }
            self.names_size_bytes += key.len();
            let is_folder = slash.is_some();
            let key = Base64(Bytes::copy_from_slice(&key));
            let revision = if is_folder { 0 } else { record.mod_revision };
            entries.push(Entry { key, is_folder, count: 1, revision, size: None });
        }
        if self.remaining_count <= 0 || batch.is_empty() {
            return;
        }
        // Continue after the last entry, which skips the rest of a folder.
        self.cursor =
            entries.last().map(|Entry { key: Base64(key), is_folder, .. }| match is_folder {
                true => prefix_end(key),
                false => [key, &b"\0"[..]].concat().into(),
            });
    }
}

/// The keys and prefixes that a user's roles may read.
#[derive(Default, Serialize)]
pub(crate) struct Readable {
    prefixes: Vec<Base64>,
    keys: Vec<Base64>,
}

/// Finds starting points for a user who may not list the whole tree.
pub(crate) async fn readable(client: &Client, user: Option<&str>) -> Result<Readable> {
    let mut readable = Readable::default();
    let Some(user) = user else { return Ok(readable) };
    for role in client.auth().user_get(user).await?.roles {
        for permission in client.auth().role_get(role).await?.perm {
            let list = match &permission.range_end {
                _ if permission.perm_type() == Type::Write => continue,
                end if end.is_empty() => &mut readable.keys,
                end if *end == prefix_end(&permission.key) => &mut readable.prefixes,
                _ => continue,
            };
            let key = Base64(permission.key);
            if !list.contains(&key) {
                list.push(key);
            }
        }
    }
    Ok(readable)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    /// Lists all pages. Returns each entry's count, and the number of range requests.
    fn list_all(keys: &BTreeSet<Bytes>, prefix: &[u8], is_late: bool) -> (Vec<(Bytes, i64)>, u32) {
        let mut all = Vec::new();
        let mut request_count = 0;
        let mut from = None;
        loop {
            let mut scan = Scan::new(ListRequest { prefix: Base64(prefix.to_vec().into()), from });
            while let Some(cursor) = scan.cursor.clone() {
                request_count += 1;
                let range = keys.range(cursor..).take_while(|key| key.starts_with(prefix));
                let record = |key: &Bytes| KeyValue { key: key.clone(), ..KeyValue::default() };
                let batch: Vec<_> = range.clone().take(34).map(record).collect();
                scan.add(&batch, range.count().try_into().unwrap(), is_late);
            }
            assert!(scan.listing.entries.len() <= ENTRY_COUNT_MAX);
            all.extend(scan.listing.entries.into_iter().map(|entry| (entry.key.0, entry.count)));
            from = scan.listing.next;
            if from.is_none() {
                return (all, request_count);
            }
        }
    }

    #[test]
    fn pages_hold_every_entry_once_with_its_count() {
        let mut keys: BTreeSet<Bytes> = BTreeSet::new();
        for folder in 0..130 {
            keys.extend((0..folder % 9 * 10).map(|key| format!("a/{folder}/{key}").into()));
            keys.insert(format!("a/{folder}").into());
        }
        let odd: [&[u8]; 9] =
            [b"\0", b"/", b"//", b"a", b"a/", b"a//", b"a0", b"\xff/\xff", b"\xff\xff"];
        keys.extend(odd.map(Bytes::from_static));
        for prefix in [&b""[..], b"/", b"a", b"a/", b"a/1", b"a/17/", b"\xff", b"none"] {
            let mut expected = BTreeMap::<Bytes, i64>::new();
            for rest in keys.iter().filter_map(|key| key.strip_prefix(prefix)) {
                let name = rest.split_inclusive(|byte| *byte == b'/').next().unwrap_or_default();
                *expected.entry([prefix, name].concat().into()).or_default() += 1;
            }
            let expected: Vec<_> = expected.into_iter().collect();
            for is_late in [false, true] {
                assert_eq!(list_all(&keys, prefix, is_late).0, expected, "{prefix:?} {is_late}");
            }
        }
    }

    #[test]
    fn large_folder_costs_one_request() {
        let keys = (0..30_000).map(|key| format!("{}/{key}", key % 3).into()).collect();
        let (entries, request_count) = list_all(&keys, b"", false);
        assert_eq!(entries.iter().map(|(_, count)| *count).collect::<Vec<_>>(), [10_000; 3]);
        assert_eq!(request_count, 4);
    }
}

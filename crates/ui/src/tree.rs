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
    proto::{etcdserverpb::RangeRequest, mvccpb::KeyValue},
};
use kvraft_keyspace::usage::Tally;
use serde::{Deserialize, Serialize};

use crate::{
    data::{Base64, Reader, Scope, is_before},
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
#[serde(rename_all = "camelCase")]
pub(crate) struct ListRequest {
    #[serde(flatten)]
    scope: Scope,
    /// Whether to list the largest entries of the last measurement, if it covers the prefix.
    #[serde(default)]
    is_by_size: bool,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Listing {
    entries: Vec<Entry>,
    /// The number of keys from the start of this page to the end of the prefix.
    count: i64,
    /// The first key of the next page.
    next: Option<Base64>,
    /// Whether a listing by size omits entries. It has no further pages.
    has_smaller: bool,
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
    /// The number of keys; 0 if only their history is left.
    count: i64,
    /// The key's modification revision, if it was read; otherwise 0.
    revision: i64,
    size: Option<Size>,
}

pub(crate) async fn list(client: &Client, request: ListRequest, sizes: &Sizes) -> Result<Listing> {
    let began = Instant::now();
    let mut reader = Reader::new(client);
    let (first, end) = request.scope.bounds();
    let mut scan = Scan::new(request.scope.prefix.0, first);
    while let Some(key) = scan.cursor.clone() {
        if !is_before(&key, &end) {
            scan.add(&[], 0, false);
            break;
        }
        let range_end = end.clone();
        let limit = BATCH_KEY_COUNT;
        let range = RangeRequest { key, range_end, limit, keys_only: true, ..Default::default() };
        let response = reader.range(range).await?;
        scan.add(&response.kvs, response.count, began.elapsed() > LIST_TIME_MAX);
    }
    let mut listing =
        Listing { revision: reader.revision, is_stale: reader.is_stale, ..scan.listing };
    // A measurement covers whole prefixes, so its sizes are not those of a range.
    if request.scope.range.is_none()
        && let Some(usage) = sizes.last()
    {
        listing.measured = Measured::new(&usage, &scan.prefix);
        if request.is_by_size && listing.measured.is_some() {
            listing.sort_by_size(&usage.tally, &scan.prefix);
        }
        for entry in &mut listing.entries {
            entry.size = Size::new(&usage, &entry.key.0, entry.is_folder);
        }
    }
    Ok(listing)
}

impl Listing {
    /// Puts the largest entries of a measurement before those of this first page. They may be on
    /// later pages, or have only history.
    fn sort_by_size(&mut self, tally: &Tally, prefix: &[u8]) {
        let mut unmeasured = std::mem::take(&mut self.entries);
        let next = self.next.take();
        for row in tally.largest_children(prefix, ENTRY_COUNT_MAX + 1) {
            let key = Base64(Bytes::copy_from_slice(row.name));
            let is_same = |entry: &Entry| {
                entry.key == key || (row.is_truncated && entry.key.0.starts_with(&key.0))
            };
            if let Some(at) = unmeasured.iter().position(is_same) {
                self.entries.push(unmeasured.remove(at));
                continue;
            }
            let is_on_later_page = next.as_ref().is_some_and(|next| key.0 >= next.0);
            let count = if is_on_later_page { row.size.key_count.cast_signed() } else { 0 };
            // A truncated name is not a key, but it is a prefix under which the key is listed.
            let is_folder = key.0 != prefix && (key.0.ends_with(b"/") || row.is_truncated);
            self.entries.push(Entry { key, is_folder, count, revision: 0, size: None });
        }
        self.entries.extend(unmeasured);
        self.has_smaller = next.is_some() || self.entries.len() > ENTRY_COUNT_MAX;
        self.entries.truncate(ENTRY_COUNT_MAX);
    }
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
    fn new(prefix: Bytes, first: Bytes) -> Self {
        let listing = Listing::default();
        Self { prefix, cursor: Some(first), remaining_count: 0, names_size_bytes: 0, listing }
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
            let scope = Scope { prefix: Base64(prefix.to_vec().into()), range: None, from };
            let mut scan = Scan::new(scope.prefix.0.clone(), scope.bounds().0);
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

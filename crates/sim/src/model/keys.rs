//! Every version of every key, and the events that created them.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use kvraft_base::{LeaseId, Revision, checksum, checksum_append};
use kvraft_kv::{Event as WatchEvent, KeyValue, PutRequest, WatchRequest};

/// Whether a watcher with this request receives an event.
pub(crate) fn is_watched(request: &WatchRequest, event: &WatchEvent) -> bool {
    let WatchRequest { key, range_end, no_put, no_delete, .. } = request;
    is_within(&event.kv.key, key, range_end) && !*if event.is_delete { no_delete } else { no_put }
}

/// Whether `key` is in the range that starts at `first`. An empty `end` selects only that key, and
/// `"\0"` selects all keys from there on.
pub(crate) fn is_within(key: &[u8], first: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == first,
        [0] => first <= key,
        _ => first <= key && key < end,
    }
}

#[derive(Debug)]
struct Version {
    revision: i64,
    /// The pair, or `None` for a deletion.
    pair: Option<KeyValue>,
    size_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct Keys {
    versions: BTreeMap<Bytes, Vec<Version>>,
    events: BTreeMap<i64, Vec<WatchEvent>>,
}

fn visible(versions: &[Version], revision: i64) -> Option<&Version> {
    versions[..versions.partition_point(|it| it.revision <= revision)].last()
}

impl Keys {
    pub(super) fn revision(&self) -> i64 {
        self.events.last_key_value().map_or(1, |(revision, _)| *revision)
    }

    pub(super) fn events(&self, from: i64, upto: i64) -> impl Iterator<Item = &WatchEvent> {
        let revisions = self.events.range(from..).take_while(move |(it, _)| **it <= upto);
        revisions.flat_map(|(_, events)| events)
    }

    pub(super) fn get(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        visible(self.versions.get(key)?, revision)?.pair.as_ref()
    }

    fn versions_from(&self, first: &[u8]) -> impl Iterator<Item = (&Bytes, &Vec<Version>)> {
        self.versions.range::<[u8], _>((Bound::Included(first), Bound::Unbounded))
    }

    /// The live pairs of a range, in the order of their keys.
    pub(super) fn range(&self, first: &[u8], end: &[u8], revision: i64) -> Vec<&KeyValue> {
        let inside = self.versions_from(first).take_while(|(key, _)| is_within(key, first, end));
        inside.filter_map(|(_, versions)| visible(versions, revision)?.pair.as_ref()).collect()
    }

    pub(super) fn of_lease(&self, lease: LeaseId, revision: i64) -> Vec<Bytes> {
        if lease == LeaseId::NONE {
            return Vec::new();
        }
        let pairs = self.range(b"", b"\0", revision).into_iter();
        pairs.filter(|pair| pair.lease == lease).map(|pair| pair.key.clone()).collect()
    }

    pub(super) fn usage(&self, prefix: &[u8], revision: i64) -> (u64, u64) {
        let inside = self.versions_from(prefix).take_while(|(key, _)| key.starts_with(prefix));
        let live =
            inside.filter_map(|(_, it)| visible(it, revision)).filter(|it| it.pair.is_some());
        live.fold((0, 0), |(count, size_bytes), it| (count + 1, size_bytes + it.size_bytes))
    }

    /// The pair that `put` would write at `revision`.
    pub(super) fn pair_of(&self, put: &PutRequest, revision: i64) -> KeyValue {
        let old = self.get(&put.key, revision).cloned().unwrap_or_default();
        KeyValue {
            key: put.key.clone(),
            create_revision: if old.version == 0 {
                Revision(revision)
            } else {
                old.create_revision
            },
            mod_revision: Revision(revision),
            version: old.version + 1,
            value: if put.ignore_value { old.value } else { put.value.clone() },
            lease: if put.ignore_lease { old.lease } else { put.lease },
        }
    }

    pub(super) fn put(&mut self, put: &PutRequest, revision: i64) {
        self.record(self.pair_of(put, revision), false);
    }

    pub(super) fn delete(&mut self, key: &Bytes, revision: i64) {
        let key = key.clone();
        let mod_revision = Revision(revision);
        self.record(KeyValue { key, mod_revision, ..KeyValue::default() }, true);
    }

    fn record(&mut self, kv: KeyValue, is_delete: bool) {
        let revision = kv.mod_revision.0;
        let prev_kv = if kv.version == 1 { None } else { self.get(&kv.key, revision - 1).cloned() };
        let pair = (!is_delete).then(|| kv.clone());
        let size_bytes = kv.encode().len() as u64;
        let versions = self.versions.entry(kv.key.clone()).or_default();
        versions.push(Version { revision, pair, size_bytes });
        self.events.entry(revision).or_default().push(WatchEvent { is_delete, kv, prev_kv });
    }

    /// etcd's hash over the records up to `revision`, in a store compacted at `compacted`.
    pub(super) fn hash(&self, revision: i64, compacted: i64) -> u32 {
        // etcd skips a record of a compacted revision unless it is its key's value at `revision`.
        // If no key is live, it skips none of the records that the compaction has left.
        let is_any_live = !self.range(b"", b"\0", revision).is_empty();
        let live_at = if is_any_live { revision } else { compacted };
        self.hash_of(revision, |it| {
            it.kv.mod_revision.0 > compacted || self.get(&it.kv.key, live_at) == Some(&it.kv)
        })
    }

    /// The hash over all records that a compaction has left. It keeps the tombstones of its own
    /// revision.
    pub(super) fn hash_of_all(&self, revision: i64, compacted: i64) -> u32 {
        self.hash_of(revision, |WatchEvent { kv, is_delete, .. }| {
            let main = kv.mod_revision.0;
            let kept = self.get(&kv.key, compacted);
            main > compacted
                || kept == Some(kv)
                || (*is_delete && main == compacted && kept.is_none())
        })
    }

    fn hash_of(&self, revision: i64, is_included: impl Fn(&WatchEvent) -> bool) -> u32 {
        let mut hash = checksum(b"key");
        for (main, events) in self.events.range(..=revision) {
            for (sub, event @ WatchEvent { is_delete, kv, .. }) in (0_i64..).zip(events) {
                if !is_included(event) {
                    continue;
                }
                let tombstone = KeyValue { key: kv.key.clone(), ..KeyValue::default() };
                let (mark, row) = if *is_delete { (&b"t"[..], &tombstone) } else { (&b""[..], kv) };
                for part in
                    [&main.to_be_bytes(), &b"_"[..], &sub.to_be_bytes(), mark, &row.encode()]
                {
                    hash = checksum_append(hash, part);
                }
            }
        }
        hash
    }
}

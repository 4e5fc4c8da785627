//! The leased keys under a range tombstone. Detaching them one by one would pause later entries, so
//! they are hidden until the expansion removes them.
//!
//! Invariant: within the range, only the keys that were put after the deletion are attached, and
//! only this module has them.

use std::collections::{BTreeMap, BTreeSet, btree_set};

use bytes::Bytes;
use kvraft_base::LeaseId;

use super::keys_from;
use crate::types::span::KeyRange;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DeletedRange {
    range: KeyRange,
    /// The lease of each key that was put after the deletion.
    pub(super) attached: BTreeMap<Bytes, LeaseId>,
    /// The same keys by lease.
    keys: BTreeMap<LeaseId, BTreeSet<Bytes>>,
}

impl DeletedRange {
    pub(super) fn new(range: KeyRange) -> Self {
        Self { range, attached: BTreeMap::new(), keys: BTreeMap::new() }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.range.interval().contains(key)
    }

    pub(super) fn keys_of(&self, lease: LeaseId, from: &[u8]) -> btree_set::Range<'_, Bytes> {
        self.keys.get(&lease).map(|keys| keys_from(keys, from)).unwrap_or_default()
    }

    pub(super) fn attach(&mut self, key: Bytes, lease: LeaseId) {
        self.keys.entry(lease).or_default().insert(key.clone());
        self.attached.insert(key, lease);
    }

    pub(super) fn detach(&mut self, key: &[u8]) {
        if let Some(lease) = self.attached.remove(key) {
            self.keys.get_mut(&lease).expect("an attached key is listed").remove(key);
        }
    }
}

/// The attached keys from `from` on, in order: the stored ones before the deleted range, the
/// `recreated` ones within it, and the stored ones after it. `stored` iterates from a key on.
pub(super) fn visible<'a, I, F>(
    deleted: Option<&'a DeletedRange>,
    from: &[u8],
    stored: F,
    recreated: I,
) -> impl Iterator<Item = &'a Bytes> + use<'a, I, F>
where
    I: Iterator<Item = &'a Bytes>,
    F: Fn(&[u8]) -> I,
{
    let hidden = deleted.map(|deleted| deleted.range.interval());
    let after = hidden.as_ref().and_then(|keys| keys.end).map(|end| stored(end.max(from)));
    let is_before = move |key: &&Bytes| hidden.as_ref().is_none_or(|keys| key[..] < *keys.first);
    stored(from).take_while(is_before).chain(recreated).chain(after.into_iter().flatten())
}

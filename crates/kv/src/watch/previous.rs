//! The keys whose previous value some watcher needs.
//!
//! Each request for changes shares this set, so it cannot be updated in place. It consists of
//! immutable layers, which are merged by the logarithmic method (Bentley and Saxe, 1980): a range
//! is copied O(log n) times.
//!
//! Invariant: `layers[i].range_count > 2 * layers[i + 1].range_count`.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use bytes::Bytes;

use super::{KEYS_SIZE_BYTES_MAX, visits};
use crate::types::{span::Span, span_set::SpanSet};

#[derive(Clone, Debug)]
struct Layer {
    /// The layer holds the ranges from this id up to the first id of the next layer.
    first_id: usize,
    /// The number of ranges added to this layer or to those merged into it, even if since removed.
    range_count: usize,
    keys: Arc<SpanSet<Bytes>>,
}

/// A set of ranges whose union can be shared cheaply after each change.
#[derive(Clone, Debug, Default)]
pub(super) struct PreviousKeys {
    /// The key and range end of each range, by id.
    ranges: BTreeMap<usize, (Bytes, Bytes)>,
    layers: Vec<Layer>,
    /// The layers hold all ranges with a lower id.
    unlayered_id: usize,
    /// The number of ranges removed since all layers were last rebuilt.
    removed_count: usize,
    /// The total size of their keys. Each layer may retain the keys of removed ranges.
    removed_size_bytes: usize,
    union: Arc<SpanSet<Bytes>>,
}

impl PreviousKeys {
    /// Adds a range. `id` must exceed all earlier ids.
    pub(super) fn insert(&mut self, id: usize, key: Bytes, range_end: Bytes) {
        self.ranges.insert(id, (key, range_end));
    }

    pub(super) fn remove(&mut self, id: usize) {
        let Some((key, range_end)) = self.ranges.remove(&id) else { return };
        self.removed_count += 1;
        self.removed_size_bytes += key.len() + range_end.len();

        // Layers cannot drop a range. Once too much of them is stale, let `union` rebuild them.
        if self.removed_count > self.ranges.len() || self.removed_size_bytes > KEYS_SIZE_BYTES_MAX {
            *self = Self { ranges: std::mem::take(&mut self.ranges), ..Self::default() };
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the union of all current ranges and of at most `ranges.len()` removed ones.
    pub(super) fn union(&mut self) -> Arc<SpanSet<Bytes>> {
        if self.ranges.range(self.unlayered_id..).next().is_some() {
            self.add_layer();
            self.union = Arc::new(SpanSet::union(self.layers.iter().map(|it| &it.keys)));
        }
        Arc::clone(&self.union)
    }

    /// Builds a layer from the new ranges, and from the last layers that are not much larger.
    fn add_layer(&mut self) {
        let mut first_id = self.unlayered_id;
        let mut range_count = self.ranges.range(first_id..).count();
        while let Some(merged) = self.layers.pop_if(|last| last.range_count <= 2 * range_count) {
            first_id = merged.first_id;
            range_count += merged.range_count;
        }
        let mut keys = SpanSet::default();
        for (id, (key, range_end)) in self.ranges.range(first_id..) {
            visits::record();
            let own = |bound: Bound<&[u8]>| bound.map(Bytes::copy_from_slice);
            keys.insert(Span::new(key, range_end).bounds().map(|(from, to)| (own(from), own(to))));
            self.unlayered_id = id + 1;
        }
        self.layers.push(Layer { first_id, range_count, keys: Arc::new(keys) });
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::Prng;

    use super::*;

    #[test]
    fn union_has_every_range_and_a_bounded_number_of_removed_ones() {
        let mut prng = Prng::new(7);
        let mut previous = PreviousKeys::default();
        let mut ids = Vec::new();
        let key = |id: usize| Bytes::from(id.to_string());
        for id in 0..300 {
            previous.insert(id, key(id), Bytes::new());
            ids.push(id);
            while !ids.is_empty() && prng.chance(if id < 200 { 1 } else { 3 }, 4) {
                let place = usize::try_from(prng.below(ids.len() as u64)).unwrap();
                previous.remove(ids.swap_remove(place));
            }
            let union = previous.union();
            assert!(ids.iter().all(|id| union.contains(&key(*id))));
            assert!((0..=id).filter(|id| union.contains(&key(*id))).count() <= 2 * ids.len());
        }
    }
}

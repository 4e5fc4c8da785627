//! A set of keys stored as merged spans, so that a lookup takes logarithmic time.

use std::{
    borrow::Borrow,
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use bytes::Bytes;

/// A union of spans with borrowed or owned keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpanSet<K> {
    /// Maps each first key to its exclusive end, or `None` if unbounded. Invariant: the intervals
    /// are disjoint and not adjacent.
    intervals: BTreeMap<K, Option<K>>,
    /// Single keys. They are stored separately because an exclusive end would need an allocation.
    keys: BTreeSet<K>,
    /// Other sets whose keys belong to this one.
    shared: Vec<Arc<SpanSet<Bytes>>>,
}

impl<K> Default for SpanSet<K> {
    fn default() -> Self {
        Self { intervals: BTreeMap::new(), keys: BTreeSet::new(), shared: Vec::new() }
    }
}

impl SpanSet<Bytes> {
    /// The union of `sets`, without copying their spans. A lookup searches each of them.
    pub(crate) fn union<'a>(sets: impl Iterator<Item = &'a Arc<Self>>) -> Self {
        Self { shared: sets.cloned().collect(), ..Self::default() }
    }
}

impl<K: Borrow<[u8]> + Ord + Clone> SpanSet<K> {
    /// Adds a span by its bounds. `None` denotes an empty span.
    pub(crate) fn insert(&mut self, bounds: Option<(Bound<K>, Bound<K>)>) {
        match bounds {
            Some((Bound::Included(first), Bound::Included(_))) => {
                self.keys.insert(first);
            }
            Some((Bound::Included(first), Bound::Excluded(end))) => {
                merge_range(&mut self.intervals, first, Some(end));
            }
            Some((Bound::Included(first), Bound::Unbounded)) => {
                merge_range(&mut self.intervals, first, None);
            }
            Some(_) => unreachable!("a span's first key is included"),
            None => {}
        }
    }

    /// Adds all spans of another set.
    pub(crate) fn extend(&mut self, other: Self) {
        self.keys.extend(other.keys);
        self.shared.extend(other.shared);
        for (first, end) in other.intervals {
            merge_range(&mut self.intervals, first, end);
        }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.keys.contains(key)
            || self.is_in_interval(key)
            || self.shared.iter().any(|set| set.contains(key))
    }

    fn is_in_interval(&self, key: &[u8]) -> bool {
        // The intervals are disjoint, so only the last one that starts by `key` can contain it.
        let upto = (Bound::Unbounded, Bound::Included(key));
        let nearest = self.intervals.range::<[u8], _>(upto).next_back();
        nearest.is_some_and(|(_, end)| end.as_ref().is_none_or(|end| key < end.borrow()))
    }
}

/// Inserts a range into a map of disjoint ranges, and merges those that overlap or touch. `end` is
/// exclusive, or `None` if unbounded. Each range is removed at most once, so the total cost over
/// all calls is linear.
pub(crate) fn merge_range<K: Borrow<[u8]> + Ord + Clone>(
    ranges: &mut BTreeMap<K, Option<K>>,
    mut first: K,
    mut end: Option<K>,
) {
    // Absorb ranges from right to left, starting with the last one that begins by `end`.
    loop {
        let upto = end.as_ref().map_or(Bound::Unbounded, |end| Bound::Included(end.borrow()));
        let near = ranges.range::<[u8], _>((Bound::Unbounded, upto)).next_back();
        let Some((near_first, near_end)) = near.map(|(first, end)| (first.clone(), end.clone()))
        else {
            break;
        };
        if near_end.as_ref().is_some_and(|near_end| *near_end < first) {
            break;
        }
        ranges.remove(near_first.borrow());
        first = first.min(near_first);
        end = end.zip(near_end).map(|(end, near_end)| end.max(near_end));
    }
    ranges.insert(first, end);
}

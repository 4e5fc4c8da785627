//! A role's permitted keys, stored as merged ranges so that a lookup takes logarithmic time.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::{span::Span, span_set::merge_range, visits};

/// The end of a range. Later ends compare as greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End<'a> {
    /// Before this key.
    Before(&'a [u8]),
    /// Unbounded.
    Open,
}

/// A union of ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ranges {
    /// Maps each first key to its exclusive end, or `None` if unbounded. Invariant: the ranges are
    /// disjoint and not adjacent.
    merged: BTreeMap<Bytes, Option<Bytes>>,
}

impl Ranges {
    /// Adds a non-empty range.
    pub(super) fn insert(&mut self, key: &Bytes, range_end: &Bytes) {
        visits::record();
        let end = match range_end.as_ref() {
            [] => Some(Bytes::from([key.as_ref(), b"\0"].concat())),
            [0] => None,
            _ => Some(range_end.clone()),
        };
        merge_range(&mut self.merged, key.clone(), end);
    }

    /// Removes the range that contains `key`, and returns its first key and its end.
    pub(super) fn remove_around(&mut self, key: &[u8]) -> Option<(Bytes, Option<Bytes>)> {
        self.end_of(key)?;
        let upto = (Bound::Unbounded, Bound::Included(key));
        let first = self.merged.range::<[u8], _>(upto).next_back()?.0.clone();
        self.merged.remove_entry(&first)
    }

    /// The end of the range that contains `key`.
    pub(super) fn end_of(&self, key: &[u8]) -> Option<End<'_>> {
        let upto = (Bound::Unbounded, Bound::Included(key));
        let (_, end) = self.merged.range::<[u8], _>(upto).next_back()?;
        match end {
            None => Some(End::Open),
            Some(end) => (key < end.as_ref()).then_some(End::Before(end)),
        }
    }
}

/// Whether the permitted ranges cover all keys of `span`. `permitted_end` returns the end of the
/// permitted range that contains a key. An empty span counts as its first key, as in etcd.
pub(super) fn is_covered<'a>(
    permitted_end: impl Fn(&[u8]) -> Option<End<'a>>,
    span: &Span<'_>,
) -> bool {
    let first = span.first();
    let wanted = match span.bounds() {
        Some((_, Bound::Excluded(end))) => End::Before(end),
        Some((_, Bound::Unbounded)) => End::Open,
        Some((_, Bound::Included(_))) | None => return permitted_end(first).is_some(),
    };

    // Ranges of different roles may adjoin, so follow them until a gap or the span's end.
    let mut at = first;
    loop {
        match permitted_end(at) {
            None => return false,
            Some(reached) if wanted <= reached => return true,
            Some(End::Before(end)) => at = end,
            Some(End::Open) => unreachable!("an open end covers every span"),
        }
    }
}

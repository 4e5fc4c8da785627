//! The keys that a `key` and `range_end` cover.

use std::{borrow::Cow, ops::Bound};

/// A key or an interval of keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span<'a> {
    first: &'a [u8],
    end: End<'a>,
}

/// The lower and upper bound of an interval.
pub(crate) type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// The keys from `first` up to but excluding `end`, or without an end.
#[derive(Debug)]
pub(crate) struct Interval<'a> {
    pub(crate) first: Cow<'a, [u8]>,
    pub(crate) end: Option<&'a [u8]>,
}

impl Interval<'_> {
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        *self.first <= *key && self.end.is_none_or(|end| key < end)
    }

    pub(crate) fn overlaps(&self, other: &Interval<'_>) -> bool {
        self.contains(&other.first) || other.contains(&self.first)
    }
}

/// A non-empty interval that owns its bounds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyRange {
    first: Box<[u8]>,
    end: Option<Box<[u8]>>,
}

impl KeyRange {
    /// Like [`Span::new`], but returns `None` for a single key and for an empty interval.
    pub(crate) fn new(key: &[u8], range_end: &[u8]) -> Option<Self> {
        let interval = Span::new(key, range_end).interval(&[])?;
        Some(Self { first: key.into(), end: interval.end.map(Box::from) })
    }

    pub(crate) fn interval(&self) -> Interval<'_> {
        Interval { first: Cow::Borrowed(&self.first), end: self.end.as_deref() }
    }

    pub(crate) fn span(&self) -> Span<'_> {
        Span { first: &self.first, end: self.end.as_deref().map_or(End::Open, End::Before) }
    }
}

/// The smallest key after `key`.
pub(crate) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

#[derive(Clone, Copy, Debug)]
enum End<'a> {
    /// Only the first key.
    Single,
    /// Up to but excluding this key.
    Before(&'a [u8]),
    /// Everything from the first key on.
    Open,
}

impl<'a> Span<'a> {
    /// Interprets `key` and `range_end` as etcd does: an empty end selects the single key, and
    /// `"\0"` is unbounded.
    pub(crate) fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        let end = match range_end {
            [] => End::Single,
            [0] => End::Open,
            end => End::Before(end),
        };
        Self { first: key, end }
    }

    pub(crate) fn first(&self) -> &'a [u8] {
        self.first
    }

    /// The key, if the span is a single key.
    pub(crate) fn single(&self) -> Option<&'a [u8]> {
        matches!(self.end, End::Single).then_some(self.first)
    }

    /// The keys from `from` on; `None` if there are none, or if the span is a single key.
    pub(crate) fn interval(&self, from: &[u8]) -> Option<Interval<'a>> {
        let first = if from > self.first { Cow::Owned(from.to_vec()) } else { self.first.into() };
        match self.end {
            End::Single => None,
            End::Before(end) => (*first < *end).then_some(Interval { first, end: Some(end) }),
            End::Open => Some(Interval { first, end: None }),
        }
    }

    /// Bounds for a sorted map; `None` if the interval is empty.
    pub(crate) fn bounds(&self) -> Option<Bounds<'a>> {
        let first = Bound::Included(self.first);
        match self.end {
            End::Single => Some((first, Bound::Included(self.first))),
            End::Before(end) => (self.first < end).then_some((first, Bound::Excluded(end))),
            End::Open => Some((first, Bound::Unbounded)),
        }
    }
}

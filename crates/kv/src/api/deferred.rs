//! Deferred pairs: the key-value pairs of a large response, which are read only while it is sent.
//!
//! An operation first selects its pairs from the index, as references to their records. If the
//! pairs are small, it reads them at once. Otherwise the response carries the references, and the
//! server reads them batch by batch, at the client's pace: with [`PairBatch::read_stored`], and
//! the rest with [`Query::Pairs`](crate::Query::Pairs).
//!
//! Invariants:
//! - the pairs that one response holds inline encode to at most
//!   [`INLINE_SIZE_BYTES_MAX`](crate::INLINE_SIZE_BYTES_MAX);
//! - the encoded size of every deferred pair is known before it is read;
//! - records never change, and a [`RecordPin`] keeps compacted ones in the table, so later writes
//!   and compactions do not affect a response.

use std::{
    collections::VecDeque,
    hash::{Hash, Hasher},
};

use crate::{
    api::changes::EventRange,
    types::{
        indexed_change::IndexedChange,
        key_value::{KeyValue, field_size},
        record_pin::RecordPin,
        rev_key::RevKey,
    },
};

/// The maximum number of pairs in a `PairBatch`, which bounds its table lookups.
const BATCH_COUNT_MAX: usize = 1024;

/// A selected pair that has not been read.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum PairRef {
    /// The record of a put: an [`IndexedChange`], flattened to keep the enum small.
    Record { main: i64, sub: u32, row_size: u32, checksum: u32, encoded_size: u32 },
    /// The encoding of a pair without its value.
    Head(Box<[u8]>),
}

impl PairRef {
    pub(crate) fn record(change: &IndexedChange) -> Self {
        Self::sized(change, change.size_bytes)
    }

    /// Refers to a record whose value is omitted. `head` is that record without its value.
    pub(crate) fn record_without_value(change: &IndexedChange, head: &KeyValue) -> Self {
        Self::sized(change, u32::try_from(head.encode().len()).expect("a record is below 4 GiB"))
    }

    pub(crate) fn head(head: &KeyValue) -> Self {
        Self::Head(head.encode().as_ref().into())
    }

    fn sized(change: &IndexedChange, encoded_size: u32) -> Self {
        let IndexedChange { rev, size_bytes: row_size, checksum } = *change;
        Self::Record { main: rev.main, sub: rev.sub, row_size, checksum, encoded_size }
    }

    pub(crate) fn change(&self) -> Option<IndexedChange> {
        let Self::Record { main, sub, row_size, checksum, .. } = *self else { return None };
        let rev = RevKey { main, sub, tombstone: false };
        Some(IndexedChange { rev, size_bytes: row_size, checksum })
    }

    /// Whether the pair is a record whose value is not returned.
    pub(crate) fn omits_value(&self) -> bool {
        matches!(self, Self::Record { row_size, encoded_size, .. } if row_size != encoded_size)
    }

    /// The pair's record, if all of it is returned.
    pub(crate) fn whole_record(&self) -> Option<IndexedChange> {
        if self.omits_value() { None } else { self.change() }
    }

    /// Size of the pair as an `mvccpb.KeyValue`.
    pub(crate) fn encoded_size(&self) -> usize {
        match self {
            Self::Record { encoded_size, .. } => *encoded_size as usize,
            Self::Head(head) => head.len(),
        }
    }

    /// Memory that the reference itself uses.
    pub(crate) fn memory_size(&self) -> usize {
        match self {
            Self::Record { .. } => size_of::<Self>(),
            Self::Head(head) => size_of::<Self>() + head.len(),
        }
    }
}

/// The pairs of one operation, in response order, that have not been read yet.
#[derive(Clone, Debug)]
pub struct DeferredPairs {
    pairs: VecDeque<PairRef>,
    sizes: DeferredSizes,
    /// The store's compaction revision when the pairs were selected.
    compacted: i64,
    /// Whether a batch has been taken.
    has_begun: bool,
    _pin: RecordPin,
}

/// Total sizes, in bytes, of the key-value pairs that an operation left to be read later.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeferredSizes {
    /// The size of all pairs, encoded as a repeated protobuf field with a one-byte tag.
    pub encoded: usize,
    /// The encoded size of the largest pair.
    pub largest: usize,
    /// The memory used by the references to the pairs' records.
    pub memory: usize,
}

impl DeferredPairs {
    pub(crate) fn new(pairs: VecDeque<PairRef>, compacted: i64, pin: RecordPin) -> Self {
        let mut sizes = DeferredSizes::default();
        for pair in &pairs {
            let size = pair.encoded_size();
            sizes.encoded += field_size(size);
            sizes.largest = sizes.largest.max(size);
            sizes.memory += pair.memory_size();
        }
        Self { pairs, sizes, compacted, has_begun: false, _pin: pin }
    }

    /// Returns the total sizes of all deferred pairs, including those already taken in batches.
    #[must_use]
    pub fn sizes(&self) -> DeferredSizes {
        self.sizes
    }

    /// Whether all batches have been taken.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pairs.is_empty()
    }

    /// Takes the next pairs, up to `size_bytes_max` bytes in total, or a single larger pair. The
    /// caller must keep `self` until the batch is read, because dropping it unpins the records.
    pub fn next_batch(&mut self, size_bytes_max: usize) -> Option<PairBatch> {
        if self.is_empty() {
            return None;
        }
        let count = self.batch_length(size_bytes_max);
        let pairs = self.pairs.drain(..count).collect();

        // Name the records of the next batch too, so that the caller can prefetch them.
        let following = self.pairs.iter().take(self.batch_length(size_bytes_max));
        let following = following.filter_map(PairRef::whole_record).map(|it| it.rev).collect();
        let has_predecessor = std::mem::replace(&mut self.has_begun, true);
        Some(PairBatch {
            pairs,
            events: None,
            compacted: self.compacted,
            following,
            has_predecessor,
        })
    }

    /// The number of leading pairs that fit into one batch, but at least 1.
    fn batch_length(&self, size_bytes_max: usize) -> usize {
        let mut size_bytes = 0_usize;
        let fitting = self.pairs.iter().take(BATCH_COUNT_MAX).take_while(|pair| {
            size_bytes += pair.encoded_size();
            size_bytes <= size_bytes_max
        });
        fitting.count().max(1)
    }
}

impl PartialEq for DeferredPairs {
    fn eq(&self, other: &Self) -> bool {
        self.pairs == other.pairs
    }
}

impl Eq for DeferredPairs {}

impl Hash for DeferredPairs {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.pairs.hash(state);
    }
}

/// Consecutive unread pairs of a large response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PairBatch {
    pub(crate) pairs: Vec<PairRef>,
    /// The events of a watch response, in place of `pairs`. They are read as one row.
    pub(crate) events: Option<Box<EventRange>>,
    pub(crate) compacted: i64,
    /// The records of the next batch.
    pub(crate) following: Box<[RevKey]>,
    /// Whether an earlier batch had this one's records in `following`.
    pub(crate) has_predecessor: bool,
}

impl PairBatch {
    /// The total size of the encoded pairs.
    #[must_use]
    pub fn encoded_size(&self) -> usize {
        let events_size = self.events.as_ref().map_or(0, |events| events.size_bytes);
        events_size + self.pairs.iter().map(PairRef::encoded_size).sum::<usize>()
    }

    /// Whether the batch has the events of a watch response, which only a query can read.
    #[must_use]
    pub fn has_events(&self) -> bool {
        self.events.is_some()
    }

    /// The approximate memory size of the references to the pairs.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        size_of::<PairRef>() * self.pairs.len()
    }
}

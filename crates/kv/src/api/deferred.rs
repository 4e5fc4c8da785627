//! Deferred pairs: the key-value pairs of a large response, which are read only while it is sent.
//!
//! An operation first selects its pairs from the index, as references to their records. If the
//! pairs are small, it reads them at once. Otherwise the response carries the references, and the
//! server reads them batch by batch with [`Query::Pairs`](crate::Query::Pairs), at the client's
//! pace.
//!
//! Invariants:
//! - the pairs that one response holds inline encode to at most [`INLINE_SIZE_BYTES_MAX`];
//! - the encoded size of every deferred pair is known before it is read;
//! - records never change, and a [`RecordPin`] keeps compacted ones in the table, so later writes
//!   and compactions do not affect a response.

use std::{
    collections::VecDeque,
    hash::{Hash, Hasher},
};

use bytes::Bytes;
use kvraft_base::Damage;

use crate::{
    index::IndexedChange,
    key_value::KeyValue,
    range_cursor::pair_size,
    removed::RecordPin,
    request_error::RequestError,
    rev_key::RevKey,
    sessions::RESULT_SIZE_BYTES_MAX,
    view::{ReadError, View},
    work_budget::WorkBudget,
};

/// The maximum encoded size of the pairs that one response holds inline. It equals the largest
/// result that a session keeps, so deferred pairs are never part of the replicated state.
pub const INLINE_SIZE_BYTES_MAX: usize = RESULT_SIZE_BYTES_MAX;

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

    fn change(&self) -> Option<IndexedChange> {
        let Self::Record { main, sub, row_size, checksum, .. } = *self else { return None };
        let rev = RevKey { main, sub, tombstone: false };
        Some(IndexedChange { rev, size_bytes: row_size, checksum })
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

    fn read(&self, view: &View<'_>, budget: &mut WorkBudget) -> Result<KeyValue, Damage> {
        if let Self::Head(head) = self {
            budget.spend_key();
            return Ok(
                KeyValue::decode(Bytes::copy_from_slice(head)).expect("this build encoded it")
            );
        }
        let change = self.change().expect("the pair refers to a record");
        let kv = view.record(&change)?;
        budget.spend_record(pair_size(&kv));
        let omits_value = self.encoded_size() != change.size_bytes as usize;
        Ok(if omits_value { kv.without_value() } else { kv })
    }

    fn read_encoded(&self, view: &View<'_>, budget: &mut WorkBudget) -> Result<Bytes, Damage> {
        match self.change() {
            Some(change) if self.encoded_size() == change.size_bytes as usize => {
                budget.spend_record(self.encoded_size());
                view.row(&change)
            }
            _ => Ok(self.read(view, budget)?.encode()),
        }
    }
}

/// Appends to `keys` the table keys of the first records that fit into the budget, for prefetching.
pub(crate) fn upcoming_records<'a>(
    pairs: impl IntoIterator<Item = &'a PairRef>,
    budget: &mut WorkBudget,
    keys: &mut Vec<Bytes>,
) {
    for pair in pairs {
        if budget.is_spent() {
            break;
        }
        match pair.change() {
            Some(change) => {
                budget.spend_record(change.size_bytes as usize);
                keys.push(change.rev.encode());
            }
            None => budget.spend_key(),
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
    fn new(view: &View<'_>, pairs: VecDeque<PairRef>) -> Self {
        let mut sizes = DeferredSizes::default();
        for pair in &pairs {
            let size = pair.encoded_size();
            let varint_size = (size | 1).ilog2() as usize / 7 + 1;
            sizes.encoded += 1 + varint_size + size;
            sizes.largest = sizes.largest.max(size);
            sizes.memory += pair.memory_size();
        }
        Self { pairs, sizes, compacted: view.compacted, _pin: view.pins.pin() }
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
        let mut size_bytes = 0_usize;
        let fitting = self.pairs.iter().take(BATCH_COUNT_MAX).take_while(|pair| {
            size_bytes += pair.encoded_size();
            size_bytes <= size_bytes_max
        });
        let count = fitting.count().max(1);
        let compacted = self.compacted;
        (!self.is_empty())
            .then(|| PairBatch { pairs: self.pairs.drain(..count).collect(), compacted })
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

/// Consecutive unread pairs of a large response, to be read by one `Query::Pairs`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PairBatch {
    pub(crate) pairs: Vec<PairRef>,
    compacted: i64,
}

impl PairBatch {
    /// Appends the next encoded pairs to `rows`. Returns true when all have been read.
    pub(crate) fn advance(
        &self,
        view: &View<'_>,
        rows: &mut Vec<Bytes>,
        budget: &mut WorkBudget,
    ) -> Result<bool, ReadError> {
        for pair in &self.pairs[rows.len()..] {
            match pair.read_encoded(view, budget) {
                Ok(row) => rows.push(row),
                // A compaction has removed the record, which is not damage: the response's
                // `RecordPin` has expired, or a snapshot has replaced the table.
                Err(_) if view.compacted > self.compacted && is_removed(view, pair)? => {
                    return Err(RequestError::Compacted.into());
                }
                Err(damage) => return Err(damage.into()),
            }
            if budget.is_spent() {
                break;
            }
        }
        Ok(rows.len() == self.pairs.len())
    }
}

/// Whether a pair's record is missing and older than the compaction revision, so that a compaction
/// may have removed it.
fn is_removed(view: &View<'_>, pair: &PairRef) -> Result<bool, Damage> {
    let Some(IndexedChange { rev, .. }) = pair.change() else { return Ok(false) };
    Ok(rev.main < view.compacted && view.overlay.read_record(view.records, rev)?.is_none())
}

/// The number of bytes that a response may still hold inline.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InlineAllowance(usize);

impl Default for InlineAllowance {
    fn default() -> Self {
        Self(INLINE_SIZE_BYTES_MAX)
    }
}

/// Reads the selected pairs of one operation, or defers all of them.
#[derive(Clone, Debug, Default)]
pub(crate) struct PairLoader {
    pub(crate) pending: VecDeque<PairRef>,
    pub(crate) kvs: Vec<KeyValue>,
    pub(crate) deferred: Option<Box<DeferredPairs>>,
    /// Approximate memory use once all pairs are loaded.
    pub(crate) size_bytes: usize,
}

impl PairLoader {
    pub(crate) fn new(
        view: &View<'_>,
        pairs: VecDeque<PairRef>,
        allowance: &mut InlineAllowance,
    ) -> Self {
        // Count each pair as it is encoded in a session's result: a length prefix, then the pair.
        let take =
            |left: usize, pair: &PairRef| left.checked_sub(size_of::<u32>() + pair.encoded_size());
        let Some(left) = pairs.iter().try_fold(allowance.0, take) else {
            let deferred = Box::new(DeferredPairs::new(view, pairs));
            let size_bytes = deferred.sizes.memory;
            return Self { deferred: Some(deferred), size_bytes, ..Self::default() };
        };
        let size_bytes = allowance.0 - left + pairs.len() * size_of::<KeyValue>();
        allowance.0 = left;
        Self { kvs: Vec::with_capacity(pairs.len()), pending: pairs, deferred: None, size_bytes }
    }

    /// Reads at least one pair, if any is pending. Returns true when none is left.
    pub(crate) fn advance(
        &mut self,
        view: &View<'_>,
        budget: &mut WorkBudget,
    ) -> Result<bool, Damage> {
        while let Some(pair) = self.pending.front() {
            self.kvs.push(pair.read(view, budget)?);
            self.pending.pop_front();
            if budget.is_spent() {
                break;
            }
        }
        Ok(self.pending.is_empty())
    }
}

//! Reads the pairs that an operation has selected: at once if they are small, and otherwise in
//! batches while the response is sent.
//!
//! [`crate::api::deferred`] lists the invariants.

use std::collections::VecDeque;

use bytes::Bytes;
use kvraft_base::Damage;

use crate::{
    api::{
        deferred::{DeferredPairs, PairBatch, PairRef},
        request_error::RequestError,
    },
    read::{
        range_cursor::pair_size,
        view::{ReadError, View},
    },
    state::sessions::RESULT_SIZE_BYTES_MAX,
    types::{indexed_change::IndexedChange, key_value::KeyValue, work_budget::WorkBudget},
};

/// The maximum encoded size of the pairs that one response holds inline. It equals the largest
/// result that a session keeps, so deferred pairs are never part of the replicated state.
pub const INLINE_SIZE_BYTES_MAX: usize = RESULT_SIZE_BYTES_MAX;

impl PairRef {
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
        Ok(if self.omits_value() { kv.without_value() } else { kv })
    }

    fn read_encoded(&self, view: &View<'_>, budget: &mut WorkBudget) -> Result<Bytes, Damage> {
        match self.change() {
            Some(change) if !self.omits_value() => {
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
pub(crate) struct InlineAllowance(pub(crate) usize);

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
            let deferred = Box::new(DeferredPairs::new(pairs, view.compacted, view.pins.pin()));
            let size_bytes = deferred.sizes().memory;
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

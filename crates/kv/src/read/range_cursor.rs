//! Budgeted evaluation of a transaction's comparisons and of range reads.

use bytes::Bytes;
use kvraft_base::{Damage, Revision};

use crate::{
    api::{
        deferred::PairRef,
        request::{RangeRequest, SortTarget, TxnRequest},
        request_error::RequestError,
        response::RangeResponse,
    },
    index::{Count, Found},
    read::{
        live_walk::LiveWalk,
        pair_loader::{self, InlineAllowance, PairLoader},
        sorted_pairs::{Rank, SortedPairs},
        view::View,
    },
    types::{
        indexed_change::IndexedChange,
        key_value::KeyValue,
        span::{Span, successor},
        work_budget::WorkBudget,
    },
};

/// The progress of evaluating a transaction's comparisons.
#[derive(Clone, Debug, Default)]
pub(crate) struct CompareCursor {
    /// The number of comparisons known to hold.
    done: usize,
    /// The key at which the current comparison resumes. `found` is whether its range has contained
    /// any key so far.
    from: Vec<u8>,
    found: bool,
}

impl CompareCursor {
    /// Continues the evaluation. Returns whether all comparisons hold, once that is known.
    pub(crate) fn advance(
        &mut self,
        view: &View<'_>,
        txn: &TxnRequest,
        budget: &mut WorkBudget,
    ) -> Result<Option<bool>, Damage> {
        while let Some(compare) = txn.compare.get(self.done) {
            let span = Span::new(&compare.key, &compare.range_end);
            let mut walk = LiveWalk::new(view, (span, &self.from), view.revision, budget)?;
            while let Some((key, found)) = walk.next_key(budget)? {
                budget.spend_key();
                if let Some(found) = found {
                    self.found = true;
                    let kv = match view.head(key, &found) {
                        Some(head) if !compare.compares_value() => head,
                        _ => read_record(view, &found.change, budget)?,
                    };
                    if !compare.holds(&kv) {
                        return Ok(Some(false));
                    }
                }
                if budget.is_spent() {
                    self.from = successor(key);
                    return Ok(None);
                }
            }
            if !self.found && !compare.holds_for_missing_key() {
                return Ok(Some(false));
            }
            *self = Self { done: self.done + 1, ..Self::default() };
        }
        Ok(Some(true))
    }
}

/// A range in progress. It first selects its pairs from the index, and then reads or defers them.
///
/// If the request uses key order and no filter, the scan stops at the limit, and the index counts
/// the remaining keys. Otherwise it visits all pairs, and a limited range keeps only the top pairs
/// so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct RangeCursor {
    /// The revision being read.
    pub(crate) at: i64,
    /// The key at which the scan continues. Empty at first.
    from: Vec<u8>,
    read_max: usize,
    /// Whether this reads one page of a `RangeStream`. The page ends at `read_max` or at the size
    /// limit of a response.
    is_part: bool,
    /// Whether the range has more pairs than the response includes.
    more: bool,
    count: i64,
    pairs: SortedPairs,
    /// Set once all pairs are selected.
    loader: Option<PairLoader>,
}

impl RangeCursor {
    /// An unstarted read at `revision`.
    pub(crate) fn at(revision: i64) -> Self {
        Self { at: revision, ..Self::default() }
    }

    pub(crate) fn begin(view: &View<'_>, request: &RangeRequest) -> Result<Self, RequestError> {
        Ok(Self { read_max: request.read_max(), ..Self::at(view.resolve(request.revision)?) })
    }

    /// Starts reading one page of a `RangeStream`. The page may end before the range does.
    pub(crate) fn begin_part(
        view: &View<'_>,
        request: &RangeRequest,
    ) -> Result<Self, RequestError> {
        Ok(Self { is_part: true, ..Self::begin(view, request)? })
    }

    /// Continues within the budget. Returns true when the range is complete.
    pub(crate) fn advance(
        &mut self,
        view: &View<'_>,
        request: &RangeRequest,
        allowance: &mut InlineAllowance,
        budget: &mut WorkBudget,
    ) -> Result<bool, Damage> {
        if self.loader.is_none() && !self.select(view, request, budget)? {
            return Ok(false);
        }
        let loader = self.loader.get_or_insert_with(|| {
            let mut pairs = std::mem::take(&mut self.pairs);
            let limit = limit_of(request).unwrap_or(usize::MAX);
            self.more |= pairs.len() > limit;
            pairs.truncate(limit);
            PairLoader::new(view, pairs.into_ordered(), allowance)
        });
        loader.advance(view, budget)
    }

    /// Walks the index. Returns true when the end is reached.
    fn select(
        &mut self,
        view: &View<'_>,
        request: &RangeRequest,
        budget: &mut WorkBudget,
    ) -> Result<bool, Damage> {
        let span = Span::new(&request.key, &request.range_end);
        if let Some(is_done) = self.count_rest(view, span, budget)? {
            return Ok(is_done);
        }
        let mut walk = LiveWalk::new(view, (span, &self.from), self.at, budget)?;
        while let Some((key, found)) = walk.next_key(budget)? {
            budget.spend_key();
            if let Some(found) = found
                && self.pairs.len() < self.read_max
            {
                // If reading the record fails, save this key in `from`, so that the next call
                // retries it.
                let picked = self.pick(view, request, (key, &found), budget);
                if let Some((rank, pair)) = picked.inspect_err(|_| self.from = key.to_vec())? {
                    self.pairs.add(request, rank, pair);
                    self.pairs.truncate(request.kept_max());
                }
                self.count += 1;
                if self.pairs.len() >= self.read_max {
                    self.from = successor(key);
                    if let Some(is_done) = self.count_rest(view, span, budget)? {
                        return Ok(is_done);
                    }
                }
            } else {
                self.count += i64::from(found.is_some());
            }
            // A page of a stream needs no total count, so it ends as soon as it is full.
            if self.is_part && self.read_max <= self.pairs.len() {
                return Ok(true);
            }
            let part_size = self.pairs.encoded_size() + self.pairs.len() * PAIR_OVERHEAD_BYTES;
            if self.is_part && part_size >= view.options.page_size_bytes {
                self.more = true;
                return Ok(true);
            }
            if budget.is_spent() {
                self.from = successor(key);
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Once all pairs are selected, counts the remaining keys without visiting them. Returns
    /// whether the count is complete, or `None` if the scan must continue.
    fn count_rest(
        &mut self,
        view: &View<'_>,
        span: Span<'_>,
        budget: &mut WorkBudget,
    ) -> Result<Option<bool>, Damage> {
        if self.is_part || self.pairs.len() < self.read_max {
            return Ok(None);
        }
        Ok(match view.count(span, &self.from, self.at, budget)? {
            Count::Exact(count) => {
                self.count = self.count.saturating_add(count);
                Some(true)
            }
            Count::Unfinished => Some(false),
            Count::Unavailable => None,
        })
    }

    /// Returns the sort key of a key-value pair and a reference to the pair, or `None` if a filter
    /// of the request rejects it. Reads the record only if the index lacks the required fields.
    fn pick(
        &self,
        view: &View<'_>,
        request: &RangeRequest,
        (key, found): (&[u8], &Found),
        budget: &mut WorkBudget,
    ) -> Result<Option<(Option<Rank>, PairRef)>, Damage> {
        let change = &found.change;
        let needs_fields =
            request.sort_target != SortTarget::Key || request.is_filtered() || request.keys_only;
        if !needs_fields {
            return Ok(Some((None, PairRef::record(change))));
        }

        // A head is a pair without its value. Heads are kept in memory only up to a limit.
        let stores_head = self.pairs.memory_size() < view.options.heads_size_bytes_max;
        let needs_record =
            request.sort_target == SortTarget::Value || (request.keys_only && !stores_head);
        let kv = match view.head(key, found) {
            Some(head) if !needs_record || !request.admits(&head) => {
                budget.spend_put(key.len());
                head
            }
            _ => read_record(view, change, budget)?,
        };
        if !request.admits(&kv) {
            return Ok(None);
        }
        let rank = Rank::of(request, &kv);
        // Keep the lease, as etcd 3.6 does. etcd 3.7 omits it unless the range is sorted by value,
        // but a pair's fields should not depend on the sort order.
        let head = KeyValue { value: Bytes::new(), ..kv };
        let pair = match (request.keys_only, stores_head) {
            (false, _) => PairRef::record(change),
            (true, true) => PairRef::head(&head),
            (true, false) => PairRef::record_without_value(change, &head),
        };
        Ok(Some((rank, pair)))
    }

    /// Adds the table keys of the records that [`RangeCursor::advance`] reads next. While pairs are
    /// still being selected, it adds keys only if the next reads are predictable from key order.
    pub(crate) fn upcoming_records(
        &self,
        view: &View<'_>,
        request: &RangeRequest,
        budget: &mut WorkBudget,
        keys: &mut Vec<Bytes>,
    ) -> Result<(), Damage> {
        if let Some(loader) = &self.loader {
            pair_loader::upcoming_records(&loader.pending, budget, keys);
            return Ok(());
        }
        let is_predictable = match request.sort_target {
            SortTarget::Value => !request.is_filtered(),
            SortTarget::Key => {
                request.can_stop_at_limit() && !request.keys_only && self.from.is_empty()
            }
            SortTarget::Version | SortTarget::Create | SortTarget::Mod => false,
        };
        if !is_predictable {
            return Ok(());
        }
        let mut left = request.read_max().saturating_sub(self.pairs.len());
        let span = Span::new(&request.key, &request.range_end);
        let mut walk = LiveWalk::new(view, (span, &self.from), self.at, budget)?;
        while left > 0
            && !budget.is_spent()
            && let Some((_, found)) = walk.next_key(budget)?
        {
            budget.spend_key();
            if let Some(Found { change, .. }) = found {
                budget.spend_record(change.size_bytes as usize);
                keys.push(change.rev.encode());
                left -= 1;
            }
        }
        Ok(())
    }

    /// Approximate memory use.
    pub(crate) fn size_bytes(&self) -> usize {
        self.loader.as_ref().map_or_else(|| self.pairs.memory_size(), |loader| loader.size_bytes)
    }

    pub(crate) fn finish(self, view: &View<'_>) -> RangeResponse {
        let Self { count, more, loader, .. } = self;
        let PairLoader { kvs, deferred, .. } = loader.expect("the range is complete");
        RangeResponse { revision: Revision(view.revision), kvs, deferred, more, count }
    }
}

impl RangeRequest {
    /// The maximum number of pairs to read.
    pub(crate) fn read_max(&self) -> usize {
        if self.count_only {
            return 0;
        }
        match limit_of(self) {
            Some(_) if self.can_stop_at_limit() => self.kept_max(),
            _ => usize::MAX,
        }
    }

    /// The number of pairs to keep while reading: the limit plus one. The extra pair shows whether
    /// the response must set `more`.
    pub(crate) fn kept_max(&self) -> usize {
        limit_of(self).map_or(usize::MAX, |limit| limit.saturating_add(1))
    }
}

fn read_record(
    view: &View<'_>,
    change: &IndexedChange,
    budget: &mut WorkBudget,
) -> Result<KeyValue, Damage> {
    let kv = view.record(change)?;
    budget.spend_record(pair_size(&kv));
    Ok(kv)
}

fn limit_of(request: &RangeRequest) -> Option<usize> {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0)
}

/// Target size of one message of a `RangeStream`. Clients accept 4 MiB by default.
pub const PART_SIZE_BYTES: usize = 1536 << 10;

/// The memory overhead of a pair.
pub(crate) const PAIR_OVERHEAD_BYTES: usize = 128;

/// A pair's size in memory, including overhead.
pub(crate) fn pair_size(kv: &KeyValue) -> usize {
    PAIR_OVERHEAD_BYTES + kv.key.len() + kv.value.len()
}

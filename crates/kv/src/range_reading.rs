//! The comparisons of a transaction and the pairs of a range, read within budgets.

use bytes::Bytes;
use kvraft_base::{Damage, Revision, limits};

use crate::{
    history::History,
    index::{Index, IndexedChange},
    key_value::KeyValue,
    request::{RangeRequest, TxnRequest},
    request_error::RequestError,
    response::RangeResponse,
    sorted_pairs::SortedPairs,
    span::Span,
    view::View,
    work_budget::WorkBudget,
};

/// The comparisons of a transaction, of which some have been done.
#[derive(Clone, Debug, Default)]
pub(crate) struct CompareReading {
    /// How many hold.
    done: usize,
    /// The last key that the next one has held for, and whether there was any.
    after: Option<Box<[u8]>>,
    found: bool,
}

impl CompareReading {
    /// Compares on; whether all hold, once that is known.
    pub(crate) fn advance(
        &mut self,
        view: &View<'_>,
        txn: &TxnRequest,
        budget: &mut WorkBudget,
    ) -> Result<Option<bool>, Damage> {
        while let Some(compare) = txn.compare.get(self.done) {
            let span = Span::new(&compare.key, &compare.range_end);
            for (key, history) in view.index.walk(span, self.after.as_deref()) {
                budget.spend_key();
                if let Some(change) = history.at(view.revision) {
                    self.found = true;
                    let head = view.head(key, history, change);
                    let kv = match head.filter(|_| !compare.is_of_value()) {
                        Some(head) => head,
                        None => read(view, change, budget)?,
                    };
                    if !compare.holds(&kv) {
                        return Ok(Some(false));
                    }
                }
                if budget.is_spent() {
                    self.after = Some(key.into());
                    return Ok(None);
                }
            }
            if !self.found && !compare.holds_for_nothing() {
                return Ok(Some(false));
            }
            *self = Self { done: self.done + 1, ..Self::default() };
        }
        Ok(Some(true))
    }
}

/// A range of which some keys have been read.
///
/// As in etcd, the limit is applied while reading if the natural order is asked for and nothing is
/// filtered. Else everything is read, and of a limited range only the best pairs so far are kept.
#[derive(Clone, Debug, Default)]
pub(crate) struct RangeReading {
    /// The revision it reads at.
    pub(crate) at: i64,
    /// The last key that was walked.
    after: Option<Box<[u8]>>,
    read_max: usize,
    /// It ends when that is read, or as much as one answer of a stream should have.
    is_part: bool,
    /// It has ended before that was read.
    is_cut: bool,
    count: i64,
    pairs: SortedPairs,
}

impl RangeReading {
    /// A range at this revision, of which nothing has been read.
    pub(crate) fn at(revision: i64) -> Self {
        Self { at: revision, ..Self::default() }
    }

    pub(crate) fn begin(view: &View<'_>, request: &RangeRequest) -> Result<Self, RequestError> {
        Ok(Self { read_max: request.read_max(), ..Self::at(view.resolve(request.revision)?) })
    }

    /// Begins one answer of a stream, which may end before the range does.
    pub(crate) fn begin_part(
        view: &View<'_>,
        request: &RangeRequest,
    ) -> Result<Self, RequestError> {
        Ok(Self { is_part: true, ..Self::begin(view, request)? })
    }

    /// Walks on; true when the end is reached.
    pub(crate) fn advance(
        &mut self,
        view: &View<'_>,
        request: &RangeRequest,
        budget: &mut WorkBudget,
    ) -> Result<bool, Damage> {
        let span = Span::new(&request.key, &request.range_end);
        for (key, history) in view.index.walk(span, self.after.as_deref()) {
            budget.spend_key();
            if let Some(change) = history.at(self.at) {
                self.count += 1;
                if self.pairs.len() < self.read_max
                    && let Some(kv) = wanted(view, request, (key, history, change), budget)?
                {
                    self.pairs.add(request, kv);
                    self.pairs.truncate(request.kept_max());
                }
            }
            if self.is_part && self.read_max <= self.pairs.len() {
                return Ok(true);
            }
            if self.is_part && limits::REQUEST_SIZE_BYTES_MAX <= self.size_bytes() {
                self.is_cut = true;
                return Ok(true);
            }
            if budget.is_spent() {
                self.after = Some(key.into());
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Adds the table keys of the records that [`RangeReading::advance`] reads next. Adds none if
    /// the range needs no values or filters by revision, since it may then skip most records.
    pub(crate) fn upcoming_records(
        &self,
        index: &Index,
        request: &RangeRequest,
        budget: &mut WorkBudget,
        keys: &mut Vec<Bytes>,
    ) {
        if request.is_filtered() || !request.needs_values() {
            return;
        }
        let mut left = request.read_max().saturating_sub(self.pairs.len());
        let span = Span::new(&request.key, &request.range_end);
        let mut histories = index.walk(span, self.after.as_deref());
        while 0 < left
            && !budget.is_spent()
            && let Some((_, history)) = histories.next()
        {
            budget.spend_key();
            if let Some(change) = history.at(self.at) {
                budget.spend_record(change.size_bytes as usize);
                keys.push(change.rev.encode());
                left -= 1;
            }
        }
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.pairs.size_bytes()
    }

    pub(crate) fn finish(self, view: &View<'_>, request: &RangeRequest) -> RangeResponse {
        let Self { count, pairs, is_cut, .. } = self;
        let mut kvs = pairs.into_vec();
        let limit = limit_of(request);
        let more = is_cut || limit.is_some_and(|limit| limit < kvs.len());
        kvs.truncate(limit.unwrap_or(usize::MAX));
        if request.keys_only {
            // The lease stays, as in etcd 3.6. etcd 3.7 leaves it out as well, but not when it sorts by
            // value: an answer should not depend on the order in which it is wanted.
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        RangeResponse { revision: Revision(view.revision), kvs, more, count }
    }
}

impl RangeRequest {
    /// How many pairs are read for it at most.
    pub(crate) fn read_max(&self) -> usize {
        match limit_of(self) {
            _ if self.count_only => 0,
            Some(_) if self.is_natural() => self.kept_max(),
            _ => usize::MAX,
        }
    }

    /// How many pairs are kept while it is read: one more than the limit says that there are more.
    pub(crate) fn kept_max(&self) -> usize {
        limit_of(self).map_or(usize::MAX, |limit| limit.saturating_add(1))
    }
}

/// The pair of a key, if a range wants it. The value is read only where the answer depends on it: it may
/// lie on a disk.
fn wanted(
    view: &View<'_>,
    request: &RangeRequest,
    (key, history, change): (&[u8], &History, &IndexedChange),
    budget: &mut WorkBudget,
) -> Result<Option<KeyValue>, Damage> {
    if request.is_filtered() || !request.needs_values() {
        let head = view.head(key, history, change);
        if let Some(head) = head.filter(|head| !request.needs_values() || !request.admits(head)) {
            budget.spend_put(key.len());
            return Ok(Some(head).filter(|head| request.admits(head)));
        }
    }
    let mut kv = read(view, change, budget)?;
    if !request.needs_values() {
        // The key is a part of the row: alone, it must not keep the value.
        kv.key = Bytes::copy_from_slice(key);
        kv.value = Bytes::new();
    }
    Ok(Some(kv).filter(|kv| request.admits(kv)))
}

fn read(
    view: &View<'_>,
    change: &IndexedChange,
    budget: &mut WorkBudget,
) -> Result<KeyValue, Damage> {
    let kv = view.record(change)?;
    budget.spend_record(pair_size(&kv));
    Ok(kv)
}

fn limit_of(request: &RangeRequest) -> Option<usize> {
    usize::try_from(request.limit).ok().filter(|limit| 0 < *limit)
}

/// What a pair takes beside its bytes.
pub(crate) const PAIR_OVERHEAD_BYTES: usize = 128;

/// Bytes that a pair takes, with an allowance for what holds them.
pub(crate) fn pair_size(kv: &KeyValue) -> usize {
    PAIR_OVERHEAD_BYTES + kv.key.len() + kv.value.len()
}

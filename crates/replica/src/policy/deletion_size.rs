//! Limits a range deletion to the available memory. Once committed, a larger one would make every
//! member run out of memory, also after each restart.
//!
//! The memory of a deletion depends on the number of its keys, and on their size. The server counts
//! the keys before it proposes the deletion, and the state machine checks their size.
//!
//! That check visits the keys, and so pauses other writes. The server therefore measures the keys of
//! a large plain deletion with a read, and sets no limit if they fit with a margin.

use kvraft_kv::{
    DeleteRangeRequest, Query, RangeRequest, Request, RequestOp, TxnRequest, deletion_bytes_within,
    deletion_memory,
};

/// The most ranges that are counted for one request. Only nested transactions usually have more.
const RANGE_COUNT_MAX: usize = 256;

/// The state machine checks fewer keys than this within one slice.
const MEASURED_COUNT_MIN: u64 = 1024;

/// A request that may delete more keys than fit into memory.
#[derive(Debug)]
pub struct RangeDeletion<'a> {
    request: &'a Request,
    memory_bytes: u64,
}

impl<'a> RangeDeletion<'a> {
    /// Returns `None` if the request deletes no range.
    pub(super) fn new(request: &'a Request, memory_bytes: u64) -> Option<Self> {
        let mut has_range = false;
        key_count_max(request, &mut |_| {
            has_range = true;
            0
        });
        has_range.then_some(Self { request, memory_bytes })
    }

    /// The queries that count the keys of each range. They must see all acknowledged writes.
    #[must_use]
    pub fn queries(&self) -> Vec<Query> {
        let mut queries = Vec::new();
        key_count_max(self.request, &mut |delete| {
            if queries.len() < RANGE_COUNT_MAX {
                let key = delete.key.clone();
                let range_end = delete.range_end.clone();
                let range = RangeRequest { key, range_end, count_only: true, ..Default::default() };
                queries.push(Query::Range(range));
            }
            0
        });
        queries
    }

    /// The query that measures the keys, if its result can make [`Self::needs_limit`] false.
    #[must_use]
    pub fn size_query(&self, counts: &[u64]) -> Option<Query> {
        let (Request::DeleteRange(delete), &[count]) = (self.request, counts) else { return None };
        let is_useful =
            !delete.prev_kv && count >= MEASURED_COUNT_MIN && !self.needs_limit(counts, 0);
        is_useful.then(|| Query::KeysSize(delete.clone()))
    }

    /// Whether the deletion needs a limit, given the result of [`Self::size_query`]. A margin of a
    /// quarter covers the keys that are put until the deletion is applied.
    #[must_use]
    pub fn needs_limit(&self, counts: &[u64], keys_size_bytes: u64) -> bool {
        let count = counts.iter().sum();
        deletion_memory(count, keys_size_bytes) > self.memory_bytes / 4 * 3
    }

    /// The [`Command::deletion_bytes_max`](kvraft_kv::Command::deletion_bytes_max), given the
    /// results of [`Self::queries`]. A range without a result may have any number of keys.
    #[must_use]
    pub fn bytes_max(&self, counts: &[u64]) -> u64 {
        let mut counts = counts.iter().copied();
        let key_count = key_count_max(self.request, &mut |_| counts.next().unwrap_or(u64::MAX));
        deletion_bytes_within(self.memory_bytes, key_count)
    }
}

type CountRange<'a> = dyn FnMut(&DeleteRangeRequest) -> u64 + 'a;

/// The most keys that a request deletes. Calls `count` for each range, always in the same order.
fn key_count_max(request: &Request, count: &mut CountRange<'_>) -> u64 {
    match request {
        Request::DeleteRange(delete) => of_delete(delete, count),
        Request::Txn(txn) => of_txn(txn, count),
        _ => 0,
    }
}

fn of_delete(delete: &DeleteRangeRequest, count: &mut CountRange<'_>) -> u64 {
    if delete.range_end.is_empty() { 1 } else { count(delete) }
}

/// The branch is chosen only when the entry is applied, so the larger one counts.
fn of_txn(txn: &TxnRequest, count: &mut CountRange<'_>) -> u64 {
    of_branch(&txn.success, count).max(of_branch(&txn.failure, count))
}

fn of_branch(branch: &[RequestOp], count: &mut CountRange<'_>) -> u64 {
    let counts = branch.iter().map(|op| match op {
        RequestOp::DeleteRange(delete) => of_delete(delete, count),
        RequestOp::Txn(nested) => of_txn(nested, count),
        RequestOp::Range(_) | RequestOp::Put(_) => 0,
    });
    counts.fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMORY_BYTES: u64 = 1 << 20;

    fn delete(key: &'static str, range_end: &'static str) -> RequestOp {
        let key = key.into();
        let range_end = range_end.into();
        RequestOp::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
    }

    fn txn(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> TxnRequest {
        TxnRequest { compare: Vec::new(), success, failure }
    }

    #[test]
    fn transaction_counts_the_keys_of_its_larger_branches() {
        let nested = RequestOp::Txn(txn(vec![delete("b", "c")], vec![delete("c", "d")]));
        let success = vec![delete("a", "b"), delete("x", ""), nested];
        let request = Request::Txn(txn(success, vec![delete("d", "e")]));
        let deletion = RangeDeletion::new(&request, MEMORY_BYTES).unwrap();
        let keys = deletion.queries().into_iter().map(|query| match query {
            Query::Range(range) if range.count_only => range.key,
            other => panic!("{other:?}"),
        });
        assert!(keys.eq(["a", "b", "c", "d"]));
        for (counts, key_count) in
            [(&[100, 20, 30, 5][..], 131), (&[100, 20, 30, 500], 500), (&[100], u64::MAX)]
        {
            assert_eq!(deletion.bytes_max(counts), deletion_bytes_within(MEMORY_BYTES, key_count));
        }
    }

    #[test]
    fn large_plain_deletion_needs_no_limit_if_its_keys_fit_with_a_margin() {
        let RequestOp::DeleteRange(plain) = delete("a", "b") else { unreachable!() };
        let request = Request::DeleteRange(plain);
        let deletion = RangeDeletion::new(&request, MEMORY_BYTES).unwrap();
        let is_measured = |count| deletion.size_query(&[count]).is_some();
        assert_eq!([1_000, 2_000, 5_000].map(is_measured), [false, true, false]);
        assert!(deletion.size_query(&[]).is_none(), "the count is unknown");
        let needs_limit = |key_size: u64| deletion.needs_limit(&[2_000], 2_000 * key_size);
        assert_eq!([70, 80].map(needs_limit), [false, true]);
    }

    #[test]
    fn deletion_of_single_keys_is_not_limited() {
        let request = Request::Txn(txn(vec![delete("a", "")], vec![delete("b", "")]));
        assert!(RangeDeletion::new(&request, MEMORY_BYTES).is_none());
    }
}

//! Estimates of the memory that a result takes until it is sent.

use kvraft_kv::{
    Answer, DeferredPairs, INLINE_SIZE_BYTES_MAX, KeyValue, Request, RequestOp, Response,
    ResponseOp, TxnRequest, TxnResponse,
};

use super::Pool;
use crate::budget::INLINE_PAIRS_BYTES;

/// The encoded size of a pair without its key and value, and of an operation without its pairs.
const OVERHEAD_BYTES: usize = 24;

/// The memory to reserve before a write is proposed.
#[must_use]
pub fn result_bytes_max(request: &Request, has_session: bool) -> usize {
    let (operation_count, has_pairs) = match request {
        Request::Put(put) => (1, put.prev_kv),
        Request::DeleteRange(delete) => (1, delete.prev_kv),
        Request::Txn(txn) => (txn.success.len().max(txn.failure.len()), may_return_pairs(txn)),
        _ => (1, false),
    };
    // A session's result is replicated state, so no local option lowers its size.
    let pairs_bytes = if has_session { INLINE_SIZE_BYTES_MAX } else { INLINE_PAIRS_BYTES };
    operation_count * OVERHEAD_BYTES + if has_pairs { pairs_bytes } else { 0 }
}

fn may_return_pairs(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        RequestOp::Range(range) => !range.count_only,
        RequestOp::Put(put) => put.prev_kv,
        RequestOp::DeleteRange(delete) => delete.prev_kv,
        RequestOp::Txn(nested) => may_return_pairs(nested),
    })
}

/// The pool and the memory for the answer to a read, without the values of deferred pairs.
#[must_use]
pub fn memory_of_answer(answer: &Answer) -> (Pool, usize) {
    let (has_deferred, size_bytes) = match answer {
        Answer::Range(it) => (it.deferred.is_some(), of_pairs(&it.kvs, it.deferred.as_deref())),
        Answer::Txn(txn) => (txn.has_deferred(), of_txn(txn)),
        _ => (false, 0),
    };
    (if has_deferred { Pool::Selections } else { Pool::Responses }, size_bytes)
}

/// The memory of the response to a write, without the values of deferred pairs.
#[must_use]
pub fn memory_of_response(response: &Response) -> usize {
    match response {
        Response::Put(it) => of_pairs(it.prev_kv.as_slice(), it.deferred.as_deref()),
        Response::DeleteRange(it) => of_pairs(&it.prev_kvs, it.deferred.as_deref()),
        Response::Txn(txn) => of_txn(txn),
        _ => 0,
    }
}

fn of_txn(txn: &TxnResponse) -> usize {
    let sizes = txn.responses.iter().map(|response| match response {
        ResponseOp::Range(it) => of_pairs(&it.kvs, it.deferred.as_deref()),
        ResponseOp::Put(it) => of_pairs(it.prev_kv.as_slice(), it.deferred.as_deref()),
        ResponseOp::DeleteRange(it) => of_pairs(&it.prev_kvs, it.deferred.as_deref()),
        ResponseOp::Txn(nested) => of_txn(nested),
    });
    sizes.sum()
}

fn of_pairs(inline: &[KeyValue], deferred: Option<&DeferredPairs>) -> usize {
    let sizes = inline.iter().map(|kv| OVERHEAD_BYTES + kv.key.len() + kv.value.len());
    OVERHEAD_BYTES + sizes.sum::<usize>() + deferred.map_or(0, |pairs| pairs.sizes().memory)
}

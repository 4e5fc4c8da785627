//! The reads and transactions on a queue.

use bytes::Bytes;
use kvraft_base::{LeaseId, Revision};
use kvraft_kv::{
    Compare, CompareTarget, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, SortOrder,
    SortTarget, TxnRequest,
};

pub(super) fn prefix_of(name: &[u8]) -> Bytes {
    Bytes::from([name, b"/"].concat())
}

pub(super) fn get(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

pub(super) fn all_of(prefix: &Bytes) -> RangeRequest {
    let (_, name) = prefix.split_last().expect("a prefix ends with a slash");
    RangeRequest { range_end: Bytes::from([name, b"0"].concat()), ..get(prefix) }
}

/// Reads the oldest entry under `prefix`.
pub(super) fn first_of(prefix: &Bytes) -> RangeRequest {
    let sort_order = SortOrder::Ascend;
    let sort_target = SortTarget::Create;
    RangeRequest { limit: 1, sort_order, sort_target, ..all_of(prefix) }
}

/// Writes a key, and reads enough to decide whether it is first.
pub(super) fn enter(prefix: &Bytes, key: &Bytes, lease: LeaseId, value: Bytes) -> TxnRequest {
    let put = PutRequest { key: key.clone(), value, lease, prev_kv: true, ..Default::default() };
    // A nested compare sees the state before the put. A new key is first only if it is alone, so a
    // count suffices, which visits no entry. An existing key needs the oldest entry.
    let count = RequestOp::Range(RangeRequest { count_only: true, ..all_of(prefix) });
    let failure = vec![RequestOp::Range(first_of(prefix))];
    let read = TxnRequest { failure, ..only_if(key, CompareTarget::Create(Revision(0)), count) };
    TxnRequest { success: vec![RequestOp::Put(put), RequestOp::Txn(read)], ..TxnRequest::default() }
}

/// Rewrites an entry's key if it still exists. Without a value or lease, the existing one is kept.
pub(super) fn rewrite(
    key: &Bytes,
    created: Revision,
    lease: LeaseId,
    value: Option<Bytes>,
) -> TxnRequest {
    let ignore_value = value.is_none();
    let ignore_lease = lease == LeaseId::NONE;
    let value = value.unwrap_or_default();
    let prev_kv = false;
    let put = PutRequest { key: key.clone(), value, lease, ignore_value, ignore_lease, prev_kv };
    only_if(key, CompareTarget::Create(created), RequestOp::Put(put))
}

pub(super) fn delete_if(key: &Bytes, target: CompareTarget) -> TxnRequest {
    let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
    only_if(key, target, RequestOp::DeleteRange(delete))
}

fn only_if(key: &Bytes, target: CompareTarget, operation: RequestOp) -> TxnRequest {
    let compare = vec![Compare { key: key.clone(), target, ..Compare::default() }];
    TxnRequest { compare, success: vec![operation], ..TxnRequest::default() }
}

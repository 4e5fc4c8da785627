//! Request limits as replicated state.

use kvraft_base::{TableId, limits};

use super::harness::Machine;
use crate::{
    Command, Compare, Origin, Query, RangeRequest, Request, RequestError, RequestLimits, RequestOp,
    TxnRequest, VERSION_LIMITS, set_time,
};

const HIGHEST: RequestLimits = RequestLimits {
    size_bytes_max: limits::REQUEST_SIZE_BYTES_CEILING,
    txn_ops_max: limits::TXN_OPS_CEILING,
};

/// A transaction of the operations whose log encoding is largest relative to their protobuf size.
fn reads(count: usize) -> TxnRequest {
    let range = RequestOp::Range(RangeRequest { key: "k".into(), ..RangeRequest::default() });
    let compare = vec![Compare { key: "k".into(), ..Compare::default() }; count];
    TxnRequest { compare, success: vec![range.clone(); count], failure: vec![range; count] }
}

fn encode(request: Request) -> bytes::Bytes {
    Command::new(Origin::default(), 1, request).encode()
}

#[test]
fn limits_change_nothing_before_version_7() {
    let mut machine = Machine::at_version(VERSION_LIMITS - 1);
    let result = machine.request(Request::SetLimits(HIGHEST)).result;
    assert_eq!(result, Err(RequestError::Undecodable));
    assert_eq!(machine.kv.limits(), RequestLimits::DEFAULT);
    while machine.write_checkpoint(1) {}
    assert_eq!(machine.row_count(TableId::Meta), 2);
}

#[test]
fn operation_limit_applies_to_entries_and_queries_and_survives_restart() {
    let mut machine = Machine::at_version(VERSION_LIMITS);
    for txn_ops_max in [200, 3, 128] {
        let limits = RequestLimits { txn_ops_max, ..RequestLimits::DEFAULT };
        machine.request(Request::SetLimits(limits)).result.unwrap();
        machine.crash();
        while machine.write_checkpoint(1) {}
        machine.crash();
        assert_eq!(machine.kv.limits(), limits);
        machine.request(Request::Txn(reads(txn_ops_max))).result.unwrap();
        machine.query(&Query::Txn(reads(txn_ops_max))).unwrap();
        let over = reads(txn_ops_max + 1);
        assert_eq!(machine.query(&Query::Txn(over.clone())), Err(RequestError::TooManyOps));
        assert_eq!(machine.request(Request::Txn(over)).result, Err(RequestError::TooManyOps));
    }
}

#[test]
fn entry_size_limit_covers_the_encoding_of_operations() {
    let size = |count| encode(Request::Txn(reads(count))).len();
    assert!(size(2) - size(1) <= limits::TXN_OP_OVERHEAD_BYTES);
    assert_eq!(RequestLimits::DEFAULT.entry_size_bytes_max(), limits::ENTRY_SIZE_BYTES_MAX);
    assert!(HIGHEST.entry_size_bytes_max() <= limits::ENTRY_SIZE_BYTES_CEILING);
}

#[test]
fn limits_out_of_range_or_from_a_client_are_rejected() {
    let highest = encode(Request::SetLimits(HIGHEST));
    assert_eq!(Command::decode(highest.clone()).unwrap().request, Request::SetLimits(HIGHEST));
    assert!(set_time(&highest, 2).is_err());
    for limits in [
        RequestLimits { size_bytes_max: 0, ..HIGHEST },
        RequestLimits { size_bytes_max: HIGHEST.size_bytes_max + 1, ..HIGHEST },
        RequestLimits { txn_ops_max: 0, ..HIGHEST },
        RequestLimits { txn_ops_max: HIGHEST.txn_ops_max + 1, ..HIGHEST },
    ] {
        assert!(Command::decode(encode(Request::SetLimits(limits))).is_err(), "{limits}");
    }
}

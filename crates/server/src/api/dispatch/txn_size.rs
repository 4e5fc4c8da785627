//! Estimates the decoded size of a transaction before decoding it.
//!
//! An operation of two bytes on the wire can take a hundred bytes in memory.

use kvraft_proto::etcdserverpb as pb;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// Fields of `TxnRequest`.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;

/// A field of `RequestOp`.
const REQUEST_TXN: u32 = 4;

/// The decoder's maximum nesting depth.
const DEPTH_MAX: usize = 100;

/// Estimates the memory of all comparisons and operations.
pub(super) fn decoded_size(txn: &[u8]) -> usize {
    size_within(txn, DEPTH_MAX)
}

fn size_within(txn: &[u8], depth_max: usize) -> usize {
    let Some(depth_max) = depth_max.checked_sub(1) else { return 0 };
    let size = |(field, content)| match field {
        COMPARE => size_of::<pb::Compare>(),
        SUCCESS | FAILURE => {
            let inner = fields(content).filter(|(field, _)| *field == REQUEST_TXN);
            let inner = inner.map(|(_, txn)| size_within(txn, depth_max));
            size_of::<pb::RequestOp>() + inner.sum::<usize>()
        }
        _ => 0,
    };
    fields(txn).map(size).sum()
}

/// Iterates over the length-delimited fields of a message. Stops at malformed data, as the decoder
/// does.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        loop {
            let (field, wire_type) = decode_key(&mut message).ok()?;
            if wire_type == WireType::LengthDelimited {
                let size = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                let (content, rest) = message.split_at_checked(size)?;
                message = rest;
                return Some((field, content));
            }
            skip_field(wire_type, field, &mut message, DecodeContext::default()).ok()?;
        }
    })
}

#[cfg(test)]
mod tests {
    use kvraft_fuzzing::read_mutated;
    use pb::{Compare, RangeRequest, RequestOp, TxnRequest, request_op::Request};
    use prost::Message as _;

    use super::*;

    #[test]
    fn operations_are_counted_at_every_depth() {
        let op = |request| RequestOp { request: Some(request) };
        let range = || op(Request::RequestRange(RangeRequest { limit: 7, ..Default::default() }));
        let inner = TxnRequest { failure: vec![range(); 3], ..TxnRequest::default() };
        let txn = TxnRequest {
            compare: vec![Compare::default(); 2],
            success: vec![range(), op(Request::RequestTxn(inner))],
            failure: Vec::new(),
        };
        let expected = 2 * size_of::<Compare>() + 5 * size_of::<RequestOp>();
        assert_eq!(decoded_size(&txn.encode_to_vec()), expected);
        assert_eq!(decoded_size(&[0x0a, 0].repeat(1000)), 1000 * size_of::<Compare>());
        read_mutated(&[txn.encode_to_vec()], 3000, |bytes| {
            decoded_size(bytes);
        });
    }
}

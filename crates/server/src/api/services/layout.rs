//! The encoding of a response whose key-value pairs are deferred.
//!
//! Invariant: with the pairs in their gaps, the bytes are those of the whole encoded message.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use kvraft_kv::{
    DeferredPairs, DeleteRangeResponse, PutResponse, RangeResponse, ResponseOp, TxnResponse,
};
use kvraft_proto::etcdserverpb as pb;
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint},
};

use super::convert;

type Header = Option<pb::ResponseHeader>;

/// An encoded message with gaps for the key-value pairs that are read only while it is sent.
#[derive(Clone, Default)]
pub(super) struct Layout {
    pub(super) segments: VecDeque<Segment>,
    /// Encoded size of the whole message.
    pub(super) size_bytes: usize,
}

#[derive(Clone)]
pub(super) enum Segment {
    Encoded(Bytes),
    Pairs { field: u32, pairs: Box<DeferredPairs> },
}

// Each constructor takes the deferred pairs out of the response and leaves the rest. The field
// numbers are those of rpc.proto.
impl Layout {
    pub(super) fn range(range: &mut RangeResponse, header: Header) -> Self {
        let mut layout = Self::default();
        let kvs = range.kvs.iter().cloned().map(convert::key_value).collect();
        layout.push_message(&pb::RangeResponse { header, kvs, ..Default::default() });
        layout.push_pairs(2, range.deferred.take());
        let more = range.more;
        let count = range.count;
        layout.push_message(&pb::RangeResponse { more, count, ..Default::default() });
        layout
    }

    pub(super) fn put(put: &mut PutResponse, header: Header) -> Self {
        let mut layout = Self::default();
        let deferred = put.deferred.take();
        layout.push_message(&convert::put_response(put.clone(), header));
        layout.push_pairs(2, deferred);
        layout
    }

    pub(super) fn delete(delete: &mut DeleteRangeResponse, header: Header) -> Self {
        let mut layout = Self::default();
        let deferred = delete.deferred.take();
        layout.push_message(&convert::delete_response(delete.clone(), header));
        layout.push_pairs(3, deferred);
        layout
    }

    pub(super) fn txn(txn: &mut TxnResponse, header: Header) -> Self {
        let mut layout = Self::default();
        let succeeded = txn.succeeded;
        layout.push_message(&pb::TxnResponse { header, succeeded, responses: Vec::new() });
        let header = convert::inner_header;
        for response in &mut txn.responses {
            let (field, inner) = match response {
                ResponseOp::Range(it) => (1, Self::range(it, header(it.revision))),
                ResponseOp::Put(it) => (2, Self::put(it, header(it.revision))),
                ResponseOp::DeleteRange(it) => (3, Self::delete(it, header(it.revision))),
                ResponseOp::Txn(it) => (4, Self::txn(it, header(it.revision))),
            };
            // Wrap the result in a `ResponseOp`, which is an element of `responses`.
            let mut operation = Self::default();
            operation.push_nested(field, inner);
            layout.push_nested(3, operation);
        }
        layout
    }

    fn push_message(&mut self, message: &impl Message) {
        self.push_bytes(message.encode_to_vec().into());
    }

    fn push_bytes(&mut self, bytes: Bytes) {
        self.size_bytes += bytes.len();
        self.segments.push_back(Segment::Encoded(bytes));
    }

    fn push_pairs(&mut self, field: u32, pairs: Option<Box<DeferredPairs>>) {
        if let Some(pairs) = pairs {
            self.size_bytes += pairs.sizes().encoded;
            self.segments.push_back(Segment::Pairs { field, pairs });
        }
    }

    fn push_nested(&mut self, field: u32, inner: Self) {
        let mut head = BytesMut::new();
        put_field_head(field, inner.size_bytes, &mut head);
        self.push_bytes(head.freeze());
        self.size_bytes += inner.size_bytes;
        self.segments.extend(inner.segments);
    }
}

pub(super) fn put_field_head(field: u32, size_bytes: usize, to: &mut BytesMut) {
    encode_key(field, WireType::LengthDelimited, to);
    encode_varint(size_bytes as u64, to);
}

//! Fast path for the most frequent `KV` methods. It bypasses tonic, whose overhead exceeds the cost
//! of a put.

use std::sync::Arc;

use bytes::Bytes;
use kvraft_proto::{GRPC_PREFIX_SIZE, etcdserverpb as pb};
use prost::Message;
use tonic::{
    Status,
    codegen::http::{HeaderMap, request::Parts},
};

use super::{Dispatcher, Reply, activity, box_in_place};
use crate::{
    api::{
        audit,
        message::{grpc_response, plain_content, put_prefix},
        services::LargeResponse,
    },
    os::blocking::convert,
    runtime::client_memory::Reservation,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KvMethod {
    Range,
    Put,
    DeleteRange,
    Txn,
}

pub(super) enum KvRequest {
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    DeleteRange(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
}

impl KvMethod {
    pub(crate) fn of(path: &str) -> Option<Self> {
        match path.strip_prefix("/etcdserverpb.KV/")? {
            "Range" => Some(Self::Range),
            "Put" => Some(Self::Put),
            "DeleteRange" => Some(Self::DeleteRange),
            "Txn" => Some(Self::Txn),
            _ => None,
        }
    }

    /// Returns `None` if `message` is not a valid request for this method.
    pub(super) fn decode(self, message: Bytes) -> Option<KvRequest> {
        let request = match self {
            Self::Range => Message::decode(message).map(KvRequest::Range),
            Self::Put => Message::decode(message).map(KvRequest::Put),
            Self::DeleteRange => Message::decode(message).map(KvRequest::DeleteRange),
            Self::Txn => Message::decode(message).map(KvRequest::Txn),
        };
        request.ok()
    }
}

impl Dispatcher {
    /// Calls the service, records the changes that the request made, and encodes the response.
    pub(super) async fn call_kv(
        &self,
        request: KvRequest,
        headers: &HeaderMap,
    ) -> Result<Reply, Status> {
        let service = &self.service;
        match request {
            KvRequest::Range(range) => {
                encode(box_in_place(|| service.serve_range(headers, range)).await?)
            }
            KvRequest::Put(put) => {
                let change = activity::put_change(&put);
                let response = box_in_place(|| service.serve_put(headers, put)).await?;
                self.record_changes(response.get_ref().header, &[change]);
                encode(response)
            }
            KvRequest::DeleteRange(delete) => {
                let change = activity::delete_change(&delete);
                let response = box_in_place(|| service.serve_delete(headers, delete)).await?;
                if response.get_ref().deleted > 0 {
                    self.record_changes(response.get_ref().header, &[change]);
                }
                encode(response)
            }
            KvRequest::Txn(txn) => {
                let possible = activity::PossibleChanges::of(&txn);
                let mut changes = Vec::new();
                let audited = audit::needs_branches().then(|| txn.clone());
                let response = box_in_place(|| service.serve_txn(headers, txn)).await?;
                if let Some(txn) = audited {
                    audit::note_branches(&txn, response.get_ref());
                }
                possible.resolve(response.get_ref(), &mut changes);
                if !changes.is_empty() {
                    self.record_changes(response.get_ref().header, &changes);
                }
                encode(response)
            }
        }
    }
}

/// Explains why a deeply nested transaction cannot be decoded, which tonic reports as `INTERNAL`.
pub(super) fn reject_deep_txn(head: &Parts, message: &Bytes) -> Result<(), Status> {
    if KvMethod::of(head.uri.path()) == Some(KvMethod::Txn)
        && let Some(content) = plain_content(message, &head.headers)
        && let Err(error) = pb::TxnRequest::decode(content)
        && error.to_string().ends_with("recursion limit reached")
    {
        return Err(Status::invalid_argument(
            "transaction is nested too deeply: use at most 49 levels",
        ));
    }
    Ok(())
}

/// Encodes a response, or streams the [`LargeResponse`] that its handler has attached.
fn encode(response: tonic::Response<impl Message>) -> Result<Reply, Status> {
    let (metadata, message, mut extensions) = response.into_parts();
    let head = grpc_response(metadata.into_headers(), ());
    if let Some(large) = extensions.remove::<LargeResponse>() {
        return Ok(Reply::Http(large.into_http(head)));
    }
    let size = message.encoded_len();
    let reservation = extensions.remove::<Arc<Reservation>>().and_then(Arc::into_inner);
    let mut encoded = Vec::<u8>::with_capacity(GRPC_PREFIX_SIZE + size);
    put_prefix(size, &mut encoded)?;
    convert(size, || {
        message.encode(&mut encoded).expect("a vector grows as needed");
        drop(message);
    });
    Ok(Reply::Message { head, encoded: reservation.unwrap_or_default().attach(encoded.into()) })
}

#[cfg(test)]
mod tests {
    use kvraft_fuzzing::read_mutated;
    use pb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request};

    use super::*;
    use crate::{
        api::services::convert::txn_request,
        os::blocking::tests::{assert_other_tasks_run_during, large_answer},
    };

    #[test]
    fn encoding_a_large_response_blocks_no_other_task() {
        let answer = large_answer();
        assert_other_tasks_run_during(move || {
            let response = tonic::Response::new(answer.clone());
            assert!(encode(response).is_ok());
        });
    }

    /// Any input is either rejected or yields a request.
    #[test]
    fn mutated_requests_never_panic() {
        let op = |request| RequestOp { request: Some(request) };
        let put = PutRequest { key: "k".into(), value: "v".into(), lease: 7, ..Default::default() };
        let range = RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let inner =
            TxnRequest { success: vec![op(Request::RequestRange(range))], ..Default::default() };
        let txn = TxnRequest {
            compare: vec![Compare { key: "k".into(), ..Default::default() }],
            success: vec![op(Request::RequestPut(put)), op(Request::RequestTxn(inner))],
            failure: Vec::new(),
        };
        let methods = ["Range", "Put", "DeleteRange", "Txn"]
            .map(|name| KvMethod::of(&format!("/etcdserverpb.KV/{name}")).unwrap());
        read_mutated(&[txn.encode_to_vec()], 5000, |bytes| {
            for method in methods {
                let Some(request) = method.decode(Bytes::copy_from_slice(bytes)) else { continue };
                let _ = activity::main_key(&request);
                if let KvRequest::Txn(txn) = request {
                    drop(activity::PossibleChanges::of(&txn));
                    drop(txn_request(txn).map(|txn| txn.check()));
                }
            }
        });
    }
}

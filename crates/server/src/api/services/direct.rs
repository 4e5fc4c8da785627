//! The fast path for the most important methods, which a connection serves without the gRPC
//! library.
//!
//! These calls use the same [`Front::admit`] and service methods as all others.

use std::pin::pin;

use bytes::{BufMut, Bytes};
use kvraft_proto::etcdserverpb::{self as pb, kv_server::Kv};
use kvraft_replica::Failure;
use prost::Message;
use tonic::{Code, Extensions, Status, codegen::http::HeaderMap, metadata::MetadataMap};

use super::{
    Front, Service, activity::Done, errors, front::in_time, large_response::LargeResponse, txn_size,
};
use crate::{
    api::response_budget::Unread, observe::metrics::Call, os::blocking::convert,
    runtime::request_memory::RequestMemory,
};

/// A method that the fast path serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DirectMethod {
    Range,
    Put,
    DeleteRange,
    Txn,
}

/// A decoded fast-path request.
pub(crate) enum DirectRequest {
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    DeleteRange(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
}

/// Metadata and message of a response.
pub(crate) type DirectAnswer = Result<(HeaderMap, DirectMessage), Status>;

pub(crate) enum DirectMessage {
    /// The prefix, followed by the encoded message.
    Whole(Bytes),
    Streamed(Box<LargeResponse>),
}

impl DirectMethod {
    const ALL: [Self; 4] = [Self::Range, Self::Put, Self::DeleteRange, Self::Txn];

    pub(crate) fn of(path: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|method| method.path() == path)
    }

    fn path(self) -> &'static str {
        match self {
            Self::Range => "/etcdserverpb.KV/Range",
            Self::Put => "/etcdserverpb.KV/Put",
            Self::DeleteRange => "/etcdserverpb.KV/DeleteRange",
            Self::Txn => "/etcdserverpb.KV/Txn",
        }
    }

    /// Estimates the additional memory of the decoded request, for methods where it can be large.
    pub(crate) fn decoded_size(self, message: &[u8]) -> usize {
        match self {
            Self::Txn => txn_size::decoded_size(message),
            Self::Range | Self::Put | Self::DeleteRange => 0,
        }
    }

    /// Returns `None` if `message` is not a valid request for this method.
    pub(crate) fn decode(self, message: Bytes) -> Option<DirectRequest> {
        let request = match self {
            Self::Range => pb::RangeRequest::decode(message).map(DirectRequest::Range),
            Self::Put => pb::PutRequest::decode(message).map(DirectRequest::Put),
            Self::DeleteRange => {
                pb::DeleteRangeRequest::decode(message).map(DirectRequest::DeleteRange)
            }
            Self::Txn => pb::TxnRequest::decode(message).map(DirectRequest::Txn),
        };
        request.ok()
    }
}

impl DirectRequest {
    fn method(&self) -> DirectMethod {
        match self {
            Self::Range(_) => DirectMethod::Range,
            Self::Put(_) => DirectMethod::Put,
            Self::DeleteRange(_) => DirectMethod::DeleteRange,
            Self::Txn(_) => DirectMethod::Txn,
        }
    }

    fn size_bytes(&self) -> usize {
        match self {
            Self::Range(request) => request.encoded_len(),
            Self::Put(request) => request.encoded_len(),
            Self::DeleteRange(request) => request.encoded_len(),
            Self::Txn(request) => request.encoded_len(),
        }
    }
}

impl Front {
    /// The memory budget for requests.
    pub(crate) fn request_memory(&self) -> &RequestMemory {
        self.service().0.driver.request_memory()
    }

    /// Rejects a call that runs out of request memory while it is being received.
    pub(crate) fn refuse(&self, method: DirectMethod, headers: &HeaderMap) -> Status {
        let refusal = errors::failed(Failure::Busy);
        Call::begin(&self.edge().metrics, method.path(), headers).ended(refusal.code());
        refusal
    }

    /// Serves a fully received call.
    pub(crate) async fn answer(
        &self,
        headers: HeaderMap,
        extensions: Extensions,
        request: DirectRequest,
    ) -> DirectAnswer {
        let path = request.method().path();
        let call = Call::begin(&self.edge().metrics, path, &headers);
        let answer = match self.admit(path, &headers) {
            Ok(time_max) => {
                let caller = self.caller(&headers);
                let activity = &self.edge().metrics.activity;
                activity.count(self.client().address(), || request.describe());
                // Pinned here, because each function that took the future by value would store it
                // twice.
                let answering = pin!(async {
                    self.service().ready(request.size_bytes()).await?;
                    self.service().answer(headers, extensions, request).await
                });
                let answering = in_time(time_max, caller.clone().run(answering));
                answering.await.unwrap_or_else(Err).and_then(|(answer, done)| {
                    self.service().note(done, self.client(), &caller);
                    answer
                })
            }
            Err(refusal) => Err(refusal),
        };
        call.ended(answer.as_ref().map_or_else(Status::code, |_| Code::Ok));
        answer
    }
}

impl Service {
    async fn answer(
        &self,
        headers: HeaderMap,
        extensions: Extensions,
        request: DirectRequest,
    ) -> Result<(DirectAnswer, Done), Status> {
        let unread = &self.0.unread;
        let metadata = MetadataMap::from_headers(headers);
        let touched = request.touched();
        Ok(match request {
            DirectRequest::Range(range) => {
                let request = tonic::Request::from_parts(metadata, extensions, range);
                encode(unread, self.range(request).await?, |_| Done::default())
            }
            DirectRequest::Put(put) => {
                let request = tonic::Request::from_parts(metadata, extensions, put);
                encode(unread, self.put(request).await?, |it| {
                    touched.done(it.header.as_ref(), true)
                })
            }
            DirectRequest::DeleteRange(delete) => {
                let request = tonic::Request::from_parts(metadata, extensions, delete);
                encode(unread, self.delete_range(request).await?, |it| {
                    touched.done(it.header.as_ref(), 0 < it.deleted)
                })
            }
            DirectRequest::Txn(txn) => {
                let request = tonic::Request::from_parts(metadata, extensions, txn);
                encode(unread, self.txn(request).await?, |it| touched.done_by_txn(it))
            }
        })
    }
}

fn encode<T: Message>(
    unread: &Unread,
    response: tonic::Response<T>,
    done: impl FnOnce(&T) -> Done,
) -> (DirectAnswer, Done) {
    let (metadata, message, mut extensions) = response.into_parts();
    let done = done(&message);
    let message = match extensions.remove::<LargeResponse>() {
        Some(large) => Ok(DirectMessage::Streamed(Box::new(large))),
        None => encode_whole(unread, message).map(DirectMessage::Whole),
    };
    (message.map(|message| (metadata.into_headers(), message)), done)
}

fn encode_whole(unread: &Unread, message: impl Message) -> Result<Bytes, Status> {
    let size = message.encoded_len();
    let reservation = unread.try_reserve(size).ok_or_else(errors::too_many_unread)?;
    let mut bytes = Vec::<u8>::with_capacity(1 + size_of::<u32>() + size);
    put_prefix(size, &mut bytes)?;
    convert(size, || {
        message.encode(&mut bytes).expect("there is room for all of it");
        drop(message);
    });
    Ok(reservation.attach(bytes.into()))
}

/// Writes what gRPC puts before a message: whether it is compressed, and its size.
pub(crate) fn put_prefix(size: usize, bytes: &mut impl BufMut) -> Result<(), Status> {
    let declared = u32::try_from(size);
    let declared = declared.map_err(|_| Status::resource_exhausted("the answer is too large"))?;
    // Not compressed.
    bytes.put_u8(0);
    bytes.put_u32(declared);
    Ok(())
}

#[cfg(test)]
mod tests {
    use kvraft_fuzzing::read_mutated;
    use pb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request};

    use super::*;
    use crate::{
        api::services::convert::txn_request,
        os::blocking::tests::{large_answer, others_go_on_during},
    };

    #[test]
    fn a_large_answer_delays_no_other_task() {
        let answer = large_answer();
        others_go_on_during(move || {
            let done = |_: &_| Done::default();
            assert!(
                encode(&Unread::new(1 << 30), tonic::Response::new(answer.clone()), done).0.is_ok()
            );
        });
    }

    /// Any input is either rejected or yields a request.
    #[test]
    fn damaged_requests_are_refused_or_read() {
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
            .map(|name| DirectMethod::of(&format!("/etcdserverpb.KV/{name}")).unwrap());
        read_mutated(&[txn.encode_to_vec()], 5000, |bytes| {
            for method in methods {
                let Some(request) = method.decode(Bytes::copy_from_slice(bytes)) else { continue };
                drop((request.describe(), request.touched()));
                if let DirectRequest::Txn(txn) = request {
                    drop(txn_request(txn).map(|txn| txn.check()));
                }
            }
        });
    }
}

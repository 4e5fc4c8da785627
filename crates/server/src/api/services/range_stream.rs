//! Streams a range of any size in parts, at one revision and with one part in memory at a time.

use std::convert::Infallible;

use bytes::{Bytes, BytesMut};
use futures::stream;
use http_body::Frame;
use http_body_util::StreamBody;
use kvraft_kv::{
    Answer, KeyValue, PART_SIZE_BYTES, RangeRequest, RangeStream, Requester, SortOrder, SortTarget,
};
use kvraft_proto::{GRPC_PREFIX_SIZE, etcdserverpb as pb};
use kvraft_replica::policy::redirect::Reason;
use prost::{
    Message as _,
    encoding::{encoded_len_varint, key_len},
};
use tonic::{Status, body::Body, codegen::http::Response};

use super::{Service, convert, errors, expect_reply, layout::put_field_head};
use crate::{
    api::message::{ReservedBody, put_prefix},
    runtime::request_memory::Urgency,
};

/// The field numbers of `RangeStreamResponse.range_response` and `RangeResponse.kvs`.
const FIELD_RESPONSE: u32 = 1;
const FIELD_KVS: u32 = 2;

/// A `RangeStream` call in progress, which reads the remaining keys one part at a time.
///
/// The handler attaches it to its response as an extension, and the dispatcher sends it as the
/// body. That way the stored pairs are copied into their message without being decoded.
#[derive(Clone)]
pub(crate) struct RangeParts {
    service: Service,
    /// The authenticated client, set after the first part.
    client: Requester,
    stream: RangeStream,
}

impl Service {
    pub(super) fn stream_range(
        &self,
        request: tonic::Request<pb::RangeRequest>,
    ) -> Result<RangeParts, Status> {
        self.check_member()?;
        let range = convert::range_request(request.into_inner()).map_err(errors::refused)?;
        range.check().map_err(errors::refused)?;
        check_order(&range)?;
        let stream = RangeStream::new(range, PART_SIZE_BYTES);
        Ok(RangeParts { service: self.clone(), client: Requester::default(), stream })
    }
}

/// Rejects options that would need the whole range before the first key is sent.
fn check_order(range: &RangeRequest) -> Result<(), Status> {
    let is_by_key = range.sort_target == SortTarget::Key && range.sort_order != SortOrder::Descend;
    if !is_by_key {
        let text = "RangeStream does not support custom sort orders";
        return Err(Status::unimplemented(text));
    }
    let filters = [
        range.min_mod_revision,
        range.max_mod_revision,
        range.min_create_revision,
        range.max_create_revision,
    ];
    if filters.iter().any(|filter| filter.0 != 0) {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}

impl RangeParts {
    /// Builds an HTTP response from `head`, with the parts as its body.
    pub(crate) fn into_http(self, mut head: Response<Body>) -> Response<Body> {
        head.extensions_mut().insert(ReservedBody::Stream);
        // The state is `Ok` while parts remain, `Err` with the final status, and then `None`.
        let frames = stream::unfold(Some(Ok(self)), |state| async {
            let status = match state? {
                Ok(mut parts) => match parts.next().await {
                    Ok((message, is_last)) => {
                        let next = if is_last { Err(Status::ok("")) } else { Ok(parts) };
                        return Some((Ok::<_, Infallible>(Frame::data(message)), Some(next)));
                    }
                    Err(status) => status,
                },
                Err(status) => status,
            };
            Some((Ok(Frame::trailers(errors::trailers(&status).unwrap_or_default())), None))
        });
        head.map(|_| Body::new(StreamBody::new(frames)))
    }

    /// The gRPC message of the next part, and whether it is the last.
    async fn next(&mut self) -> Result<(Bytes, bool), Status> {
        let is_first = self.stream.is_at_start();
        let mut by = None;
        if !is_first {
            // The token may expire mid-stream, and the client cannot send a new one.
            let client = self.service.revalidate(self.client.clone()).await?;
            by = Some(Requester { auth_revision: u64::MAX, ..client });
        }
        let until = self.service.0.driver.now() + self.service.0.request_timeout;
        let (answer, mut reservation) = loop {
            let (query, linearizable) = self.stream.next_query();
            let error = match self.service.read_reserved(by.clone(), query, linearizable).await {
                Ok(read) => break read,
                Err(error) => error,
            };
            // No client repeats this call, so it outlasts a short stall, as in etcd.
            let stall = self.service.status_cache().stall();
            match errors::reason_of(&error).map(|reason| reason.during(stall)) {
                Some(reason @ (Reason::Stalled | Reason::NoLeader))
                    if self.service.wait_for_recovery(reason, until).await => {}
                _ => return Err(error),
            }
        };
        expect_reply!(Answer::Range(mut found) = answer);
        // The pairs are either in the answer, or deferred and still to be read.
        let mut rows: Vec<_> = found.kvs.iter().map(KeyValue::encode).collect();
        if let Some(mut pairs) = found.deferred.take() {
            (rows, reservation) = self.service.load_rows(&mut pairs, is_first).await?;
            found.more |= !pairs.is_empty();
        }
        if is_first {
            self.client = self.service.identity(Urgency::Ordinary).await?;
        }
        let end =
            self.stream.on_part(&found, &rows).map_err(|it| Status::internal(it.to_string()))?;
        let mut before = pb::RangeResponse::default();
        let mut after = pb::RangeResponse::default();
        // Only the last part has the header, `more` and `count`.
        if let Some(end) = &end {
            before.header = self.service.header(end.revision);
            after.more = end.more;
            after.count = end.count;
        }
        Ok((reservation.attach(encode(&before, &rows, &after)?), end.is_some()))
    }
}

fn field_size(field: u32, content_size: usize) -> usize {
    key_len(field) + encoded_len_varint(content_size as u64) + content_size
}

fn encoded_size(rows: &[Bytes]) -> usize {
    rows.iter().map(|row| field_size(FIELD_KVS, row.len())).sum()
}

/// Encodes a `RangeStreamResponse`. `before` and `after` have the fields around the pairs.
fn encode(
    before: &pb::RangeResponse,
    rows: &[Bytes],
    after: &pb::RangeResponse,
) -> Result<Bytes, Status> {
    let size = before.encoded_len() + encoded_size(rows) + after.encoded_len();
    let mut message = BytesMut::with_capacity(GRPC_PREFIX_SIZE + field_size(FIELD_RESPONSE, size));
    put_prefix(field_size(FIELD_RESPONSE, size), &mut message)?;
    put_field_head(FIELD_RESPONSE, size, &mut message);
    message.extend_from_slice(&before.encode_to_vec());
    for row in rows {
        put_field_head(FIELD_KVS, row.len(), &mut message);
        message.extend_from_slice(row);
    }
    message.extend_from_slice(&after.encode_to_vec());
    Ok(message.freeze())
}

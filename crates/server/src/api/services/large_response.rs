//! Large unary responses, whose key-value pairs are deferred: read from the table while the
//! response is sent.
//!
//! The encoded size of every deferred pair is known, so gRPC's length prefix can be sent first. A
//! handler attaches a large response to its ordinary response as an extension, and the dispatcher
//! sends it in place of the ordinary message.
//!
//! Invariants:
//! - the bytes are those that encoding the whole message would produce;
//! - no batch is read before the response has reserved its working memory;
//! - the next batch is read only when the transport asks for more data.

use std::{collections::VecDeque, convert::Infallible, time::Duration};

use bytes::{Bytes, BytesMut};
use futures::stream;
use http_body::Frame;
use http_body_util::StreamBody;
use kvraft_kv::{
    Answer, DeferredPairs, DeleteRangeResponse, KeyValue, PART_SIZE_BYTES, PairBatch, PutResponse,
    Query, RangeResponse, RequestError, Response, ResponseOp, TxnResponse,
};
use kvraft_proto::etcdserverpb as pb;
use kvraft_replica::Failure;
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint},
};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Status, body::Body, codegen::http};

use super::{
    BUSY_RETRY_INTERVAL, Service, convert,
    errors::{self, Certainty},
};
use crate::api::{
    message::{Repeatable, put_prefix},
    response_budget::Reservation,
};

/// Total size of the pairs in one read, unless a single pair is larger.
const BATCH_SIZE_BYTES: usize = 512 << 10;

/// Maximum batches in memory: one partly sent, one queued in the transport, and one being read.
const BATCH_COUNT: usize = 3;

/// Memory for joining small pairs into frames, and for converting them to JSON.
const SCRATCH_SIZE_BYTES: usize = 1536 << 10;

/// Encoded pieces up to this size are copied into a shared frame. Larger ones are sent uncopied.
const COPIED_SIZE_BYTES_MAX: usize = 32 << 10;

/// The tag and length before a pair that is copied.
const FIELD_HEAD_SIZE_BYTES_MAX: usize = 4;

/// How long a response waits for its memory.
const QUEUE_TIME_MAX: Duration = Duration::from_secs(60);

type Header = Option<pb::ResponseHeader>;

/// An encoded message with gaps for the key-value pairs that are read only while it is sent.
#[derive(Clone, Default)]
struct Layout {
    segments: VecDeque<Segment>,
    /// Encoded size of the whole message.
    size_bytes: usize,
}

#[derive(Clone)]
enum Segment {
    Encoded(Bytes),
    Pairs { field: u32, pairs: Box<DeferredPairs> },
}

// Each constructor takes the deferred pairs out of the response and leaves the rest. The field
// numbers are those of rpc.proto.
impl Layout {
    fn range(range: &mut RangeResponse, header: Header) -> Self {
        let mut layout = Self::default();
        let kvs = range.kvs.iter().cloned().map(convert::key_value).collect();
        layout.push_message(&pb::RangeResponse { header, kvs, ..Default::default() });
        layout.push_pairs(2, range.deferred.take());
        let (more, count) = (range.more, range.count);
        layout.push_message(&pb::RangeResponse { more, count, ..Default::default() });
        layout
    }

    fn put(put: &mut PutResponse, header: Header) -> Self {
        let (mut layout, deferred) = (Self::default(), put.deferred.take());
        layout.push_message(&convert::put_response(put.clone(), header));
        layout.push_pairs(2, deferred);
        layout
    }

    fn delete(delete: &mut DeleteRangeResponse, header: Header) -> Self {
        let (mut layout, deferred) = (Self::default(), delete.deferred.take());
        layout.push_message(&convert::delete_response(delete.clone(), header));
        layout.push_pairs(3, deferred);
        layout
    }

    fn txn(txn: &mut TxnResponse, header: Header) -> Self {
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

    /// Memory that the layout itself uses.
    fn memory_size(&self) -> usize {
        let size = |segment: &Segment| match segment {
            Segment::Encoded(bytes) => size_of::<Segment>() + bytes.len(),
            Segment::Pairs { pairs, .. } => pairs.sizes().memory,
        };
        self.segments.iter().map(size).sum()
    }

    /// Peak memory while the message is sent.
    fn working_size(&self) -> usize {
        let largest = self.segments.iter().map(|segment| match segment {
            Segment::Encoded(_) => 0,
            Segment::Pairs { pairs, .. } => pairs.sizes().largest,
        });
        let batch_size = largest.fold(BATCH_SIZE_BYTES, usize::max);
        self.memory_size() + BATCH_COUNT * batch_size + SCRATCH_SIZE_BYTES
    }
}

pub(super) fn put_field_head(field: u32, size_bytes: usize, to: &mut BytesMut) {
    encode_key(field, WireType::LengthDelimited, to);
    encode_varint(size_bytes as u64, to);
}

/// A response that has reserved its memory and is ready to be sent.
#[derive(Clone)]
pub(crate) struct LargeResponse {
    service: Service,
    segments: VecDeque<Segment>,
    reservation: Reservation,
    /// Set if the request was a read.
    repeatable: Option<Repeatable>,
    /// Frames that are sent before `joined` and the remaining segments.
    ready: VecDeque<Bytes>,
    /// Small pieces of the encoded message, joined so that they are sent as one frame.
    joined: BytesMut,
}

impl LargeResponse {
    fn new(service: &Service, layout: Layout, reservation: Reservation) -> Result<Self, Status> {
        let mut joined = BytesMut::new();
        put_prefix(layout.size_bytes, &mut joined)?;
        let (service, segments) = (service.clone(), layout.segments);
        let ready = VecDeque::new();
        Ok(Self { service, segments, reservation, repeatable: None, ready, joined })
    }

    /// Builds an HTTP response from `head`, with this response streamed as its body.
    pub(crate) fn into_http<T>(self, mut head: http::Response<T>) -> http::Response<Body> {
        head.extensions_mut().insert(self.reservation.clone());
        if let Some(repeatable) = self.repeatable {
            head.extensions_mut().insert(repeatable);
        }
        let frames = stream::unfold(Some(self), |large| async {
            let mut large = large?;
            let status = match large.next_frame().await {
                Ok(Some(data)) => {
                    let frame = Frame::data(large.reservation.attach(data));
                    return Some((Ok::<_, Infallible>(frame), Some(large)));
                }
                Ok(None) => Status::ok(""),
                Err(status) => status,
            };
            let trailers = errors::trailers(&status).unwrap_or_default();
            Some((Ok(Frame::trailers(trailers)), None))
        });
        head.map(|_| Body::new(StreamBody::new(frames)))
    }

    async fn next_frame(&mut self) -> Result<Option<Bytes>, Status> {
        while self.ready.is_empty() && self.joined.len() < COPIED_SIZE_BYTES_MAX {
            match self.segments.pop_front() {
                Some(Segment::Encoded(bytes)) => self.append(bytes),
                Some(Segment::Pairs { field, mut pairs }) => {
                    let Some(batch) = pairs.next_batch(BATCH_SIZE_BYTES) else { continue };
                    let rows = self.service.read_batch(batch).await?;
                    let sizes =
                        rows.iter().map(Bytes::len).filter(|it| *it <= COPIED_SIZE_BYTES_MAX);
                    self.joined.reserve(sizes.map(|size| FIELD_HEAD_SIZE_BYTES_MAX + size).sum());
                    for row in rows {
                        put_field_head(field, row.len(), &mut self.joined);
                        self.append(row);
                    }
                    self.segments.push_front(Segment::Pairs { field, pairs });
                }
                None => break,
            }
        }
        let frame = self.ready.pop_front();
        let frame = frame.unwrap_or_else(|| std::mem::take(&mut self.joined).freeze());
        Ok((!frame.is_empty()).then_some(frame))
    }

    fn append(&mut self, bytes: Bytes) {
        if bytes.len() <= COPIED_SIZE_BYTES_MAX {
            self.joined.extend_from_slice(&bytes);
        } else {
            let before = self.joined.split().freeze();
            self.ready.extend([before, bytes].into_iter().filter(|frame| !frame.is_empty()));
        }
    }
}

impl Service {
    /// Prepares the response to a query whose answer has deferred pairs. If memory is short, drops
    /// the answer, waits, and repeats the query, so that waiting requests hold no memory.
    pub(super) async fn stream_answer<T: Default>(
        &self,
        mut answer: Answer,
        query: Query,
        linearizable: bool,
    ) -> Result<tonic::Response<T>, Status> {
        let (budget, until) = (&self.0.response_budget, Instant::now() + QUEUE_TIME_MAX);
        let mut reserved = None;
        loop {
            let layout = match &mut answer {
                Answer::Range(range) => Layout::range(range, self.header(range.revision)),
                Answer::Txn(txn) => Layout::txn(txn, self.header(txn.revision)),
                _ => return Err(errors::unexpected_reply()),
            };
            drop(answer);
            let size = layout.working_size();
            let reservation = reserved.filter(|reserved| budget.covers(reserved, size));
            if let Some(reservation) = reservation.or_else(|| budget.try_reserve_streamed(size)) {
                let mut large = LargeResponse::new(self, layout, reservation)?;
                large.repeatable = Some(Repeatable);
                return Ok(with_large(T::default(), Some(large)));
            }
            drop(layout);
            let waiting = self.0.driver.request_memory().hold(query.size_bytes());
            let _waiting = waiting.ok_or_else(|| errors::failed(Failure::Busy))?;
            // Reserve an extra eighth, because the range may grow before the query is repeated.
            reserved = Some(self.wait_for_memory(size + size / 8, until).await?);
            answer = self.read_keys(query.clone(), linearizable).await?;
        }
    }

    /// Takes the deferred pairs out of the response to a write, and prepares their transmission.
    pub(super) async fn large_result(
        &self,
        response: &mut Response,
    ) -> Result<LargeResponse, Status> {
        let header = self.header(response.revision());
        let layout = match response {
            Response::Put(put) => Layout::put(put, header),
            Response::DeleteRange(delete) => Layout::delete(delete, header),
            Response::Txn(txn) => Layout::txn(txn, header),
            _ => return Err(errors::unexpected_reply()),
        };
        let (budget, size) = (&self.0.response_budget, layout.working_size());
        let reservation = match budget.try_reserve_streamed(size) {
            Some(reservation) => reservation,
            None => {
                // A read can drop its result while it waits for memory and run again later, but a
                // write cannot. So the write's `Layout` is kept, and charged to the budget.
                let held = budget.try_reserve_waiting(2 * layout.memory_size());
                let _held = held.ok_or_else(errors::budget_exhausted)?;
                self.wait_for_memory(size, Instant::now() + QUEUE_TIME_MAX).await?
            }
        };
        LargeResponse::new(self, layout, reservation)
    }

    async fn wait_for_memory(&self, size: usize, until: Instant) -> Result<Reservation, Status> {
        tokio::select! {
            reserved = timeout_at(until, self.0.response_budget.reserve_streamed(size)) => {
                reserved.map_err(|_| errors::budget_exhausted())
            }
            () = self.0.stopping.cancelled() => Err(errors::stopped(Certainty::Unknown)),
        }
    }

    /// Reads about [`PART_SIZE_BYTES`] of a range's deferred (not yet loaded) key-value pairs into
    /// `kvs`, and at least one pair. If any remain, drops them and sets `more`.
    pub(super) async fn load_range(&self, range: &mut RangeResponse) -> Result<(), Status> {
        if let Some(mut pairs) = range.deferred.take() {
            range.kvs = Box::pin(self.load_pairs(&mut pairs)).await?;
            range.more |= !pairs.is_empty();
        }
        Ok(())
    }

    /// Reads the deferred (not yet loaded) key-value pairs into `txn`. Each of its operations must
    /// return at most one pair.
    pub(super) async fn load_txn(&self, txn: &mut TxnResponse) -> Result<(), Status> {
        for response in &mut txn.responses {
            match response {
                ResponseOp::Range(range) => self.load_range(range).await?,
                ResponseOp::Put(PutResponse { prev_kv, deferred: Some(pairs), .. }) => {
                    *prev_kv = self.load_pairs(pairs).await?.pop();
                }
                ResponseOp::Txn(nested) => Box::pin(self.load_txn(nested)).await?,
                ResponseOp::Put(_) | ResponseOp::DeleteRange(_) => {}
            }
        }
        Ok(())
    }

    async fn load_pairs(&self, pairs: &mut DeferredPairs) -> Result<Vec<KeyValue>, Status> {
        let decode = |row| KeyValue::decode(row).map_err(|it| Status::internal(it.to_string()));
        self.load_rows(pairs).await?.into_iter().map(decode).collect()
    }

    /// Reads about [`PART_SIZE_BYTES`] of encoded pairs, and at least one.
    pub(super) async fn load_rows(&self, pairs: &mut DeferredPairs) -> Result<Vec<Bytes>, Status> {
        let sizes = pairs.sizes();
        let size = sizes.encoded.min(PART_SIZE_BYTES + sizes.largest);
        let _reservation =
            self.0.response_budget.try_reserve(size).ok_or_else(errors::budget_exhausted)?;
        let (mut rows, mut left) = (Vec::new(), PART_SIZE_BYTES);
        while left > 0
            && let Some(batch) = pairs.next_batch(left)
        {
            for row in self.read_batch(batch).await? {
                left = left.saturating_sub(row.len());
                rows.push(row);
            }
        }
        Ok(rows)
    }

    /// Reads encoded pairs. Retries while the request queue is full, since a failure here would
    /// abort a response that is partly sent.
    async fn read_batch(&self, batch: PairBatch) -> Result<Vec<Bytes>, Status> {
        let until = Instant::now() + QUEUE_TIME_MAX;
        loop {
            let cause = match self.schedule_batch(batch.clone()).await {
                Ok(Ok(Answer::Pairs(rows))) => return Ok(rows),
                Ok(Ok(_)) => return Err(errors::unexpected_reply()),
                Ok(Err(RequestError::Compacted)) => {
                    "its revision was compacted before the client had read it".to_owned()
                }
                Ok(Err(refused)) => refused.to_string(),
                Err(busy) if busy.code() == Code::ResourceExhausted && Instant::now() < until => {
                    sleep(BUSY_RETRY_INTERVAL).await;
                    continue;
                }
                Err(status) => status.message().to_owned(),
            };
            // Logged, because most clients do not read a status that follows a partial message.
            tracing::warn!(cause, "aborted a large response");
            // The original status is not returned, as it could report an applied write as failed.
            return Err(Status::unavailable(format!("kvraft: the response was aborted: {cause}")));
        }
    }
}

/// Builds a handler's response. The dispatcher sends `large`, if any, instead of `message`.
pub(super) fn with_large<T>(message: T, large: Option<LargeResponse>) -> tonic::Response<T> {
    let mut response = tonic::Response::new(message);
    if let Some(large) = large {
        response.extensions_mut().insert(large);
    }
    response
}

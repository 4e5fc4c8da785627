//! Large unary responses, whose key-value pairs are deferred: read from the table while the
//! response is sent.
//!
//! The encoded size of every deferred pair is known, so gRPC's length prefix can be sent first. A
//! handler attaches a large response to its ordinary response as an extension, and the dispatcher
//! sends it in place of the ordinary message.
//!
//! Memory is reserved for one batch at a time. A slow list thus delays other responses by only one
//! batch, and a waiting response holds no values, but concurrent lists finish together.
//!
//! Invariants:
//! - a batch is read only when the transport asks for more data, and after it has reserved its
//!   memory;
//! - only a read can fail for lack of memory, and only before its first byte.

use std::{collections::VecDeque, convert::Infallible, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use futures::stream;
use http_body::Frame;
use http_body_util::StreamBody;
use kvraft_kv::{
    Answer, DeferredPairs, KeyValue, PART_SIZE_BYTES, PairBatch, PutResponse, RangeResponse,
    RequestError, ResponseOp, TxnResponse,
};
use kvraft_replica::policy::client_memory::Pool;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status, body::Body, codegen::http};

use super::{
    BUSY_RETRY_INTERVAL, Service, errors,
    layout::{Layout, Segment, put_field_head},
};
use crate::{
    api::message::{Repeatable, ReservedBody, put_prefix},
    runtime::client_memory::{Reservation, SMALL_SIZE_BYTES},
};

/// Total size of the pairs in one read, unless a single pair is larger.
const BATCH_SIZE_BYTES: usize = 512 << 10;

/// Encoded pieces up to this size are copied into a shared frame. Larger ones are sent uncopied.
const COPIED_SIZE_BYTES_MAX: usize = 32 << 10;

/// The tag and length before a pair that is copied.
const FIELD_HEAD_SIZE_BYTES_MAX: usize = 4;

/// How long a batch is retried while the request queue is full.
const RETRY_TIME_MAX: Duration = Duration::from_secs(60);

/// A response that is ready to be sent.
#[derive(Clone)]
pub(crate) struct LargeResponse {
    service: Service,
    segments: VecDeque<Segment>,
    /// The memory of `segments`.
    _reservation: Arc<Reservation>,
    /// Set if the request was a read.
    repeatable: Option<Repeatable>,
    has_begun: bool,
    /// Frames that are sent before `joined` and the remaining segments.
    ready: VecDeque<Bytes>,
    /// Small pieces of the encoded message, joined so that they are sent as one frame.
    joined: BytesMut,
}

impl LargeResponse {
    pub(super) fn new(
        service: &Service,
        layout: Layout,
        reservation: Reservation,
        repeatable: Option<Repeatable>,
    ) -> Result<Self, Status> {
        let mut joined = BytesMut::new();
        put_prefix(layout.size_bytes, &mut joined)?;
        Ok(Self {
            service: service.clone(),
            segments: layout.segments,
            _reservation: Arc::new(reservation),
            repeatable,
            has_begun: false,
            ready: VecDeque::new(),
            joined,
        })
    }

    /// Builds an HTTP response from `head`, with this response streamed as its body.
    pub(crate) fn into_http<T>(self, mut head: http::Response<T>) -> http::Response<Body> {
        head.extensions_mut().insert(ReservedBody::Message);
        if let Some(repeatable) = self.repeatable {
            head.extensions_mut().insert(repeatable);
        }
        let frames = stream::unfold(Some(self), |large| async {
            let mut large = large?;
            let status = match large.next_frame().await {
                Ok(Some(data)) => {
                    return Some((Ok::<_, Infallible>(Frame::data(data)), Some(large)));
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
        if self.ready.is_empty() {
            self.prepare_frames().await?;
        }
        Ok(self.ready.pop_front())
    }

    /// Encodes the next batch, with the fields before and after it.
    async fn prepare_frames(&mut self) -> Result<(), Status> {
        self.append_encoded();
        let mut reservation = Reservation::default();
        if let Some(Segment::Pairs { field, pairs }) = self.segments.front_mut()
            && let Some(batch) = pairs.next_batch(BATCH_SIZE_BYTES)
        {
            let field = *field;
            let may_fail = self.repeatable.is_some() && !self.has_begun;
            reservation = self.service.reserve_batch(batch.encoded_size(), may_fail).await?;
            let rows = self.service.read_batch(batch).await?;
            self.append_rows(field, rows);
            self.append_encoded();
        }
        self.has_begun = true;
        if !self.joined.is_empty() {
            self.ready.push_back(std::mem::take(&mut self.joined).freeze());
        }
        // Frames are sent in order, so the last one can hold the memory of all.
        if let Some(last) = self.ready.pop_back() {
            self.ready.push_back(reservation.attach(last));
        }
        Ok(())
    }

    /// Appends the segments before the next unread pair.
    fn append_encoded(&mut self) {
        let is_ready = |it: &mut Segment| match it {
            Segment::Encoded(_) => true,
            Segment::Pairs { pairs, .. } => pairs.is_empty(),
        };
        while let Some(segment) = self.segments.pop_front_if(is_ready) {
            if let Segment::Encoded(bytes) = segment {
                self.append(bytes);
            }
        }
    }

    fn append_rows(&mut self, field: u32, rows: Vec<Bytes>) {
        /// Room for the fields after the pairs, so that they do not double the buffer.
        const TAIL_SIZE_BYTES: usize = 64;
        let sizes = rows.iter().map(Bytes::len).filter(|it| *it <= COPIED_SIZE_BYTES_MAX);
        let copied_bytes: usize = sizes.map(|size| FIELD_HEAD_SIZE_BYTES_MAX + size).sum();
        self.joined.reserve(copied_bytes + TAIL_SIZE_BYTES);
        for row in rows {
            put_field_head(field, row.len(), &mut self.joined);
            self.append(row);
        }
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
    /// Waits for the memory of pairs that are about to be read.
    pub(super) async fn reserve_batch(
        &self,
        size_bytes: usize,
        may_fail: bool,
    ) -> Result<Reservation, Status> {
        // Even a tiny batch is charged, because only reserved bytes reveal a stalled client.
        let size_bytes = SMALL_SIZE_BYTES + size_bytes;
        let reserving = self.account().reserve(Pool::Responses, size_bytes, may_fail.then_some(0));
        reserving.wait().await.ok_or_else(errors::response_queue_full)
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
        let (rows, _reservation) = self.load_rows(pairs, false).await?;
        rows.into_iter().map(decode).collect()
    }

    /// Reads about [`PART_SIZE_BYTES`] of encoded pairs, and at least one.
    pub(super) async fn load_rows(
        &self,
        pairs: &mut DeferredPairs,
        may_fail: bool,
    ) -> Result<(Vec<Bytes>, Reservation), Status> {
        let sizes = pairs.sizes();
        let size = sizes.encoded.min(PART_SIZE_BYTES + sizes.largest);
        let reservation = self.reserve_batch(size, may_fail).await?;
        let mut rows = Vec::new();
        let mut left = PART_SIZE_BYTES;
        while left > 0
            && let Some(batch) = pairs.next_batch(left)
        {
            for row in self.read_batch(batch).await? {
                left = left.saturating_sub(row.len());
                rows.push(row);
            }
        }
        Ok((rows, reservation))
    }

    /// Reads encoded pairs. Retries while the request queue is full, since a failure here would
    /// abort a response that is partly sent.
    pub(super) async fn read_batch(&self, batch: PairBatch) -> Result<Vec<Bytes>, Status> {
        let until = Instant::now() + RETRY_TIME_MAX;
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

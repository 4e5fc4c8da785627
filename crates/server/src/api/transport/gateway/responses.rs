//! Reads the gRPC response of a gateway call, and produces the chunks of the JSON response.
//!
//! Invariants:
//! - a message becomes one chunk only if memory for it has been reserved. Otherwise it is converted
//!   piece by piece, as fast as the client reads;
//! - only small pieces are converted on the runtime's threads.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use kvraft_proto::GRPC_PREFIX_SIZE;
use kvraft_replica::policy::client_memory::{JSON_WAIT_TIME_MAX, JsonBudget, Pool};
use prost_reflect::MethodDescriptor;
use tokio::time::timeout;
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{HeaderMap, Response},
};

use super::transcoder::Transcoder;
use crate::{
    api::{
        errors,
        message::{ReservedBody, declared_size},
    },
    os::blocking::convert_in_background,
    runtime::client_memory::{Account, Conversion, Reservation, Reserving, SMALL_SIZE_BYTES},
};

/// The number of protobuf bytes converted to JSON in one step. The JSON can be six times as large.
const PIECE_SIZE_BYTES: usize = 128 << 10;

/// Pieces up to this size are converted to JSON on the calling thread, which is faster than handing
/// them to another thread and back.
const INLINE_SIZE_BYTES_MAX: usize = 8 << 10;

/// The messages of one call.
pub(super) struct JsonResponses {
    body: Body,
    /// The unread rest of the body's current frame.
    data: Bytes,
    method: MethodDescriptor,
    account: Arc<Account>,
    /// Whether the body is one message that is in memory already, without a reservation. Splitting
    /// it would save nothing.
    is_buffered: bool,
    conversion: Conversion,
    /// The message of which only a part has been returned.
    partial: Option<Transcoder>,
}

impl JsonResponses {
    /// Fails if the call has failed before its first message.
    pub(super) fn new(
        response: Response<Body>,
        method: MethodDescriptor,
        account: Arc<Account>,
    ) -> Result<Self, Status> {
        let (head, body) = response.into_parts();
        check_status(&head.headers)?;
        let is_reserved = head.extensions.get::<ReservedBody>().is_some();
        let is_buffered = !is_reserved && !method.is_server_streaming();
        let data = Bytes::new();
        let conversion = Conversion::Unreserved;
        Ok(Self { body, data, method, account, is_buffered, conversion, partial: None })
    }

    /// Whether the last chunk ended in the middle of a message.
    pub(super) fn is_within_message(&self) -> bool {
        self.partial.is_some()
    }

    /// Returns the next chunk, or `None` at the end of the response.
    pub(super) async fn next_chunk(&mut self) -> Result<Option<Bytes>, Status> {
        let mut json = Vec::new();
        let transcoder = match self.partial.take() {
            Some(transcoder) => transcoder,
            None => {
                let Some(size) = self.read_prefix().await? else { return Ok(None) };
                if self.method.is_server_streaming() {
                    json.extend_from_slice(b"{\"result\":");
                }
                let transcoder = Transcoder::new(self.method.output(), size);
                if let Some((pool, reservation)) = self.reserve_whole(size).await? {
                    self.conversion = Conversion::Reserved;
                    let chunk = self.convert_whole(transcoder, json, pool, reservation).await;
                    self.conversion = Conversion::Unreserved;
                    return chunk.map(Some);
                }
                transcoder
            }
        };
        self.convert_part(transcoder, json).await.map(Some)
    }

    /// Reserves memory to send a message as one chunk. Returns `None` if it must be split.
    async fn reserve_whole(&mut self, size: usize) -> Result<Option<(Pool, Reservation)>, Status> {
        let estimate = JsonBudget::estimate(size);
        // A small message does not queue behind large ones, which slow clients hold for long.
        if size <= PIECE_SIZE_BYTES
            && let Reserving::Granted(granted) = self.account.reserve(Pool::Results, estimate, None)
        {
            return Ok(Some((Pool::Results, granted)));
        }
        if self.is_buffered {
            let granted = self.account.reserve(Pool::Json, estimate, Some(size)).wait().await;
            return Ok(Some((Pool::Json, granted.ok_or_else(errors::response_queue_full)?)));
        }
        let Some(size_bytes) = self.account.json_budget().whole_bytes(size, 0, 0, 0) else {
            return Ok(None);
        };
        // The response has begun, and may be that of a write, so it must not be rejected.
        let reserving = self.account.reserve(Pool::Json, size_bytes, None);
        let granted = timeout(JSON_WAIT_TIME_MAX, reserving.wait()).await.ok().flatten();
        Ok(granted.map(|granted| (Pool::Json, granted)))
    }

    /// Converts a whole message. Returns only its start if it turns out to exceed the budget.
    async fn convert_whole(
        &mut self,
        mut transcoder: Transcoder,
        mut json: Vec<u8>,
        pool: Pool,
        mut reservation: Reservation,
    ) -> Result<Bytes, Status> {
        let budget = self.account.json_budget();
        let size = transcoder.missing_size();
        json.reserve_exact(JsonBudget::estimate(size));
        loop {
            (transcoder, json) = self.convert_piece(transcoder, json).await?;
            if transcoder.missing_size() == 0 {
                break;
            }
            // Revise the estimate from the JSON so far. Grow the buffer, or split a message that is
            // over the budget.
            let converted_size = size - transcoder.missing_size();
            match budget.whole_bytes(size, converted_size, json.len(), json.capacity()) {
                Some(size_bytes) if size_bytes > json.capacity() => {
                    reservation = self.account.correct(reservation, pool, size_bytes);
                    // Reallocating would also copy the unused capacity, and so make it resident.
                    let mut larger = Vec::with_capacity(size_bytes);
                    larger.extend_from_slice(&json);
                    json = larger;
                }
                None if !self.is_buffered && !json.is_empty() => {
                    self.partial = Some(transcoder);
                    break;
                }
                Some(_) | None => {}
            }
        }
        json.shrink_to_fit();
        // The rest of the frame keeps its reservation while the client reads this chunk. Even a tiny
        // chunk is then charged, because only reserved bytes reveal a stalled client.
        let size_bytes = json.len() + if self.data.is_empty() { 0 } else { SMALL_SIZE_BYTES };
        Ok(self.account.correct(reservation, pool, size_bytes).attach(json.into()))
    }

    /// Converts the next part of a message that is split.
    async fn convert_part(
        &mut self,
        mut transcoder: Transcoder,
        mut json: Vec<u8>,
    ) -> Result<Bytes, Status> {
        loop {
            (transcoder, json) = self.convert_piece(transcoder, json).await?;
            if transcoder.missing_size() == 0 {
                break;
            }
            if !json.is_empty() {
                self.partial = Some(transcoder);
                break;
            }
        }
        json.shrink_to_fit();
        // A part takes the place of its frame, which has waited already. Even a tiny one is
        // charged, because only reserved bytes reveal a stalled client.
        let size_bytes = SMALL_SIZE_BYTES + json.len();
        let reservation = self.account.correct(Reservation::default(), Pool::Responses, size_bytes);
        Ok(reservation.attach(json.into()))
    }

    /// Reads the next piece of the current message, and appends its JSON.
    async fn convert_piece(
        &mut self,
        mut transcoder: Transcoder,
        mut json: Vec<u8>,
    ) -> Result<(Transcoder, Vec<u8>), Status> {
        let piece = self.read(transcoder.missing_size().min(PIECE_SIZE_BYTES)).await?;
        let is_small = piece.len() <= INLINE_SIZE_BYTES_MAX;
        let convert = move || transcoder.push(&piece, &mut json).map(|()| (transcoder, json));
        let (transcoder, mut json) =
            if is_small { convert() } else { convert_in_background(convert).await }?;
        if transcoder.missing_size() == 0 && self.method.is_server_streaming() {
            json.extend_from_slice(b"}\n");
        }
        Ok((transcoder, json))
    }

    /// Returns the size of the next message, or `None` if the call has ended successfully.
    async fn read_prefix(&mut self) -> Result<Option<usize>, Status> {
        if !self.fill().await? {
            return Ok(None);
        }
        let mut prefix = [0; GRPC_PREFIX_SIZE];
        let mut filled = 0;
        while filled < GRPC_PREFIX_SIZE {
            let piece = self.read(GRPC_PREFIX_SIZE - filled).await?;
            prefix[filled..][..piece.len()].copy_from_slice(&piece);
            filled += piece.len();
        }
        Ok(Some(declared_size(&prefix)))
    }

    /// Returns up to `size_max` bytes of the current message.
    async fn read(&mut self, size_max: usize) -> Result<Bytes, Status> {
        if size_max > 0 && !self.fill().await? {
            return Err(Status::internal("kvraft: the response ended within a message"));
        }
        // Unlike `split_to`, `take` releases the frame's buffer, so an idle stream holds no memory.
        let is_all = self.data.len() <= size_max;
        Ok(if is_all { std::mem::take(&mut self.data) } else { self.data.split_to(size_max) })
    }

    /// Waits for data. Returns false if the call has ended successfully.
    async fn fill(&mut self) -> Result<bool, Status> {
        while self.data.is_empty() {
            let frame = self.conversion.scope(self.body.frame()).await;
            let Some(frame) = frame.transpose()? else { return Ok(false) };
            match frame.into_data() {
                Ok(data) => self.data = data,
                Err(frame) => {
                    if let Some(trailers) = frame.trailers_ref() {
                        check_status(trailers)?;
                    }
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::{super::paths::find, *};
    use crate::runtime::client_memory::ClientPools;

    #[tokio::test]
    async fn small_message_is_charged_only_while_its_frame_has_more() {
        let pools = ClientPools::new(1 << 20, 1 << 20);
        let account = Account::open(&pools, 1, "client".into());
        // Two messages that have only a watch id.
        let frame = Bytes::from([0, 0, 0, 0, 2, 0x10, 7].repeat(2));
        let response = Response::new(Body::new(Full::new(frame)));
        let method = find("/v3/watch").unwrap().descriptor;
        let mut responses = JsonResponses::new(response, method, account).unwrap();

        let first = responses.next_chunk().await.unwrap().unwrap();
        assert!(pools.used_bytes(&Pool::ALL) > 0);
        drop(first);
        let _last = responses.next_chunk().await.unwrap().unwrap();
        assert_eq!(pools.used_bytes(&Pool::ALL), 0);
    }
}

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
use kvraft_replica::policy::client_memory::Pool;
use prost_reflect::MethodDescriptor;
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
    runtime::client_memory::{Account, Reservation, Reserving},
};

/// The number of protobuf bytes converted to JSON in one step. The JSON can be six times as large.
const PIECE_SIZE_BYTES: usize = 128 << 10;

/// Pieces up to this size are converted to JSON on the calling thread, which is faster than handing
/// them to another thread and back.
const INLINE_SIZE_BYTES_MAX: usize = 8 << 10;

/// Messages of a stream up to this size are sent as one chunk, because some clients parse each
/// chunk separately.
const CHUNK_SIZE_BYTES_MAX: usize = 4 << 20;

/// The messages of one call.
pub(super) struct JsonResponses {
    body: Body,
    /// The unread rest of the body's current frame.
    data: Bytes,
    method: MethodDescriptor,
    account: Arc<Account>,
    /// Whether the body's frames have waited for their memory.
    is_reserved: bool,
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
        Ok(Self { body, data: Bytes::new(), method, account, is_reserved, partial: None })
    }

    /// Whether the last chunk ended in the middle of a message.
    pub(super) fn is_within_message(&self) -> bool {
        self.partial.is_some()
    }

    /// Returns the next chunk, or `None` at the end of the response.
    pub(super) async fn next_chunk(&mut self) -> Result<Option<Bytes>, Status> {
        let is_stream = self.method.is_server_streaming();
        let (mut json, mut whole) = (Vec::new(), None);
        let mut transcoder = match self.partial.take() {
            Some(transcoder) => transcoder,
            None => {
                let Some(size) = self.read_prefix().await? else { return Ok(None) };
                whole = self.reserve_whole(size).await?;
                json.reserve(if whole.is_some() { estimated_size(size) } else { 0 });
                json.extend_from_slice(if is_stream { b"{\"result\":" } else { b"" });
                Transcoder::new(self.method.output(), size)
            }
        };
        loop {
            let piece = self.read(transcoder.missing_size().min(PIECE_SIZE_BYTES)).await?;
            let is_small = piece.len() <= INLINE_SIZE_BYTES_MAX;
            let convert = move || transcoder.push(&piece, &mut json).map(|()| (transcoder, json));
            (transcoder, json) =
                if is_small { convert() } else { convert_in_background(convert).await }?;
            if transcoder.missing_size() == 0 {
                json.extend_from_slice(if is_stream { b"}\n" } else { b"" });
                break;
            }
            if whole.is_none() && !json.is_empty() {
                self.partial = Some(transcoder);
                break;
            }
        }
        // A piece takes the place of its frame, which has waited already.
        json.shrink_to_fit();
        let pool = if whole.is_some() { Pool::Results } else { Pool::Responses };
        let reservation = self.account.correct(whole.unwrap_or_default(), pool, json.len());
        Ok(Some(reservation.attach(json.into())))
    }

    /// Reserves memory to send a message as one chunk. Returns `None` if it must be split.
    async fn reserve_whole(&mut self, size: usize) -> Result<Option<Reservation>, Status> {
        let is_stream = self.method.is_server_streaming();
        let is_split = if is_stream { size > CHUNK_SIZE_BYTES_MAX } else { self.is_reserved };
        if is_split {
            return Ok(None);
        }
        // The rest of the message may still need `Pool::Responses`, so use an earlier pool.
        match self.account.reserve(Pool::Results, estimated_size(size), Some(size)) {
            Reserving::Granted(reservation) => Ok(Some(reservation)),
            _ if is_stream => Ok(None),
            // Splitting would save no memory, because this message is in memory whole.
            queued => queued.wait().await.map(Some).ok_or_else(errors::response_queue_full),
        }
    }

    /// Returns the size of the next message, or `None` if the call has ended successfully.
    async fn read_prefix(&mut self) -> Result<Option<usize>, Status> {
        if !self.fill().await? {
            return Ok(None);
        }
        let (mut prefix, mut filled) = ([0; GRPC_PREFIX_SIZE], 0);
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
            let Some(frame) = self.body.frame().await.transpose()? else { return Ok(false) };
            match frame.into_data() {
                Ok(data) => self.data = data,
                Err(frame) => {
                    return frame.trailers_ref().map_or(Ok(()), check_status).map(|()| false);
                }
            }
        }
        Ok(true)
    }
}

/// Estimates a message's size as JSON. Base64 adds a third, and field names add some more.
fn estimated_size(message_size: usize) -> usize {
    message_size + message_size / 2 + 256
}

fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok).map_or(Ok(()), Err)
}

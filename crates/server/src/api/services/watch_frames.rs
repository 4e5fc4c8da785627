//! Encodes watch responses as HTTP/2 frames.
//!
//! The gRPC library's encoder would copy all events for each client.
//!
//! Invariant: a frame over 4 KiB has reserved its memory before the transport receives it. Of the
//! frames of a large response, none exists before that.

use std::{collections::VecDeque, iter, sync::Arc};

use bytes::{Bytes, BytesMut};
use kvraft_kv::{DeferredEvents, EventPiece, WatchOptions};
use kvraft_proto::etcdserverpb::WatchResponse;
use kvraft_replica::policy::client_memory::Pool;
use prost::Message as _;
use tonic::Status;

use super::{
    Service, errors,
    watch::{WatchMessage, end_status},
};
use crate::{
    api::{call_context::CallContext, message::put_prefix},
    runtime::{
        client_memory::{Account, Reservation},
        watch::LargeEvents,
    },
};

/// The default HTTP/2 frame size. Ready responses are batched until they fill a frame. Events that
/// fill one alone are sent without copying.
const FRAME_SIZE_BYTES: usize = 16 << 10;

/// Maximum size of a response without its events.
const HEAD_SIZE_BYTES: usize = 64;

/// Responses that wait to be sent, in order.
pub(super) struct WatchFrames {
    /// Complete frames, which are sent first.
    ready: VecDeque<Bytes>,
    /// Encoded responses, to which more can be added.
    written: BytesMut,
    /// The events of a large response, which are sent after `ready`.
    large: LargeEvents,
    is_sending_large: bool,
    is_sending_deferred: bool,
}

impl WatchFrames {
    pub(super) fn new(large: LargeEvents) -> Self {
        Self {
            ready: VecDeque::new(),
            written: BytesMut::new(),
            large,
            is_sending_large: false,
            is_sending_deferred: false,
        }
    }

    /// Whether another response can be added.
    pub(super) fn has_room(&self) -> bool {
        self.ready.is_empty() && self.written.len() < FRAME_SIZE_BYTES
    }

    /// Encodes one message for each watcher of the response.
    pub(super) fn add(&mut self, (mut message, response): WatchMessage) -> Result<(), Status> {
        let kvraft_kv::WatchResponse { also, events, deferred, .. } = response;
        if let Some(deferred) = deferred {
            assert!(also.is_empty(), "deferred events are returned separately for each watcher");
            return self.add_deferred(&message, deferred);
        }
        let is_shared = events.len() >= FRAME_SIZE_BYTES;
        // A large response never has other watchers in `also`, because `WatchStream` returns it
        // separately for each watcher.
        let is_large = events.len() >= WatchOptions::LARGE_SIZE_BYTES && also.is_empty();
        let copied_size = if is_shared { 0 } else { events.len() };
        self.written.reserve((1 + also.len()) * (HEAD_SIZE_BYTES + copied_size));
        // Encode the header once for all watchers. It can be prepended to each response, because
        // protobuf decodes concatenated messages as one.
        let header = WatchResponse { header: message.header.take(), ..Default::default() };
        let header = header.encode_to_vec();
        for watch_id in iter::once(message.watch_id).chain(also) {
            message.watch_id = watch_id;
            let size = header.len() + message.encoded_len() + events.len();
            put_prefix(size, &mut self.written)?;
            self.written.extend_from_slice(&header);
            message.encode(&mut self.written).expect("the buffer grows as needed");
            // Append the already encoded events, which are the last field of the message.
            if is_large {
                self.ready.push_back(std::mem::take(&mut self.written).freeze());
                self.large.start(events.clone());
                self.is_sending_large = true;
            } else if is_shared {
                self.ready.extend([std::mem::take(&mut self.written).freeze(), events.clone()]);
            } else {
                self.written.extend_from_slice(&events);
            }
        }
        Ok(())
    }

    /// Encodes the start of a message whose events follow through [`Self::take_piece`].
    fn add_deferred(
        &mut self,
        message: &WatchResponse,
        events: Box<DeferredEvents>,
    ) -> Result<(), Status> {
        put_prefix(message.encoded_len() + events.size_bytes(), &mut self.written)?;
        message.encode(&mut self.written).expect("the buffer grows as needed");
        self.ready.push_back(std::mem::take(&mut self.written).freeze());
        self.large.start_deferred(events);
        self.is_sending_deferred = true;
        Ok(())
    }

    /// Removes and returns the next frame, if any, once its memory is reserved.
    pub(super) async fn next(
        &mut self,
        service: &Service,
        account: &Arc<Account>,
    ) -> Result<Option<Bytes>, Status> {
        if let Some(frame) = self.take(account).await? {
            return Ok(Some(frame));
        }
        let Some(piece) = self.take_piece()? else { return Ok(None) };
        let call = CallContext::new(Arc::clone(account));
        // Boxed, so that the futures of idle streams stay small.
        Box::pin(call.scope(load_piece(service, piece))).await.map(Some)
    }

    /// The next deferred events, which follow all frames of [`Self::take`].
    fn take_piece(&mut self) -> Result<Option<EventPiece>, Status> {
        if !self.is_sending_deferred {
            return Ok(None);
        }
        let piece = self.large.next_piece().map_err(end_status)?;
        self.is_sending_deferred = piece.is_some();
        Ok(piece)
    }

    /// The next frame that needs no read.
    async fn take(&mut self, account: &Arc<Account>) -> Result<Option<Bytes>, Status> {
        if self.ready.is_empty() && self.is_sending_large {
            let reservation = reserve(account, WatchOptions::LARGE_SIZE_BYTES).await?;
            if let Some(chunk) = self.large.next_chunk().map_err(end_status)? {
                return Ok(Some(reservation.attach(chunk)));
            }
            self.is_sending_large = false;
        }
        let frame = match self.ready.pop_front() {
            Some(frame) => frame,
            // An idle stream keeps no buffer.
            None => std::mem::take(&mut self.written).freeze(),
        };
        if frame.is_empty() {
            return Ok(None);
        }
        Ok(Some(reserve(account, frame.len()).await?.attach(frame)))
    }
}

/// Waits for the memory of a frame. A small frame needs none, and never waits.
async fn reserve(account: &Arc<Account>, size_bytes: usize) -> Result<Reservation, Status> {
    let reserving = account.reserve(Pool::Responses, size_bytes, None);
    reserving.wait().await.ok_or_else(errors::response_queue_full)
}

/// Reserves the memory for a part of a large revision, and then reads it if necessary.
async fn load_piece(service: &Service, piece: EventPiece) -> Result<Bytes, Status> {
    let reservation = service.reserve_batch(piece.size_bytes(), false).await?;
    let events = match piece {
        EventPiece::Loaded(events) => events,
        EventPiece::Unread(batch) => {
            service.read_batch(batch).await?.pop().ok_or_else(errors::unexpected_reply)?
        }
    };
    Ok(reservation.attach(events))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use kvraft_proto::etcdserverpb::ResponseHeader;

    use super::*;
    use crate::runtime::client_memory::ClientPools;

    /// Any mix of small and large events decodes to the responses that were added.
    #[tokio::test]
    async fn frames_are_the_messages_in_order() {
        let account = new_account(1 << 20);
        let sizes = [10, FRAME_SIZE_BYTES, 0, 3 * FRAME_SIZE_BYTES, FRAME_SIZE_BYTES - 1, 7];
        let mut frames = new_frames();
        let mut sent = Vec::new();
        let mut responses = sizes.iter().zip(1..).peekable();
        while responses.peek().is_some() {
            while frames.has_room()
                && let Some((size, revision)) = responses.next()
            {
                // A length-delimited field with the unknown number 15.
                let field = vec![7_u8; *size];
                let mut events = Vec::new();
                prost::encoding::bytes::encode(15, &field, &mut events);
                let header = Some(ResponseHeader { revision, ..Default::default() });
                let message = WatchResponse { header, watch_id: revision, ..Default::default() };
                frames.add((message, events_for(vec![0, i64::MAX], events.into()))).unwrap();
            }
            while let Some(frame) = frames.take(&account).await.unwrap() {
                sent.extend_from_slice(&frame);
            }
        }
        let mut rest = sent.as_slice();
        for revision in 1..=6 {
            for watch_id in [revision, 0, i64::MAX] {
                let (prefix, after) = rest.split_at(5);
                let size = u32::from_be_bytes(prefix[1..].try_into().unwrap()) as usize;
                let message = WatchResponse::decode(&after[..size]).unwrap();
                assert_eq!((prefix[0], message.watch_id), (0, watch_id));
                assert_eq!(message.header.unwrap().revision, revision);
                rest = &after[size..];
            }
        }
        assert!(rest.is_empty());
    }

    #[tokio::test]
    async fn large_events_are_sent_in_chunks_after_their_header() {
        let account = new_account(1 << 20);
        let events = Bytes::from(vec![7; 2 * WatchOptions::LARGE_SIZE_BYTES + 1]);
        let mut frames = new_frames();
        frames.add((WatchResponse::default(), events_for(Vec::new(), events.clone()))).unwrap();
        assert!(!frames.has_room());
        let sent: Vec<_> =
            iter::from_fn(|| frames.take(&account).now_or_never()?.unwrap()).collect();
        assert_eq!(sent.len(), 4);
        assert_eq!(sent[1..].concat(), events);
    }

    #[tokio::test]
    async fn chunk_waits_until_the_transport_has_dropped_an_earlier_one() {
        let account = new_account(WatchOptions::LARGE_SIZE_BYTES);
        let events = Bytes::from(vec![7; 2 * WatchOptions::LARGE_SIZE_BYTES]);
        let mut frames = new_frames();
        frames.add((WatchResponse::default(), events_for(Vec::new(), events))).unwrap();
        let _header = frames.take(&account).await.unwrap().unwrap();
        let chunk = frames.take(&account).await.unwrap().unwrap();
        assert!(frames.take(&account).now_or_never().is_none());
        drop(chunk);
        assert!(frames.take(&account).await.unwrap().is_some());
    }

    fn new_account(unread_size_bytes: usize) -> Arc<Account> {
        Account::open(&ClientPools::new(1 << 20, unread_size_bytes), 1, "client".into())
    }

    fn events_for(also: Vec<i64>, events: Bytes) -> kvraft_kv::WatchResponse {
        kvraft_kv::WatchResponse { also, events, ..Default::default() }
    }

    fn new_frames() -> WatchFrames {
        let watching = kvraft_kv::WatchHub::new(WatchOptions::default());
        let (watchers, ..) = crate::runtime::watch::watchers(watching);
        WatchFrames::new(watchers.open().large_events())
    }
}

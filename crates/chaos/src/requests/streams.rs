//! Relays the streams of watches and keep-alives, and injects their faults.
//!
//! Messages keep their order, so a delayed one also delays those behind it. Each is sent as one
//! chunk, because some JSON clients parse each chunk separately.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use anyhow::Result;
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{
    HeaderMap, Request, Response,
    body::{Frame, Incoming},
};
use kvraft_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, WatchCreateRequest, WatchRequest, WatchResponse,
    watch_create_request::FilterType, watch_request::RequestUnion,
};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::{Status, body::Body};

use super::{
    connection::Connection,
    plan::{Effect, Trigger},
    wire::{Codec, MESSAGE_SIZE_BYTES_MAX, Method, Rpc},
};
use crate::findings::log::{ConnectionId, Interruption, KeyRange, Watch};

/// The watches of a stream, as indexes into the log.
#[derive(Default)]
struct Watches {
    /// Watches that the server has not confirmed yet. It confirms them in request order.
    unconfirmed: VecDeque<usize>,
    by_id: BTreeMap<i64, usize>,
}

struct Relay {
    connection: Arc<Connection>,
    rpc: Rpc,
    watches: Mutex<Watches>,
    /// Cancelled by a fault to break the stream, and when the stream ends.
    ended: CancellationToken,
}

pub(super) async fn relay(
    connection: Arc<Connection>,
    rpc: Rpc,
    request: Request<Incoming>,
) -> Result<Response<Body>> {
    let ended = CancellationToken::new();
    let guard = ended.clone().drop_guard();
    let relay = Arc::new(Relay { connection, rpc, watches: Mutex::default(), ended });
    let request = request.map(|body| {
        let shared = Arc::clone(&relay);
        let frames = messages(body, relay.rpc.requests.clone()).then(move |frame| {
            let relay = Arc::clone(&shared);
            async move {
                match frame.as_ref().map(Frame::data_ref) {
                    Ok(Some(message)) => relay.on_request(message).await,
                    // The program has cancelled the stream, so forget its watches. The error that
                    // follows then does not mark them as broken.
                    Err(_) if !relay.connection.upstream_lost.is_cancelled() => {
                        *relay.watches.lock() = Watches::default();
                    }
                    _ => {}
                }
                frame
            }
        });
        Body::new(StreamBody::new(frames.take_until(relay.ended.clone().cancelled_owned())))
    });
    let response = relay.connection.send(request).await.inspect_err(|_| relay.on_break())?;
    if !response.status().is_success() || response.headers().contains_key("grpc-status") {
        relay.on_break();
        return Ok(response.map(Body::new));
    }
    Ok(response.map(|body| {
        let frames = messages(body, relay.rpc.responses.clone()).boxed();
        let frames = stream::unfold(Some((relay, frames, guard)), |state| async move {
            let (relay, mut frames, guard) = state?;
            let frame = relay.ended.run_until_cancelled(frames.next()).await;
            match frame.unwrap_or_else(|| Some(Err(Status::unavailable("connection reset")))) {
                Some(Ok(frame)) if frame.is_data() => {
                    frame.data_ref().into_iter().for_each(|it| relay.on_response(it));
                    Some((Ok(frame), Some((relay, frames, guard))))
                }
                last => {
                    relay.on_break();
                    Some((last?.or_else(|status| relay.failure(status)), None))
                }
            }
        });
        Body::new(StreamBody::new(frames))
    }))
}

/// Regroups a body into one frame per message.
fn messages(body: Incoming, codec: Codec) -> impl Stream<Item = Result<Frame<Bytes>, Status>> {
    stream::try_unfold(
        (Some(body), BytesMut::new(), codec),
        |(mut body, mut buffer, codec)| async {
            loop {
                if let Some(message) = codec.split(&mut buffer) {
                    return Ok(Some((Frame::data(message), (body, buffer, codec))));
                }
                if buffer.len() > MESSAGE_SIZE_BYTES_MAX {
                    return Err(Status::resource_exhausted(
                        "kvraft chaos: the message is too large",
                    ));
                }
                let Some(open) = &mut body else { return Ok(None) };
                let frame = open.frame().await.transpose();
                match frame
                    .map_err(|error| Status::unavailable(error.to_string()))?
                    .map(Frame::into_data)
                {
                    Some(Ok(data)) => buffer.extend_from_slice(&data),
                    Some(Err(trailers)) => return Ok(Some((trailers, (None, buffer, codec)))),
                    None if buffer.is_empty() => return Ok(None),
                    None => {
                        return Ok(Some((
                            Frame::data(buffer.split().freeze()),
                            (None, buffer, codec),
                        )));
                    }
                }
            }
        },
    )
}

impl Relay {
    fn connection_id(&self) -> ConnectionId {
        self.rpc.is_grpc().then_some(self.connection.id)
    }

    /// Ends a gRPC stream with an error status, and a JSON stream by closing its connection.
    fn failure(&self, status: Status) -> Result<Frame<Bytes>, Status> {
        if !self.rpc.is_grpc() {
            return Err(status);
        }
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers)?;
        Ok(Frame::trailers(trailers))
    }

    async fn on_request(&self, message: &Bytes) {
        let codec = &self.rpc.requests;
        if self.rpc.method == Method::KeepAlive {
            if let Some(LeaseKeepAliveRequest { id }) = codec.decode(message) {
                self.on_keep_alive(id).await;
            }
            return;
        }
        match codec.decode::<WatchRequest>(message).and_then(|it| it.request_union) {
            Some(RequestUnion::CreateRequest(create)) => self.on_create(&create).await,
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.watches.lock().by_id.remove(&cancel.watch_id);
            }
            _ => {}
        }
    }

    async fn on_keep_alive(&self, id: i64) {
        let injector = &self.connection.injector;
        let due = injector.count(&[Trigger::KeepAlive]);
        injector.before_request(&due, &format!("keep-alive for lease {id:x}")).await;
        injector.expire_lease(&due, id);
        // The program may close this stream before the lease expires, so wait in a separate task.
        let (shared, connection) = (Arc::clone(injector), self.connection_id());
        if injector.is_expiring(id) {
            injector.tasks.spawn(async move {
                shared.wait_for_lease(id).await;
                if shared.has_expired(id).await {
                    shared.record(|recorder, now| {
                        recorder.lease(id).map(|lease| *lease.lost.get_or_insert((now, connection)))
                    });
                }
            });
            injector.wait_for_lease(id).await;
        }
    }

    async fn on_create(&self, create: &WatchCreateRequest) {
        let injector = &self.connection.injector;
        let range = KeyRange::new(&create.key, &create.range_end);
        let watch = Watch {
            server: self.connection.server,
            connection: self.connection_id(),
            range: range.clone(),
            start_revision: create.start_revision.max(0),
            omits_puts: create.filters().any(|it| it == FilterType::Noput),
            omits_deletes: create.filters().any(|it| it == FilterType::Nodelete),
            ..Watch::default()
        };
        let index = injector.record(|it, sent_at| it.add_watch(Watch { sent_at, ..watch }));
        self.watches.lock().unconfirmed.push_back(index);
        let due = injector.count(&[Trigger::Watch]);
        injector.before_request(&due, &format!("watch {range}")).await;
        injector.wait_for_watches().await;
        if let Some(fault) =
            injector.take(&due, |it| matches!(it, Effect::Break(_) | Effect::Compact(_)))
        {
            injector.tasks.spawn(Arc::clone(injector).break_watch(
                fault,
                range,
                self.ended.clone(),
            ));
        }
    }

    fn on_response(&self, message: &Bytes) {
        let (injector, codec) = (&self.connection.injector, &self.rpc.responses);
        if self.rpc.method == Method::KeepAlive {
            if let Some(LeaseKeepAliveResponse { header, id, ttl }) = codec.decode(message) {
                injector.record(|recorder, now| {
                    recorder.show(self.connection.server, header.map_or(0, |it| it.revision));
                    recorder.renew(now, id, ttl, self.connection_id());
                });
            }
            return;
        }
        let Some(response) = codec.decode::<WatchResponse>(message) else { return };
        let revision = response.header.map_or(0, |header| header.revision);
        let mut watches = self.watches.lock();
        let index = if response.created {
            watches.unconfirmed.pop_front()
        } else {
            watches.by_id.get(&response.watch_id).copied()
        };
        match index {
            Some(_) if response.canceled && response.created => None,
            Some(_) if response.canceled => watches.by_id.remove(&response.watch_id),
            Some(index) => watches.by_id.insert(response.watch_id, index),
            None => None,
        };
        injector.record(|recorder, now| {
            recorder.show(self.connection.server, revision);
            recorder.deliver(now, &response.events);
            let Some(watch) = index.and_then(|index| recorder.watch(index)) else { return };
            if response.compact_revision > 0 {
                watch.interrupted = Some((now, Interruption::Compacted(response.compact_revision)));
            } else if response.created && !response.canceled {
                watch.created = Some((now, revision));
            }
        });
    }

    /// Records the stream's watches as broken: the stream ended without the program cancelling it.
    fn on_break(&self) {
        let Watches { unconfirmed, by_id } = std::mem::take(&mut *self.watches.lock());
        self.connection.injector.record(|recorder, now| {
            for index in by_id.into_values().chain(unconfirmed) {
                if let Some(watch) = recorder.watch(index) {
                    watch.interrupted.get_or_insert((now, Interruption::Broken));
                }
            }
        });
    }
}

impl Drop for Relay {
    /// Records the watches as broken if the connection to the server was lost. That loss closes the
    /// program's connection, which drops this relay.
    fn drop(&mut self) {
        if self.connection.upstream_lost.is_cancelled() {
            self.on_break();
        }
    }
}

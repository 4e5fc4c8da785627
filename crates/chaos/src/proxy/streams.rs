//! Relays the streams of watches, election observers and keep-alives, and injects their faults.
//!
//! Messages keep their order, so a delayed one also delays those behind it. Each is sent as one
//! chunk, because some JSON clients parse each chunk separately.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::Result;
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{
    HeaderMap, Request, Response,
    body::{Frame, Incoming},
    header::USER_AGENT,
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
    wire::{Codec, MESSAGE_SIZE_BYTES_MAX, Method, Rpc},
};
use crate::{
    findings::{
        keys::KeyRange,
        log::{Watch, WatchEnd},
    },
    plan::requests::{Effect, RequestFault, Trigger},
};

/// etcd's error for a stream that requires a leader. Client libraries pass it on to the program,
/// whereas they hide a broken connection.
const NO_LEADER_MESSAGE: &str = "etcdserver: no leader";

/// The pause before a stream ends. An error makes the HTTP library drop messages that it has not
/// written yet, although they are recorded as delivered.
const FLUSH_TIME: Duration = Duration::from_millis(20);

/// The watches of a stream, as indexes into the log.
#[derive(Default)]
struct Watches {
    /// Watches that the server has not confirmed yet. It confirms them in request order.
    unconfirmed: VecDeque<usize>,
    by_id: BTreeMap<i64, usize>,
    /// The faults that break the stream directly after the confirmation of a watch.
    ambushes: BTreeMap<usize, (RequestFault, KeyRange)>,
}

impl Watches {
    /// Returns the watch that a response belongs to, and tracks its creation or cancellation.
    fn resolve(&mut self, response: &WatchResponse) -> Option<usize> {
        match (response.created, response.canceled) {
            (true, true) => self.unconfirmed.pop_front(),
            (true, false) => {
                let index = self.unconfirmed.pop_front()?;
                self.by_id.insert(response.watch_id, index);
                Some(index)
            }
            (false, true) => self.by_id.remove(&response.watch_id),
            (false, false) => self.by_id.get(&response.watch_id).copied(),
        }
    }
}

struct Relay {
    connection: Arc<Connection>,
    rpc: Rpc,
    watches: Mutex<Watches>,
    /// The leases that this stream has renewed, until the program closes its side.
    leases: Mutex<BTreeSet<i64>>,
    /// Cancelled by a fault to break the stream, and when the stream ends.
    ended: CancellationToken,
    /// Whether the stream asked to be ended when its server has no leader.
    requires_leader: bool,
    /// Whether a fault that breaks the stream imitates the loss of the leader.
    has_lost_leader: AtomicBool,
}

pub(super) async fn relay(
    connection: Arc<Connection>,
    rpc: Rpc,
    mut request: Request<Incoming>,
) -> Result<Response<Body>> {
    if rpc.method == Method::Watch {
        // Unlike etcd, kvraft moves a Go client off a cut-off server, which hides `silent-watch`.
        request.headers_mut().remove(USER_AGENT);
    }
    let ended = CancellationToken::new();
    let guard = ended.clone().drop_guard();
    let header = if rpc.is_grpc() { "hasleader" } else { "grpc-metadata-hasleader" };
    let requires_leader = request.headers().get(header).is_some_and(|it| it == "true");
    let relay = Arc::new(Relay {
        connection,
        rpc,
        watches: Mutex::default(),
        leases: Mutex::default(),
        ended,
        requires_leader,
        has_lost_leader: AtomicBool::new(false),
    });
    let request = request.map(|body| relay_requests(&relay, body));
    let response = relay.connection.send(request).await.inspect_err(|_| relay.on_break())?;
    if !response.status().is_success() || response.headers().contains_key("grpc-status") {
        relay.on_break();
        return Ok(response.map(Body::new));
    }
    Ok(response.map(|body| {
        let frames = messages(body, relay.rpc.responses.clone()).boxed();
        let frames = stream::unfold(Some((relay, frames, guard)), |state| async move {
            let (relay, mut frames, guard) = state?;
            let next = async {
                let frame = frames.next().await;
                if let Some(message) = frame.iter().flatten().find_map(Frame::data_ref) {
                    relay.on_response(message).await;
                }
                frame
            };
            let frame = relay.ended.run_until_cancelled(next).await;
            match frame.unwrap_or_else(|| Some(Err(relay.interruption()))) {
                Some(Ok(frame)) if frame.is_data() => {
                    Some((Ok(frame), Some((relay, frames, guard))))
                }
                last => {
                    relay.on_break();
                    tokio::time::sleep(FLUSH_TIME).await;
                    Some((last?.or_else(|status| relay.failure(status)), None))
                }
            }
        });
        Body::new(StreamBody::new(frames))
    }))
}

fn relay_requests(relay: &Arc<Relay>, body: Incoming) -> Body {
    let frames = messages(body, relay.rpc.requests.clone()).boxed();
    let frames = stream::unfold((Arc::clone(relay), frames), |(relay, mut frames)| async move {
        let frame = frames.next().await;
        match frame.as_ref().map(|frame| frame.as_ref().map(Frame::data_ref)) {
            Some(Ok(Some(message))) => relay.on_request(message).await,
            // The program has cancelled the stream. The error that follows must not mark its
            // watches as broken.
            Some(Err(_)) if !relay.connection.upstream_lost.is_cancelled() => {
                relay.leases.lock().clear();
                relay.end_watches(WatchEnd::Cancelled);
            }
            None => relay.leases.lock().clear(),
            _ => {}
        }
        Some((frame?, (relay, frames)))
    });
    Body::new(StreamBody::new(frames.take_until(relay.ended.clone().cancelled_owned())))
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
    /// The error of a stream that a fault has broken.
    fn interruption(&self) -> Status {
        let has_lost_leader = self.has_lost_leader.load(Ordering::Relaxed);
        Status::unavailable(if has_lost_leader { NO_LEADER_MESSAGE } else { "connection reset" })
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
        if self.rpc.method == Method::Observe {
            return;
        }
        if self.rpc.method == Method::KeepAlive {
            if let Some(LeaseKeepAliveRequest { id }) = codec.decode(message) {
                self.on_keep_alive(id).await;
            }
            return;
        }
        match codec.decode::<WatchRequest>(message).and_then(|it| it.request_union) {
            Some(RequestUnion::CreateRequest(create)) => self.on_create(&create).await,
            Some(RequestUnion::CancelRequest(cancel)) => {
                let index = self.watches.lock().by_id.remove(&cancel.watch_id);
                self.end(index, WatchEnd::Cancelled);
            }
            _ => {}
        }
    }

    async fn on_keep_alive(&self, id: i64) {
        let injector = &self.connection.injector;
        let sender = self.connection.sender;
        let key = injector.record(|recorder, now| {
            recorder.request_renewal(now, sender, id);
            recorder.first_key(id).to_vec()
        });
        // Only a lease with a key is judged, and the recorder limits their number.
        if !key.is_empty() {
            self.leases.lock().insert(id);
        }
        let due = injector.count(&[Trigger::KeepAlive], sender, &key);
        let text = format!("keep-alive for lease {id:x}");
        injector.before_request(&due, sender, &text).await;
        if let Some(fault) = injector.take(&due, |it| *it == Effect::LoseResponse) {
            injector.report(&fault, &text);
            self.ended.cancel();
            return;
        }
        if let Some(key) = injector.record(|recorder, _| recorder.polled_lock(sender.process, id)) {
            injector.on_campaign(sender, key, id, &text).await;
        }
        injector.expire_lease(&due, sender, id, true);
        injector.wait_for_lease(id).await;
    }

    async fn on_create(&self, create: &WatchCreateRequest) {
        let injector = &self.connection.injector;
        let sender = self.connection.sender;
        let range = KeyRange::new(&create.key, &create.range_end);
        let watch = Watch {
            sender,
            range: range.clone(),
            start_revision: create.start_revision.max(0),
            omits_puts: create.filters().any(|it| it == FilterType::Noput),
            omits_deletes: create.filters().any(|it| it == FilterType::Nodelete),
            requires_leader: self.requires_leader,
            ..Watch::default()
        };
        let (index, revision) = injector.record(|recorder, sent_at| {
            (recorder.add_watch(Watch { sent_at, ..watch }), recorder.revision_seen())
        });
        self.watches.lock().unconfirmed.push_back(index);
        let due = injector.count(&[Trigger::Watch], sender, &range.start);
        injector.before_request(&due, sender, &format!("watch {range}")).await;
        if let Some((fault, has_changed)) =
            injector.await_change(&due, sender, &range, revision).await
        {
            injector.remember_disturbed(fault, &range, has_changed);
        }
        injector.wait_for_watches().await;
        injector.cut_off(&due, index);
        if let Some(fault) =
            injector.take(&due, |it| matches!(it, Effect::Break(_) | Effect::Compact(_)))
        {
            let is_leaderless = self.requires_leader && matches!(fault.effect, Effect::Break(_));
            self.has_lost_leader.store(is_leaderless, Ordering::Relaxed);
            if fault.effect == Effect::Break(Duration::ZERO) {
                self.watches.lock().ambushes.insert(index, (fault, range));
            } else {
                injector.break_watch(fault, range, self.ended.clone());
            }
        }
    }

    async fn on_response(&self, message: &Bytes) {
        let injector = &self.connection.injector;
        let codec = &self.rpc.responses;
        let server = self.connection.sender.server;
        if self.rpc.method == Method::Observe {
            if self.take_event_fault(b"", "an election's leader").await.is_some() {
                self.lose_response().await;
            }
            return;
        }
        if self.rpc.method == Method::KeepAlive {
            if let Some(LeaseKeepAliveResponse { header, id, ttl }) = codec.decode(message) {
                injector.record(|recorder, now| {
                    recorder.show(server, header.map_or(0, |it| it.revision));
                    recorder.renew(now, id, ttl);
                });
            }
            return;
        }
        let Some(response) = codec.decode::<WatchResponse>(message) else { return };
        let revision = response.header.map_or(0, |header| header.revision);
        let index = self.watches.lock().resolve(&response);
        if let Some(index) = index
            && !response.events.is_empty()
        {
            injector.hold_first_events(index, || self.watches.lock().unconfirmed.is_empty()).await;
            self.on_events(index).await;
        }
        injector.record(|recorder, now| {
            recorder.show(server, revision);
            let Some(index) = index else { return };
            recorder.deliver(now, index, &response.events);
            if response.compact_revision > 0 {
                recorder.end_watch(now, index, WatchEnd::Compacted(response.compact_revision));
            } else if response.canceled {
                recorder.end_watch(now, index, WatchEnd::Broken);
            } else if let Some(watch) = recorder.watch(index)
                && response.created
            {
                watch.created = Some((now, revision));
            }
        });
        let ambush = index.and_then(|index| self.watches.lock().ambushes.remove(&index));
        if let Some((fault, range)) = ambush {
            injector.break_watch(fault, range, self.ended.clone());
            self.ended.cancel();
        }
    }

    /// Injects the faults of a response with events. Never returns if that response is lost.
    async fn on_events(&self, index: usize) {
        let injector = &self.connection.injector;
        let range = injector.record(|recorder, _| Some(recorder.watch(index)?.range.clone()));
        let Some(range) = range else { return };
        let text = format!("an event of {range}");
        if let Some(fault) = self.take_event_fault(&range.start, &text).await {
            injector.remember_disturbed(fault, &range, true);
            self.lose_response().await;
        }
    }

    /// Counts an event, and returns the fault that loses it.
    async fn take_event_fault(&self, key: &[u8], text: &str) -> Option<RequestFault> {
        let injector = &self.connection.injector;
        let sender = self.connection.sender;
        // Each new counter prolongs the run.
        if !injector.schedule.lock().has_trigger(Trigger::Event) {
            return None;
        }
        let due = injector.count(&[Trigger::Event], sender, key);
        injector.before_request(&due, sender, text).await;
        let fault = injector.take(&due, |it| *it == Effect::LoseResponse)?;
        injector.report(&fault, &format!("breaks the stream before {text}"));
        Some(fault)
    }

    /// Breaks the stream, and never returns.
    async fn lose_response(&self) {
        self.ended.cancel();
        pending().await
    }

    /// Records that the stream ended without the program cancelling it.
    fn on_break(&self) {
        self.end_watches(WatchEnd::Broken);
        let leases = std::mem::take(&mut *self.leases.lock());
        self.connection.injector.record(|recorder, now| {
            leases.into_iter().for_each(|id| recorder.interrupt_renewal(now, id));
        });
    }

    fn end_watches(&self, end: WatchEnd) {
        let Watches { unconfirmed, by_id, .. } = std::mem::take(&mut *self.watches.lock());
        self.end(by_id.into_values().chain(unconfirmed), end);
    }

    fn end(&self, indexes: impl IntoIterator<Item = usize>, end: WatchEnd) {
        self.connection.injector.record(|recorder, now| {
            indexes.into_iter().for_each(|index| recorder.end_watch(now, index, end));
        });
    }
}

impl Drop for Relay {
    /// Either the program has closed its connection, or the proxy has because the server is gone.
    fn drop(&mut self) {
        if self.connection.upstream_lost.is_cancelled() {
            self.on_break();
        } else {
            self.end_watches(WatchEnd::Cancelled);
        }
    }
}

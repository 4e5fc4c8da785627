//! Relays requests that have a single response, and injects their faults.

use std::{convert::Infallible, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited, StreamBody};
use hyper::{
    HeaderMap,
    body::{Frame, Incoming},
    http::{request, response},
};
use kvraft_proto::etcdserverpb::{
    RangeRequest, RangeResponse, response_op::Response as OperationResult,
};
use tokio::sync::oneshot;
use tonic::body::Body;

use super::{
    connection::{Connection, remove_framing, unavailable},
    recorder::HeldLock,
    schedule::Due,
    summary::{Request, Response},
    wire::{MESSAGE_SIZE_BYTES_MAX, Method, Rpc},
};
use crate::{
    findings::{keys::KeyRange, log::Call},
    plan::requests::{Effect, Trigger},
};

/// The longest delay of a blind retry, during which another client may write its key.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(700);

/// etcd's error for a write that it may still apply.
const TIMEOUT_MESSAGE: &str = "etcdserver: request timed out";

/// A complete response of a server.
struct BufferedResponse {
    head: response::Parts,
    body: Bytes,
    trailers: Option<HeaderMap>,
}

impl BufferedResponse {
    fn is_success(&self) -> bool {
        let status = self.trailers.as_ref().unwrap_or(&self.head.headers).get("grpc-status");
        self.head.status.is_success() && status.is_none_or(|code| code == "0")
    }

    fn into_response(mut self) -> hyper::Response<Body> {
        remove_framing(&mut self.head.headers);
        let body = match self.trailers {
            None => Body::new(Full::new(self.body)),
            Some(trailers) => {
                let frames = [Frame::data(self.body), Frame::trailers(trailers)];
                Body::new(StreamBody::new(futures::stream::iter(frames.map(Ok::<_, Infallible>))))
            }
        };
        hyper::Response::from_parts(self.head, body)
    }
}

async fn read(body: Incoming) -> Result<(Bytes, Option<HeaderMap>)> {
    let collected = Limited::new(body, MESSAGE_SIZE_BYTES_MAX).collect().await;
    let collected = collected.map_err(|error| anyhow!(error))?;
    let trailers = collected.trailers().cloned();
    Ok((collected.to_bytes(), trailers))
}

async fn exchange(
    connection: &Connection,
    head: &request::Parts,
    body: Bytes,
) -> Result<BufferedResponse> {
    let request = hyper::Request::from_parts(head.clone(), Body::new(Full::new(body)));
    let (head, body) = connection.send(request).await?.into_parts();
    let (body, trailers) = read(body).await?;
    Ok(BufferedResponse { head, body, trailers })
}

/// Relays a response that the proxy cannot record. If it reports success, the log would be
/// incomplete, so recording stops.
fn pass_on(connection: &Connection, response: BufferedResponse) -> hyper::Response<Body> {
    if response.is_success() {
        connection.injector.record(|it, now| it.stop(now, "the proxy could not decode a message"));
    }
    response.into_response()
}

pub(super) async fn relay(
    connection: Arc<Connection>,
    rpc: Rpc,
    request: hyper::Request<Incoming>,
) -> Result<hyper::Response<Body>> {
    let injector = &connection.injector;
    let sender = connection.sender;
    let (mut head, body) = request.into_parts();
    remove_framing(&mut head.headers);
    let (body, _) = read(body).await?;
    let Some(request) = Request::decode(&rpc, &body) else {
        return Ok(pass_on(&connection, exchange(&connection, &head, body).await?));
    };
    let call = request.summarize(None);
    let (lock, is_retry, index) = injector.record(|recorder, now| {
        let lock = recorder.held_lock(sender.process, &call);
        let is_retry = recorder.take_retry(&call);
        (lock, is_retry, recorder.add_call(now, sender, call.clone()))
    });
    let mut triggers = request.triggers(&call, lock.is_some());
    if injector.record(|recorder, _| recorder.write_back(index).is_some()) {
        triggers.push(Trigger::WriteBack);
    }
    let due = injector.count(&triggers, sender, call.first_key());
    injector.before_request(&due, sender, &call.text).await;
    injector.hold_rival(sender, &call).await;
    if let Some((key, lease)) = call.claim.clone() {
        injector.on_campaign(sender, key, lease, &call.text).await;
    }
    if is_retry {
        let key = KeyRange::new(call.first_key(), &[]);
        injector.hold_retry(sender, &key, RETRY_DELAY_MAX).await;
    }
    let admitted = Admitted { rpc, head, body, request, index, due };
    let may_revoke = lock.is_some_and(|lock| lock.is_critical);
    match lock.filter(|lock| injector.expire_lease(&admitted.due, sender, lock.lease, may_revoke)) {
        Some(lock) => admitted.outlast(connection, lock, call).await,
        None => {
            injector.hold_write_back(&admitted.due, sender, index).await;
            admitted.complete(&connection).await
        }
    }
}

/// A recorded request that has not been sent to the server yet.
struct Admitted {
    rpc: Rpc,
    head: request::Parts,
    body: Bytes,
    request: Request,
    /// The request's index in the log.
    index: usize,
    due: Due,
}

impl Admitted {
    /// Delays a write until its lock has passed to the next holder. To the servers, this looks as
    /// if the lock holder had paused just before its write.
    async fn outlast(
        self,
        connection: Arc<Connection>,
        lock: HeldLock,
        call: Call,
    ) -> Result<hyper::Response<Body>> {
        let (result, receiver) = oneshot::channel();
        // A client's timeout does not stop a write that is under way, so use a separate task.
        Arc::clone(&connection.injector).tasks.spawn(async move {
            let injector = &connection.injector;
            injector.await_successor(connection.sender, lock.lease, call.first_key()).await;
            injector.record(|it, _| it.call(self.index).map(|it| it.is_delayed_past_expiry = true));
            if result.is_closed() && !lock.is_critical {
                return;
            }
            drop(result.send(async { self.complete(&connection.reopen().await?).await }.await));
        });
        receiver.await?
    }

    /// Sends the request, and injects the faults that affect its response.
    async fn complete(self, connection: &Connection) -> Result<hyper::Response<Body>> {
        let Self { rpc, head, body, request, index, due } = self;
        let injector = &connection.injector;
        let sender = connection.sender;
        let range = if rpc.method == Method::Range { request.as_range() } else { None };
        let relayed = match read_stale(connection, &rpc, &head, range, &due).await {
            Some(stale) => stale,
            // These calls wait for other clients by design.
            None if matches!(rpc.method, Method::Lock | Method::Campaign) => {
                exchange(connection, &head, body).await?
            }
            None => {
                injector.await_server(sender.process, exchange(connection, &head, body)).await?
            }
        };
        let response = relayed.is_success().then(|| Response::decode(&rpc, &relayed.body));
        let Some(response) = response.flatten() else { return Ok(pass_on(connection, relayed)) };
        if let (Some(range), Some(OperationResult::ResponseRange(found))) =
            (range, &response.result)
        {
            let keys = KeyRange::new(&range.key, &range.range_end);
            if found.kvs.iter().any(|pair| injector.is_writable(&pair.key))
                && let Some(fault) = injector.take(&due, |it| *it == Effect::Write)
            {
                injector.rewrite(&fault, &keys).await;
            }
            injector.await_change(&due, sender, &keys, response.revision).await;
        }
        let mut call = request.summarize(Some(&response));
        let reply = call.reply.as_mut().context("the summary lacks the response")?;
        let has_effect = reply.has_written || response.granted.is_some();
        let loss = has_effect.then(|| injector.take(&due, |it| *it == Effect::LoseResponse));
        let loss = loss.flatten().inspect(|fault| injector.report(fault, &call.text));
        reply.is_lost = loss.is_some();
        injector.record(|recorder, now| {
            call.reply.iter_mut().for_each(|reply| reply.at = now);
            recorder.answer(now, index, call);
            recorder.show(sender.server, response.revision);
            if let Some((id, ttl)) = response.granted {
                recorder.grant(now, sender.process, id, ttl);
            }
        });
        Ok(match loss {
            Some(_) => unavailable(rpc.is_grpc(), TIMEOUT_MESSAGE),
            None => relayed.into_response(),
        })
    }
}

/// If a `stale` fault is due, answers a read as if the server had applied nothing since its last
/// response.
async fn read_stale(
    connection: &Connection,
    rpc: &Rpc,
    head: &request::Parts,
    range: Option<&RangeRequest>,
    due: &Due,
) -> Option<BufferedResponse> {
    let injector = &connection.injector;
    let range = range.filter(|it| it.serializable && it.revision == 0)?;
    let (revision, newest) =
        injector.record(|it, _| (it.shown_by(connection.sender.server), it.revision_seen()));
    if revision >= newest {
        return None;
    }
    let keys = KeyRange::new(&range.key, &range.range_end);
    let fault = injector.take(due, |it| *it == Effect::Stale);
    if fault.is_none() && !injector.is_lagging(due, &keys, revision).await {
        return None;
    }
    let body = rpc.requests.encode(&RangeRequest { revision, ..range.clone() })?;
    // This fails if the revision is compacted. The caller then sends the original request.
    let stale = exchange(connection, head, body).await.ok().filter(BufferedResponse::is_success)?;
    let mut response: RangeResponse = rpc.responses.decode(&stale.body)?;
    response.header.as_mut()?.revision = revision;
    if let Some(fault) = fault {
        injector
            .report(&fault, &format!("reads {keys} at revision {revision} instead of {newest}"));
    }
    Some(BufferedResponse { body: rpc.responses.encode(&response)?, ..stale })
}

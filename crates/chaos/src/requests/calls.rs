//! Relays requests that have a single response, and injects their faults.

use std::{convert::Infallible, time::Duration};

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited, StreamBody};
use hyper::{
    HeaderMap,
    body::{Frame, Incoming},
    http::{request, response},
};
use kvraft_proto::etcdserverpb::{RangeRequest, RangeResponse};
use tonic::body::Body;

use super::{
    connection::{Connection, remove_framing, unavailable},
    plan::{Due, Effect},
    summary::{Request, Response},
    wire::{MESSAGE_SIZE_BYTES_MAX, Method, Rpc},
};
use crate::findings::log::KeyRange;

/// How much longer a lock holder's write is delayed after its lease has expired, so that the next
/// holder can acquire the lock and write first.
const SUCCESSOR_TIME: Duration = Duration::from_millis(500);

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

pub(super) async fn relay(
    connection: &Connection,
    rpc: &Rpc,
    request: hyper::Request<Incoming>,
) -> Result<hyper::Response<Body>> {
    let (injector, server) = (&connection.injector, connection.server);
    let (mut head, body) = request.into_parts();
    remove_framing(&mut head.headers);
    let (body, _) = read(body).await?;
    let skip = |response: BufferedResponse| {
        if response.is_success() {
            injector.record(|it, now| it.stop(now, "the proxy could not decode a message"));
        }
        Ok(response.into_response())
    };
    let Some(request) = Request::decode(rpc, &body) else {
        return skip(exchange(connection, &head, body).await?);
    };
    let (index, due) = admit(connection, &request).await;
    let range = request.as_range().filter(|_| rpc.method == Method::Range);
    let relayed = match read_stale(connection, rpc, &head, range, &due).await {
        Some(stale) => stale,
        None => exchange(connection, &head, body).await?,
    };
    let response = relayed.is_success().then(|| Response::decode(rpc, &relayed.body)).flatten();
    let Some(response) = response else { return skip(relayed) };
    let mut call = request.summarize(Some(&response));
    if let Some(range) = range
        && response.keys.iter().any(|key| injector.is_writable(key))
        && let Some(fault) = injector.take(&due, |it| *it == Effect::Write)
    {
        injector.rewrite(&fault, &KeyRange::new(&range.key, &range.range_end)).await;
    }
    let reply = call.reply.as_mut().context("the summary lacks the response")?;
    let loss = reply.has_written.then(|| injector.take(&due, |it| *it == Effect::LoseResponse));
    let loss = loss.flatten().inspect(|fault| injector.report(fault, &call.text));
    reply.is_lost = loss.is_some();
    injector.record(|recorder, now| {
        call.reply.iter_mut().for_each(|reply| reply.at = now);
        recorder.answer(now, index, call);
        recorder.show(server, response.revision);
        if let Some((id, ttl)) = response.granted {
            recorder.grant(now, id, ttl);
        }
    });
    Ok(if loss.is_some() {
        unavailable(rpc.is_grpc(), TIMEOUT_MESSAGE)
    } else {
        relayed.into_response()
    })
}

/// Records a request, and injects the faults that precede it. Returns its index in the log.
async fn admit(connection: &Connection, request: &Request) -> (usize, Due) {
    let (injector, call) = (&connection.injector, request.summarize(None));
    let lock_lease = injector.recorder.lock().lock_lease();
    let due = injector.count(&request.triggers(&call, lock_lease.is_some()));
    let text = call.text.clone();
    let index = injector.record(|recorder, now| recorder.add_call(now, connection.server, call));
    injector.before_request(&due, &text).await;
    // Delay the write until the lock's lease has expired. To the servers, this looks as if the lock
    // holder had paused just before its write.
    if let Some(lease) = lock_lease
        && injector.expire_lease(&due, lease)
    {
        injector.wait_for_lease(lease).await;
        tokio::time::sleep(SUCCESSOR_TIME).await;
        if let Some(call) = injector.recorder.lock().call(index) {
            call.is_delayed_past_expiry = true;
        }
    }
    (index, due)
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
    let (injector, range) = (&connection.injector, range.filter(|it| it.revision == 0)?);
    let (revision, newest) =
        injector.record(|it, _| (it.shown_by(connection.server), it.revision_seen()));
    let fault = (revision < newest).then(|| injector.take(due, |it| *it == Effect::Stale))??;
    let body = rpc.requests.encode(&RangeRequest { revision, ..range.clone() })?;
    // This fails if the revision is compacted. The caller then sends the original request.
    let stale = exchange(connection, head, body).await.ok().filter(BufferedResponse::is_success)?;
    let mut response: RangeResponse = rpc.responses.decode(&stale.body)?;
    response.header.as_mut()?.revision = revision;
    let keys = KeyRange::new(&range.key, &range.range_end);
    injector.report(&fault, &format!("reads {keys} at revision {revision} instead of {newest}"));
    Some(BufferedResponse { body: rpc.responses.encode(&response)?, ..stale })
}

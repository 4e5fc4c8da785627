//! Detects the protocol of each client connection and serves it.
//!
//! Invariants:
//! - one connection never delays another;
//! - at shutdown, no new connections are accepted, and in-flight requests are completed.

mod closing;
mod half_close;
mod http2;
mod ping_ack;
mod pings;
mod repoll;
mod streamed;
mod write_buffer;

use std::{convert::Infallible, io::ErrorKind, sync::Arc, time::Duration};

use futures::{FutureExt as _, Stream, StreamExt as _};
use hyper::{body::Incoming, rt::Timer, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::JoinSet,
};
use tokio_util::{io::InspectWriter, sync::CancellationToken};
use tonic::{
    body::Body,
    codegen::http::{Method, Request, Response, StatusCode},
};

pub use http2::CLIENT_STREAMS_MAX;

use self::{
    closing::{Closing, ClosingLog},
    half_close::EofGate,
};
use super::{Endpoint, accept::Connection, gateway, web_guard::WebGuard};
use crate::api::dispatch::Dispatcher;

/// Serves until shutdown, then waits for in-flight requests. Dropping the future aborts them.
pub(in crate::api) async fn serve(
    connections: impl Stream<Item = Connection>,
    endpoint: Endpoint,
    stopping: CancellationToken,
) {
    let serve = |connection| serve_client(connection, endpoint.clone(), stopping.clone());
    spawn_each(connections, serve, &stopping).await;
}

/// Serves a metrics port, which offers only [`gateway::probe`].
pub(in crate::api) async fn serve_probes(
    connections: impl Stream<Item = Connection>,
    dispatcher: Dispatcher,
    guard: Arc<WebGuard>,
    stopping: CancellationToken,
) {
    let probe = move |request: Request<Body>| {
        let dispatcher = dispatcher.clone();
        async move { gateway::probe(&dispatcher, request).await }
    };
    let serve =
        |connection| serve_http(connection, Arc::clone(&guard), probe.clone(), stopping.clone());
    spawn_each(connections, serve, &stopping).await;
}

/// Serves a port of a server that has no replica yet, until the future is dropped.
pub(in crate::api) async fn serve_unready(
    connections: impl Stream<Item = Connection>,
    guard: Arc<WebGuard>,
    reason: &'static str,
) {
    let never = CancellationToken::new();
    let probe = move |request| std::future::ready(respond_unready(&request, reason));
    let serve = |connection| serve_http(connection, Arc::clone(&guard), probe, never.clone());
    spawn_each(connections, serve, &never).await;
}

/// Passes liveness probes, so that a supervisor does not end a long adoption or restore.
fn respond_unready(request: &Request<Body>, reason: &str) -> Response<Body> {
    let content_type = request.headers().get("content-type");
    if content_type.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc")) {
        return tonic::Status::unavailable(format!("not ready: {reason}")).into_http();
    }
    let path = request.uri().path();
    let query = request.uri().query().unwrap_or_default();
    let (status, text) = match path {
        _ if path.starts_with("/livez") => (StatusCode::OK, "ok\n".to_owned()),
        "/health" if query.contains("serializable=true") => {
            (StatusCode::OK, r#"{"health":"true","reason":""}"#.to_owned())
        }
        "/health" => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!(r#"{{"health":"false","reason":"{reason}"}}"#),
        ),
        // Patroni retries only a JSON error with gRPC's code for `UNAVAILABLE`.
        _ if path.starts_with("/v3") => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!(r#"{{"error":"{reason}","code":14,"message":"{reason}"}}"#),
        ),
        _ => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
    };
    let mut response = Response::new(Body::new(text));
    *response.status_mut() = status;
    response
}

/// Serves each connection in a task of its own until shutdown, and then waits for these tasks.
async fn spawn_each<F: Future<Output = Result<(), Closing>> + Send + 'static>(
    connections: impl Stream<Item = Connection>,
    serve: impl Fn(Connection) -> F,
    stopping: &CancellationToken,
) {
    let mut connections = Box::pin(connections);
    let mut tasks = JoinSet::new();
    let mut log = ClosingLog::default();
    loop {
        tokio::select! {
            Some(connection) = connections.next() => {
                let address = Arc::clone(connection.client.address());
                tasks.spawn(serve(connection).map(|ended| (address, ended)));
            }
            // A panic in the task would have ended the process.
            Some(ended) = tasks.join_next() => if let Ok((address, Err(closing))) = ended {
                log.log(&address, &closing);
            },
            () = stopping.cancelled() => break,
        }
    }
    // Closes the ports.
    drop(connections);
    while tasks.join_next().await.is_some() {}
}

/// Waits for the client's first bytes. Returns `None` if the server stops before.
async fn detect_http2(
    connection: &mut Connection,
    stopping: &CancellationToken,
) -> Result<Option<bool>, Closing> {
    let detected = stopping.run_until_cancelled(connection.stream.detect_http2()).await;
    detected.transpose().map_err(|error| match error.kind() {
        ErrorKind::TimedOut => Closing::Idle,
        // A failed TLS handshake is logged already.
        _ => Closing::from(&error),
    })
}

async fn serve_client(
    mut connection: Connection,
    mut endpoint: Endpoint,
    stopping: CancellationToken,
) -> Result<(), Closing> {
    let Some(is_http2) = detect_http2(&mut connection, &stopping).await? else { return Ok(()) };
    let Connection { stream, client, meter, permit: _permit } = connection;
    endpoint.dispatcher = endpoint.dispatcher.for_client(client);
    let stream = endpoint.dispatcher.state().edge.metrics.count_traffic(stream.into_duplex());
    let account = Arc::clone(&endpoint.dispatcher.account);
    let stream = InspectWriter::new(stream, |sent| account.outgoing.on_transferred(sent.len()));
    if is_http2 {
        return http2::serve(stream, meter, endpoint, stopping).await;
    }
    // Boxed, so that the tasks of HTTP/2 connections stay small.
    let serving = Box::pin(serve_http1(stream, move |it| endpoint.clone().serve(it), stopping));
    tokio::select! {
        ended = serving => Ok(ended?),
        held_bytes = account.eviction() => Err(Closing::Evicted { held_bytes }),
    }
}

/// Serves plain requests in any version of HTTP.
async fn serve_http<F: Future<Output = Response<Body>> + Send + 'static>(
    mut connection: Connection,
    guard: Arc<WebGuard>,
    probe: impl Fn(Request<Body>) -> F,
    stopping: CancellationToken,
) -> Result<(), Closing> {
    let Some(is_http2) = detect_http2(&mut connection, &stopping).await? else { return Ok(()) };
    let Connection { stream, client, permit: _permit, .. } = connection;
    let probe = move |request: Request<Body>| {
        let admitted = guard.admit(&request, client.is_secure());
        let admitted = admitted.map(|origin| (origin, probe(request)));
        async move {
            match admitted {
                Ok((origin, response)) => origin.share(response.await),
                Err(forbidden) => forbidden.into_response(),
            }
        }
    };
    if !is_http2 {
        return Ok(serve_http1(stream.into_duplex(), probe, stopping).await?);
    }
    let service = service_fn(move |request: Request<Incoming>| {
        probe(request.map(Body::new)).map(Ok::<_, Infallible>)
    });
    let settings = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    tokio::select! {
        ended = settings.serve_connection(TokioIo::new(stream.into_duplex()), service) => Ok(ended?),
        () = stopping.cancelled() => Ok(()),
    }
}

async fn serve_http1<F: Future<Output = Response<Body>>>(
    connection: impl AsyncRead + AsyncWrite + Unpin,
    handle: impl Fn(Request<Body>) -> F,
    stopping: CancellationToken,
) -> Result<(), hyper::Error> {
    let gate = EofGate::default();
    let connection = gate.wrap(connection);
    let closed = &CancellationToken::new();
    let service = service_fn(move |request: Request<Incoming>| {
        // Allow a half-close except for gateway calls (POST), which may run indefinitely.
        let guard = (request.method() != Method::POST).then(|| gate.hold());
        let response = handle(request.map(Body::new));
        async move {
            let _guard = guard;
            let response = response.await;
            if response.extensions().get::<gateway::CloseConnection>().is_some() {
                closed.cancel();
                return std::future::pending().await;
            }
            Ok::<_, Infallible>(response)
        }
    });
    let serving = http1_settings(TokioTimer::new());
    let mut serving = std::pin::pin!(serving.serve_connection(TokioIo::new(connection), service));
    let until_shutdown = async {
        tokio::select! {
            ended = &mut serving => return ended,
            () = stopping.cancelled() => serving.as_mut().graceful_shutdown(),
        }
        serving.await
    };
    closed.run_until_cancelled(until_shutdown).await.unwrap_or(Ok(()))
}

/// Timeout for reading request headers, as in etcd. It also acts as the idle timeout.
const HEADER_TIME_MAX: Duration = Duration::from_secs(5 * 60);

fn http1_settings(timer: impl Timer + Send + Sync + 'static) -> http1::Builder {
    let mut settings = http1::Builder::new();
    settings.timer(timer).header_read_timeout(HEADER_TIME_MAX);
    settings
}

#[cfg(test)]
mod tests;

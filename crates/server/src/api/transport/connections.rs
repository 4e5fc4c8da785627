//! Detects the protocol of each client connection and serves it.
//!
//! Invariants:
//! - one connection never delays another;
//! - at shutdown, no new connections are accepted, and in-flight requests are completed.

mod half_close;
mod http2;
mod streamed;
mod write_buffer;

use std::{convert::Infallible, time::Duration};

use futures::{Stream, StreamExt as _};
use hyper::{body::Incoming, rt::Timer, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::watch,
    task::JoinSet,
};
use tonic::{
    body::Body,
    codegen::{
        Service as _,
        http::{Method, Request, Response},
    },
};

pub use http2::CLIENT_STREAMS_MAX;

use self::half_close::EofGate;
use super::{authority::Lenient, gateway};
use crate::api::services::Front;

type Connection = Lenient<kvraft_tls::Stream>;

/// Serves until shutdown, then waits for in-flight requests. Dropping the future aborts them.
pub(crate) async fn serve(
    connections: impl Stream<Item = Connection>,
    front: Front,
    stopping: watch::Receiver<bool>,
) {
    let serve = |connection| serve_one(connection, front.clone(), stopping.clone());
    accept(connections, stopping.clone(), serve).await;
}

/// Serves a metrics port, which offers only [`gateway::probe`].
pub(crate) async fn serve_probes(
    connections: impl Stream<Item = Connection>,
    front: Front,
    stopping: watch::Receiver<bool>,
) {
    let serve = |connection| serve_prober(connection, front.clone(), stopping.clone());
    accept(connections, stopping.clone(), serve).await;
}

async fn accept<F: Future<Output = ()> + Send + 'static>(
    connections: impl Stream<Item = Connection>,
    mut stopped: watch::Receiver<bool>,
    serve: impl Fn(Connection) -> F,
) {
    let mut served = JoinSet::new();
    {
        let mut connections = std::pin::pin!(connections);
        loop {
            tokio::select! {
                Some(connection) = connections.next() => {
                    served.spawn(serve(connection));
                }
                // A panic in the task would have ended the process.
                Some(_) = served.join_next() => {}
                _ = stopped.wait_for(|stop| *stop) => break,
            }
        }
    }
    while served.join_next().await.is_some() {}
}

async fn serve_one(mut connection: Connection, front: Front, mut stopping: watch::Receiver<bool>) {
    let Some(is_http2) = speaks_http2(&mut connection, &mut stopping).await else { return };
    let front = front.of_client(connection.client_name());
    let connection = front.edge().metrics.counted(connection);
    let ended = match is_http2 {
        true => http2::serve(connection, front, stopping).await.map_err(anyhow::Error::from),
        false => {
            let answer = move |request| front.clone().call(request);
            serve_http1(connection, answer, stopping).await.map_err(anyhow::Error::from)
        }
    };
    if let Err(error) = ended {
        tracing::debug!("a client's connection has ended: {error:#}");
    }
}

async fn serve_prober(
    mut connection: Connection,
    front: Front,
    mut stopping: watch::Receiver<bool>,
) {
    let Some(is_http2) = speaks_http2(&mut connection, &mut stopping).await else { return };
    let answer = move |request| {
        let front = front.clone();
        async move { Ok::<_, Infallible>(gateway::probe(front, request).await) }
    };
    let ended = if is_http2 {
        let service = service_fn(move |request: Request<Incoming>| answer(request.map(Body::new)));
        let settings = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::select! {
            ended = settings.serve_connection(TokioIo::new(connection), service) => ended,
            _ = stopping.wait_for(|stop| *stop) => Ok(()),
        }
    } else {
        serve_http1(connection, answer, stopping).await
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection to the metrics port has failed");
    }
}

/// `None`: the connection has failed, or the server is stopping.
async fn speaks_http2(
    connection: &mut Connection,
    stopping: &mut watch::Receiver<bool>,
) -> Option<bool> {
    tokio::select! {
        is_http2 = connection.speaks_http2() => is_http2.ok(),
        _ = stopping.wait_for(|stop| *stop) => None,
    }
}

async fn serve_http1<F: Future<Output = Result<Response<Body>, Infallible>>>(
    connection: impl AsyncRead + AsyncWrite + Unpin,
    answer: impl Fn(Request<Body>) -> F,
    mut stopping: watch::Receiver<bool>,
) -> Result<(), hyper::Error> {
    let gate = EofGate::default();
    let connection = gate.wrap(connection);
    let service = service_fn(move |request: Request<Incoming>| {
        // Only gateway calls use POST. Every other request is answered within a bounded time.
        let guard = (request.method() != Method::POST).then(|| gate.hold());
        let answering = answer(request.map(Body::new));
        async move {
            let _guard = guard;
            answering.await
        }
    });
    let serving = http1_settings(TokioTimer::new());
    let mut serving = std::pin::pin!(serving.serve_connection(TokioIo::new(connection), service));
    tokio::select! {
        ended = &mut serving => return ended,
        _ = stopping.wait_for(|stop| *stop) => serving.as_mut().graceful_shutdown(),
    }
    serving.await
}

/// As in etcd. It also applies to an idle connection, which is waiting for headers.
const HEADER_TIME_MAX: Duration = Duration::from_secs(5 * 60);

fn http1_settings(timer: impl Timer + Send + Sync + 'static) -> http1::Builder {
    let mut settings = http1::Builder::new();
    settings.timer(timer).header_read_timeout(HEADER_TIME_MAX);
    settings
}

#[cfg(test)]
mod tests;

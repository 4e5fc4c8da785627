//! Relays the HTTP/1 and HTTP/2 connections of a program, each over its own upstream connection.

use std::{
    net::SocketAddr,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::{Context as _, Result};
use futures::{FutureExt as _, future::BoxFuture};
use hyper::{
    HeaderMap, Request, Response, StatusCode, Uri, body::Incoming, client, header, server,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use kvraft_net::authority::AuthorityRewriter;
use tokio::{net::TcpStream, sync::Mutex};
use tokio_util::sync::CancellationToken;
use tonic::{Status, body::Body};

use super::{
    calls,
    injector::Injector,
    streams,
    wire::{self, Method, Rpc},
};
use crate::{cluster::links::Route, findings::log::Sender};

/// The time that a connection may stay silent before its first request.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(600);

/// The HTTP/2 connection's flow-control window. It is large enough that streams which the program
/// does not read cannot block its other streams.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// Maximum number of HTTP/2 streams that the program may reset before the proxy accepts them.
const EARLY_RESET_COUNT_MAX: usize = 10_000;

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

enum Upstream {
    Http1(Mutex<client::conn::http1::SendRequest<Body>>),
    Http2(client::conn::http2::SendRequest<Body>),
}

/// A connection from the program under test, paired with the proxy's connection to the server.
pub(super) struct Connection {
    pub(super) injector: Arc<Injector>,
    pub(super) sender: Sender,
    /// Cancelled before the proxy closes an HTTP/2 connection because its server is gone.
    pub(super) upstream_lost: CancellationToken,
    address: SocketAddr,
    upstream: Upstream,
}

pub(super) async fn accept(injector: Arc<Injector>, route: Route) {
    loop {
        let Ok((stream, _)) = route.listener.accept().await else {
            // The process may have run out of file descriptors.
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let shared = Arc::clone(&injector);
        let server = route.server;
        let address = route.upstream;
        injector.tasks.spawn(async move {
            let connection = shared.connection_count.fetch_add(1, Ordering::Relaxed);
            let sender = Sender { process: shared.identify(&stream).await, connection, server };
            // Faults break connections routinely, and the program sees them close.
            relay(&shared, sender, stream, address).await.ok();
        });
    }
}

/// Opens a connection to a server. The returned future drives it until it closes.
async fn dial(
    injector: &Injector,
    outgoing: TcpStream,
    is_http2: bool,
) -> Result<(Upstream, BoxFuture<'static, hyper::Result<()>>)> {
    outgoing.set_nodelay(true)?;
    if is_http2 {
        let mut client = client::conn::http2::Builder::new(injector.tasks.clone());
        client.initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let (sender, driver) = client.handshake(TokioIo::new(outgoing)).await?;
        return Ok((Upstream::Http2(sender), driver.boxed()));
    }
    let (sender, driver) = client::conn::http1::handshake(TokioIo::new(outgoing)).await?;
    Ok((Upstream::Http1(Mutex::new(sender)), driver.boxed()))
}

/// Serves a connection until either end closes it.
async fn relay(
    injector: &Arc<Injector>,
    sender: Sender,
    stream: TcpStream,
    address: SocketAddr,
) -> Result<()> {
    let outgoing = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let mut stream = AuthorityRewriter::new(stream, FIRST_BYTE_TIMEOUT);
    let is_http2 = stream.detect_http2().await?;
    let incoming = TokioIo::new(stream.into_duplex());
    let (upstream, driver) = dial(injector, outgoing, is_http2).await?;
    let lost = CancellationToken::new();
    let shared = Arc::clone(injector);
    let upstream_lost = lost.clone();
    let connection =
        Arc::new(Connection { injector: shared, sender, upstream_lost, address, upstream });
    let service = service_fn(move |request| Arc::clone(&connection).serve(request).boxed());
    if is_http2 {
        let serving = server::conn::http2::Builder::new(injector.tasks.clone())
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_concurrent_streams(None)
            .max_pending_accept_reset_streams(EARLY_RESET_COUNT_MAX)
            .serve_connection(incoming, service);
        let ended = tokio::select! {
            biased;
            ended = driver.inspect(|_| lost.cancel()) => ended,
            ended = serving => ended,
        };
        // Clients of the JSON gateway close connections routinely, but a gRPC client is done.
        if !lost.is_cancelled() {
            injector.record(|recorder, now| recorder.close(now, sender.connection));
        }
        return Ok(ended?);
    }
    let mut serving = pin!(server::conn::http1::Builder::new().serve_connection(incoming, service));
    tokio::select! {
        ended = serving.as_mut() => return Ok(ended?),
        // A server may close the connection right after a response, which must still be relayed.
        _ = driver => serving.as_mut().graceful_shutdown(),
    }
    Ok(serving.await?)
}

impl Connection {
    /// Relays one request. An error closes an HTTP/1 connection.
    async fn serve(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<Body>> {
        self.injector.request_count.fetch_add(1, Ordering::Relaxed);
        let is_grpc = wire::is_grpc(&request);
        let response = match Rpc::find(request.uri().path(), is_grpc) {
            Some(rpc)
                if matches!(rpc.method, Method::Observe | Method::Watch | Method::KeepAlive) =>
            {
                streams::relay(self, rpc, request).await
            }
            Some(rpc) => calls::relay(self, rpc, request).await,
            None => self.send(request.map(Body::new)).await.map(|it| it.map(Body::new)),
        };
        match response {
            // gRPC reports a broken connection with this code.
            Err(error) if is_grpc => Ok(unavailable(true, &format!("{error:#}"))),
            response => response,
        }
    }

    /// Opens another connection to the same server, which outlives the program's.
    pub(super) async fn reopen(&self) -> Result<Self> {
        let Self { sender, address, .. } = *self;
        let is_http2 = matches!(self.upstream, Upstream::Http2(_));
        let outgoing = TcpStream::connect(address).await?;
        let (upstream, driver) = dial(&self.injector, outgoing, is_http2).await?;
        self.injector.tasks.spawn(driver);
        let injector = Arc::clone(&self.injector);
        let upstream_lost = CancellationToken::new();
        Ok(Self { injector, sender, upstream_lost, address, upstream })
    }

    pub(super) async fn send(&self, mut request: Request<Body>) -> Result<Response<Incoming>> {
        Ok(match &self.upstream {
            Upstream::Http1(sender) => {
                let mut sender = sender.lock().await;
                sender.ready().await?;
                sender.send_request(request).await?
            }
            Upstream::Http2(sender) => {
                // The program's request may lack an authority.
                let path = request.uri().path_and_query().context("the request has no path")?;
                let uri = Uri::builder().scheme("http").authority(self.address.to_string());
                *request.uri_mut() = uri.path_and_query(path.clone()).build()?;
                sender.clone().send_request(request).await?
            }
        })
    }
}

/// An error response after which a write may or may not have been applied.
pub(super) fn unavailable(is_grpc: bool, message: &str) -> Response<Body> {
    let status = Status::unavailable(message);
    if is_grpc {
        return status.into_http();
    }
    let code = i32::from(status.code());
    let json = serde_json::json!({ "error": message, "code": code, "message": message });
    let mut response = Response::new(Body::new(json.to_string()));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    let content = header::HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, content);
    response
}

/// Lets the HTTP library choose the framing of a body whose size may have changed.
pub(super) fn remove_framing(headers: &mut HeaderMap) {
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::TRANSFER_ENCODING);
}

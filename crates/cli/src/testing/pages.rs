//! The web server of `kvraft sim --ui` and `kvraft tour`.
//!
//! One thread owns each simulation, and connection handlers send requests to that thread. The
//! page requests an update only after painting the previous one, so a slow browser skips frames
//! instead of lagging.
//!
//! Invariants:
//! - the server listens on loopback only and rejects other host names, so that other websites
//!   cannot reach it;
//! - no input terminates the server: invalid requests get an error response.

mod session;

use std::net::{Ipv4Addr, SocketAddr};

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

pub(super) use self::session::SessionThread;
use crate::common::signals::Stop;

/// Size limit for a message from the page, which is a command or the parameters of a link.
const MESSAGE_SIZE_BYTES_MAX: usize = 256 * 1024;

/// The number of lessons' runs that are simulated at once.
const BLOCKING_THREAD_COUNT_MAX: usize = 2;

pub(super) type Socket = WebSocketStream<TokioIo<hyper::upgrade::Upgraded>>;

/// Prints the server's address, and serves the routes until interrupted.
///
/// # Errors
/// Returns a message if `router` fails or the port cannot be bound.
pub(super) fn serve(
    port: u16,
    router: impl Future<Output = Result<Router, String>>,
) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(BLOCKING_THREAD_COUNT_MAX)
        .enable_all()
        .build()
        .map_err(|error| format!("cannot start: {error}"))?;
    runtime.block_on(async { listen(port, router.await?).await })
}

async fn listen(port: u16, router: Router) -> Result<(), String> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let listener = TcpListener::bind(address).await;
    let listener = listener
        .map_err(|error| format!("cannot listen on {address}: {error}; choose another port"))?;
    let port = listener.local_addr().map_err(|error| error.to_string())?.port();
    let router = router.layer(from_fn_with_state(port, reject_foreign_origins));
    let mut stop = Stop::listen();
    println!("open http://127.0.0.1:{port}/ (press Ctrl-C to stop)");
    tokio::select! {
        ended = axum::serve(listener, router) => ended.map_err(|error| error.to_string()),
        _ = stop.recv() => Ok(()),
    }
}

async fn reject_foreign_origins(State(port): State<u16>, request: Request, next: Next) -> Response {
    if !is_local_origin(request.headers(), port) {
        let advice = format!("this page is served only at http://127.0.0.1:{port}/\n");
        return (StatusCode::FORBIDDEN, advice).into_response();
    }
    next.run(request).await
}

/// Whether `Host` and `Origin` match this server. This blocks requests from other websites, even if
/// they use DNS rebinding.
fn is_local_origin(headers: &HeaderMap, port: u16) -> bool {
    let names = [format!("127.0.0.1:{port}"), format!("localhost:{port}")];
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let is_local = |host: &str| names.iter().any(|name| name == host);
    let from = text(header::ORIGIN.as_str());
    text(header::HOST.as_str()).is_some_and(is_local)
        && from.is_none_or(|from| from.strip_prefix("http://").is_some_and(is_local))
}

/// Performs the WebSocket opening handshake (RFC 6455, 4.2), and runs `handle` in a new task.
pub(super) fn upgrade<F>(
    mut request: Request,
    handle: impl FnOnce(Socket) -> F + Send + 'static,
) -> Response
where
    F: Future<Output = ()> + Send + 'static,
{
    let headers = request.headers();
    if !headers.contains_key(header::ORIGIN) {
        return StatusCode::FORBIDDEN.into_response();
    }
    let Some(key) = headers.get(header::SEC_WEBSOCKET_KEY).cloned() else {
        return StatusCode::UPGRADE_REQUIRED.into_response();
    };
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let Ok(upgraded) = upgrade.await else { return };
        let config = WebSocketConfig::default()
            .max_message_size(Some(MESSAGE_SIZE_BYTES_MAX))
            .max_frame_size(Some(MESSAGE_SIZE_BYTES_MAX));
        let stream = TokioIo::new(upgraded);
        let socket = WebSocketStream::from_raw_socket(stream, Role::Server, Some(config)).await;
        handle(socket).await;
    });
    let answer = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::UPGRADE, "websocket")
        .header(header::CONNECTION, "Upgrade")
        .header(header::SEC_WEBSOCKET_ACCEPT, derive_accept_key(key.as_bytes()))
        .body(Body::empty());
    answer.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
}

/// Handles commands sequentially until the page disconnects.
pub(super) async fn handle_commands(socket: &mut Socket, session: &SessionThread) {
    while let Some(Ok(message)) = socket.next().await {
        let Message::Text(text) = message else { continue };
        let Some(kvraft_sim::live::Response { status, run, .. }) =
            session.ask(text.to_string()).await
        else {
            return;
        };
        if socket.send(Message::text(status)).await.is_err() {
            return;
        }
        if let Some(run) = run
            && socket.send(Message::Binary(Bytes::from(run))).await.is_err()
        {
            return;
        }
    }
}

//! Serves one HTTP/2 client connection.
//!
//! The library that serves HTTP/1 spawns a task per request, and passes it through a dozen layers
//! that cost more than a put. Here the connection's own task serves the most important methods, so
//! all responses of one turn share one write.
//!
//! Invariants:
//! - any unusual call takes the general path, which also reports its errors;
//! - the memory of partially received requests is bounded. A request that arrives whole is charged
//!   at admission.

use std::{future::poll_fn, task::Poll, time::Duration};

use bytes::{Bytes, BytesMut};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use h2::{
    Ping, PingPong, RecvStream, SendStream,
    server::{Builder, Connection, SendResponse},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::watch,
    time::{sleep, timeout},
};
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header};

use super::{
    streamed::{self, Received},
    write_buffer::gathered,
};
use crate::{
    api::{
        receive::{PREFIX_SIZE, declared_size, headers_size},
        services::{DirectAnswer, DirectMessage, DirectMethod, Front},
    },
    runtime::request_memory::{Arrived, RequestMemory},
};

/// Maximum concurrent requests per client connection. It is far above the usual hundreds, because a
/// proxy multiplexes many clients over one connection. Overload is rejected at a later stage.
pub const CLIENT_STREAMS_MAX: u32 = 65_536;

/// Maximum metadata size per request. Tokens can be long.
const METADATA_SIZE_BYTES_MAX: u32 = 1 << 20;

/// The flow control window of a stream.
const WINDOW_SIZE_BYTES: u32 = 1 << 20;

/// The flow control window of the connection. It exceeds the stream window, so that an unread
/// stream does not block the others.
const CONNECTION_WINDOW_SIZE_BYTES: u32 = 16 << 20;

/// The budget for the overhead of unread small frames. Without a leader, the keep-alives of
/// thousands of leases, each 8 bytes or more, fill their stream's window.
const SMALL_FRAMES_SIZE_BYTES: usize = 32 << 20;

/// Pings detect a client that is suspended or gone. TCP does not, once the client's window is used
/// up, and data waiting for the window holds memory or disk space.
const PING_INTERVAL: Duration = Duration::from_secs(60);
const PING_TIME_MAX: Duration = Duration::from_secs(60);

// Static, so that the header names are not parsed on every call.
static GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// A connection event other than a request.
enum Signal {
    Stop,
    Silent,
}

/// Serves until the client disconnects, or until the server stops and all requests are answered.
pub(super) async fn serve(
    socket: impl AsyncRead + AsyncWrite + Unpin,
    front: Front,
    mut stopping: watch::Receiver<bool>,
) -> Result<(), h2::Error> {
    let (socket, outlet) = gathered(socket);
    let mut connection: Connection<_, Bytes> = settings().handshake(socket).await?;
    let pings = connection.ping_pong().expect("nobody has taken it yet");
    let mut signals = FuturesUnordered::<BoxFuture<'_, Signal>>::new();
    signals.push(silence(pings).boxed());
    signals.push(stopping.wait_for(|stop| *stop).map(|_| Signal::Stop).boxed());
    let mut calls = FuturesUnordered::new();
    poll_fn(|context| {
        while let Poll::Ready(Some(signal)) = signals.poll_next_unpin(context) {
            match signal {
                Signal::Stop => connection.graceful_shutdown(),
                Signal::Silent => return Poll::Ready(Ok(())),
            }
        }
        loop {
            while let Poll::Ready(Some(())) = calls.poll_next_unpin(context) {}
            // Reads all available input, and encodes all pending responses.
            let mut has_more = false;
            while let Poll::Ready(accepted) = connection.poll_accept(context) {
                let Some(accepted) = accepted else { return Poll::Ready(Ok(())) };
                let (request, respond) = accepted?;
                match direct(&request) {
                    Some(method) => calls.push(answer(&front, method, request, respond)),
                    None => serve_elsewhere(&front, request.map(Received::new), respond),
                }
                has_more = true;
            }
            if !has_more {
                // If the socket is full, this task is woken when it becomes writable.
                return match outlet.poll_write_out(context) {
                    // The client has disconnected.
                    Poll::Ready(Err(_)) => Poll::Ready(Ok(())),
                    Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
                };
            }
        }
    })
    .await
}

fn settings() -> Builder {
    let mut settings = Builder::new();
    settings
        .initial_window_size(WINDOW_SIZE_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_SIZE_BYTES)
        .max_concurrent_streams(CLIENT_STREAMS_MAX)
        .max_header_list_size(METADATA_SIZE_BYTES_MAX)
        // A proxy that exits cancels all of its requests at once.
        .max_pending_accept_reset_streams(CLIENT_STREAMS_MAX as usize)
        .max_local_error_reset_streams(None)
        .data_frame_budget(SMALL_FRAMES_SIZE_BYTES);
    settings
}

/// Returns when the client stops answering pings.
async fn silence(mut pings: PingPong) -> Signal {
    loop {
        sleep(PING_INTERVAL).await;
        match timeout(PING_TIME_MAX, pings.ping(Ping::opaque())).await {
            Ok(Ok(_pong)) => {}
            Ok(Err(_)) | Err(_) => return Signal::Silent,
        }
    }
}

/// Returns the method if the request is an uncompressed gRPC call that the fast path serves.
fn direct(request: &Request<RecvStream>) -> Option<DirectMethod> {
    let method = DirectMethod::of(request.uri().path())?;
    let headers = request.headers();
    let is_plain = headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|it| it == "application/grpc" || it == "application/grpc+proto")
        && headers.get(&GRPC_ENCODING).is_none_or(|it| it == "identity");
    is_plain.then_some(method)
}

fn serve_elsewhere(front: &Front, request: Request<Received>, respond: SendResponse<Bytes>) {
    tokio::spawn(streamed::answer(front.clone(), request, respond));
}

/// Serves one call, unless the client cancels it.
async fn answer(
    front: &Front,
    method: DirectMethod,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) {
    let (head, mut body) = request.into_parts();
    let memory = front.request_memory();
    let mut arrived = Arrived::default();
    let refuse = |respond| drop(send(respond, Err(front.refuse(method, &head.headers))));
    if !memory.arrive(headers_size(&head.headers), &mut arrived) {
        return refuse(respond);
    }
    let received = match receive(memory, &mut body, &mut arrived).await {
        Ok(Some(received)) => received,
        Ok(None) => return refuse(respond),
        // A stream that has failed needs no answer.
        Err(_) => return,
    };
    let message = received.message();
    let decoded_size = message.as_ref().map_or(0, |message| method.decoded_size(message));
    if !memory.arrive(decoded_size, &mut arrived) {
        return refuse(respond);
    }
    let Some(message) = message.and_then(|message| method.decode(message)) else {
        let body = Received::with_first(received.bytes, body);
        return serve_elsewhere(front, Request::from_parts(head, body), respond);
    };
    let answer = tokio::select! {
        biased;
        answer = front.answer(head.headers, head.extensions, message) => answer,
        _ = poll_fn(|context| respond.poll_reset(context)) => return,
    };
    // An error means that the client has disconnected.
    drop(send(respond, answer));
}

/// The bytes of a request's body.
struct Body {
    bytes: Bytes,
    /// Whether this is the complete body.
    is_all: bool,
}

impl Body {
    /// Returns the message if the body is exactly one complete, uncompressed message.
    fn message(&self) -> Option<Bytes> {
        let (prefix, message) = self.bytes.split_first_chunk::<PREFIX_SIZE>()?;
        let is_plain = prefix[0] == 0 && declared_size(prefix) == message.len();
        (is_plain && self.is_all).then(|| self.bytes.slice(PREFIX_SIZE..))
    }
}

/// Reads a body, and stops once it exceeds the maximum message size. Returns `None` if request
/// memory is exhausted.
async fn receive(
    memory: &RequestMemory,
    body: &mut RecvStream,
    arrived: &mut Arrived,
) -> Result<Option<Body>, h2::Error> {
    let mut first = Bytes::new();
    // Used only for fragmented bodies. Most arrive in one frame and are not copied.
    let mut joined = BytesMut::new();
    let is_all = loop {
        let Some(part) = body.data().await.transpose()? else { break true };
        body.flow_control().release_capacity(part.len())?;
        let is_last = body.is_end_stream();
        let is_whole = first.is_empty() && is_last;
        if !is_whole && !memory.arrive(part.len(), arrived) {
            return Ok(None);
        }
        if first.is_empty() {
            first = part;
        } else if !part.is_empty() {
            if joined.is_empty() {
                joined.extend_from_slice(&first);
            }
            joined.extend_from_slice(&part);
        }
        if joined.len() > PREFIX_SIZE + memory.message_size_bytes_max() {
            break false;
        }
        if is_last {
            break true;
        }
    };
    let bytes = if joined.is_empty() { first } else { joined.freeze() };
    Ok(Some(Body { bytes, is_all }))
}

/// Sends headers, message and trailers.
fn send(mut respond: SendResponse<Bytes>, answer: DirectAnswer) -> Result<(), h2::Error> {
    let (metadata, message) = match answer {
        Ok(answer) => answer,
        Err(status) => return respond.send_response(status.into_http(), true).map(drop),
    };
    let mut response = Response::new(());
    *response.headers_mut() = metadata;
    let content_type = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    let message = match message {
        DirectMessage::Whole(message) => message,
        DirectMessage::Streamed(large) => {
            tokio::spawn(streamed::send(large.into_http(response), respond, false, None));
            return Ok(());
        }
    };
    let mut stream: SendStream<Bytes> = respond.send_response(response, false)?;
    stream.send_data(message, false)?;
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(&GRPC_STATUS, HeaderValue::from_static("0"));
    stream.send_trailers(trailers)
}

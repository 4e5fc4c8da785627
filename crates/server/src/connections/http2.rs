//! One HTTP/2 connection of a client.
//!
//! Why not the library that serves HTTP/1: it starts a task for each request, and hands it through
//! a dozen layers that cost more than a put itself. Here the connection's own task answers the
//! calls that matter most, so that all answers of one turn leave in one write.
//!
//! Invariants:
//! - a call that looks unusual goes the way of all others, which also answers what is wrong with it;
//! - what has come of all requests is bounded. One that comes whole counts when it is admitted.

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
    gathered::gathered,
    streamed::{self, Received},
};
use crate::{
    arriving::{PREFIX_SIZE, declared_size, headers_size},
    grpc::{DirectAnswer, DirectMessage, DirectMethod, Front},
    request_memory::{Arrived, RequestMemory},
};

/// Requests that may be under way on one client connection. Not the usual hundreds: one connection
/// of a proxy carries the requests of many, and what is too much is refused further inside.
pub const CLIENT_STREAMS_MAX: u32 = 65_536;

/// Metadata of one request, in bytes: tokens can be long.
const METADATA_SIZE_BYTES_MAX: u32 = 1 << 20;

/// What a client may send of one request before it is read.
const WINDOW_SIZE_BYTES: u32 = 1 << 20;

/// What a client may send of all requests before it is read. More than of one, so that a stream
/// that is not read does not stop the others.
const CONNECTION_WINDOW_SIZE_BYTES: u32 = 16 << 20;

/// What small frames that were not read yet take beside their content. Without a leader, the
/// keep-alives of thousands of leases fill the window of their stream; they are 8 bytes or more.
const SMALL_FRAMES_SIZE_BYTES: usize = 32 << 20;

/// Who answers no ping is stopped, or gone. TCP does not notice that once all that the client's
/// window allows is delivered, and what waits for the window takes memory or disk space.
const PING_INTERVAL: Duration = Duration::from_secs(60);
const PING_TIME_MAX: Duration = Duration::from_secs(60);

// Names that need not be read anew for each call.
static GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// What a connection has to react to beside requests.
enum Signal {
    Stop,
    Silent,
}

/// Serves until the client leaves, or until the server stops and all requests are answered.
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
            // Reads all that has come, and takes all that was answered.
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
                // Where the client has to read first, this is called again when it has.
                return match outlet.poll_write_out(context) {
                    // The client has left.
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

/// Returns when the client does not answer any more.
async fn silence(mut pings: PingPong) -> Signal {
    loop {
        sleep(PING_INTERVAL).await;
        match timeout(PING_TIME_MAX, pings.ping(Ping::opaque())).await {
            Ok(Ok(_pong)) => {}
            Ok(Err(_)) | Err(_) => return Signal::Silent,
        }
    }
}

/// The method, if the request is a plain call of one that is answered here.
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

/// Answers one call, unless its client gives it up.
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
    // An error means that the client has left.
    drop(send(respond, answer));
}

/// The bytes of a request's body.
struct Body {
    bytes: Bytes,
    /// Nothing follows them.
    is_all: bool,
}

impl Body {
    /// The message, if it is one, whole and not compressed.
    fn message(&self) -> Option<Bytes> {
        let (prefix, message) = self.bytes.split_first_chunk::<PREFIX_SIZE>()?;
        let is_plain = prefix[0] == 0 && declared_size(prefix) == message.len();
        (is_plain && self.is_all).then(|| self.bytes.slice(PREFIX_SIZE..))
    }
}

/// Reads a body, up to a size that no message has that is answered here. `None`: there is no room for
/// it.
async fn receive(
    memory: &RequestMemory,
    body: &mut RecvStream,
    arrived: &mut Arrived,
) -> Result<Option<Body>, h2::Error> {
    let mut first = Bytes::new();
    // What came in parts. Most bodies come in one, and are not copied.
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

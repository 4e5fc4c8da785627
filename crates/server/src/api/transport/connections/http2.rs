//! Serves one HTTP/2 client connection.
//!
//! hyper is not used, because its task and layers for each request cost more than a put. Here the
//! connection's own task dispatches the most frequent methods, so all responses that are ready
//! together share one write. Lease keep-alives run in that task too. Other requests get a task
//! each; see [`streamed`].

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use h2::server::{Builder, Connection, SendResponse};
use kvraft_base::limits::ENTRY_SIZE_BYTES_MAX;
use kvraft_kv::RequestLimits;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use tonic::{
    Status,
    codegen::http::{Request, header},
};

use super::{
    closing::Closing,
    ping_ack::{AckDelay, is_ping_ack},
    pings::Pinger,
    repoll::repoll_fn,
    streamed::{self, RequestBody},
    write_buffer::buffered,
};
use crate::{
    api::{
        dispatch::{Dispatcher, KvMethod, Reply, box_in_place},
        message::{GRPC_ENCODING, ok_trailers},
        transport::{Endpoint, is_grpc, socket_meter::SocketMeter},
    },
    runtime::request_memory::RequestMemory,
};

/// Maximum concurrent requests per client connection. It is far above the usual hundreds, because a
/// proxy multiplexes many clients over one connection. Overload is rejected at a later stage.
pub const CLIENT_STREAMS_MAX: u32 = 65_536;

/// Maximum metadata size per request. Tokens can be long.
const METADATA_SIZE_BYTES_MAX: u32 = 1 << 20;

/// The least flow control window of the connection, beyond `waiting-size`. It exceeds
/// the stream window, so that an unread stream does not block the others.
const CONNECTION_WINDOW_SIZE_BYTES: usize = 16 << 20;

/// Memory limit for the per-frame overhead of small frames that are received but not yet read. It
/// is large because keep-alives pile up without a leader, and thousands of them, as small as 8
/// bytes each, fit into a stream's default flow control window.
const SMALL_FRAMES_SIZE_BYTES: usize = 32 * ENTRY_SIZE_BYTES_MAX;

/// The wait for the client to close the connection after a `GOAWAY`, as in gRPC for Go.
const LINGER_TIME_MAX: Duration = Duration::from_secs(1);

/// A connection event other than a request.
enum Signal {
    /// The client must send no further calls on this connection. Those in progress continue.
    GoAway,
    Evicted {
        held_bytes: usize,
    },
}

/// Serves until the client disconnects, or until all requests are answered after a `GOAWAY`.
pub(super) async fn serve(
    socket: impl AsyncRead + AsyncWrite + Unpin,
    meter: Arc<SocketMeter>,
    endpoint: Endpoint,
    stopping: CancellationToken,
) -> Result<(), Closing> {
    let (socket, flusher) = buffered(socket);
    let limits = endpoint.dispatcher.state().edge.status_cache.request_limits();
    let handshake = settings(limits, endpoint.dispatcher.request_memory()).handshake(socket);
    let mut connection: Connection<_, Bytes> = handshake.await?;
    let pings = connection.ping_pong().expect("the ping handle is taken only here");
    let mut pinger = Pinger::new(endpoint.keep_alive, meter, pings);
    let mut signals = FuturesUnordered::<BoxFuture<'_, Signal>>::new();
    let reconnect = &endpoint.dispatcher.account.reconnect;
    for token in [&stopping, reconnect] {
        signals.push(token.cancelled().map(|()| Signal::GoAway).boxed());
    }
    let eviction = endpoint.dispatcher.account.eviction();
    signals.push(eviction.map(|held_bytes| Signal::Evicted { held_bytes }).boxed());
    let mut calls = FuturesUnordered::new();
    let mut lease_streams = FuturesUnordered::new();
    let mut ack_delay = AckDelay::default();
    repoll_fn(|context| {
        while let Poll::Ready(Some(signal)) = signals.poll_next_unpin(context) {
            match signal {
                Signal::GoAway => connection.graceful_shutdown(),
                Signal::Evicted { held_bytes } => {
                    return Poll::Ready(Err(Closing::Evicted { held_bytes }));
                }
            }
        }
        // A new call may complete at once, so repeat until no further request is accepted.
        let mut has_more = true;
        while std::mem::take(&mut has_more) {
            while let Poll::Ready(Some(())) = calls.poll_next_unpin(context) {}
            while let Poll::Ready(Some(())) = lease_streams.poll_next_unpin(context) {}
            // Reads all available input, and encodes all pending responses.
            while let Poll::Ready(accepted) = connection.poll_accept(context) {
                let Some(accepted) = accepted else { return Poll::Ready(Ok(())) };
                let (request, respond) = accepted?;
                let request = request.map(RequestBody::new);
                if is_served_inline(&request) {
                    let call = || serve_inline(&endpoint.dispatcher, request, respond);
                    calls.push(box_in_place(call));
                } else if request.uri().path() == "/etcdserverpb.Lease/LeaseKeepAlive" {
                    lease_streams.push(streamed::serve(endpoint.clone(), request, respond));
                } else {
                    tokio::spawn(streamed::serve(endpoint.clone(), request, respond));
                }
                has_more = true;
            }
        }
        // A ping's acknowledgement waits briefly, to share a write with a pending response.
        let is_delayed =
            !calls.is_empty() && flusher.holds(is_ping_ack) && ack_delay.poll(context).is_pending();
        // If the socket is full, this task is woken when it becomes writable.
        if !is_delayed && let Poll::Ready(Err(error)) = flusher.poll_drain(context) {
            return Poll::Ready(Err(Closing::from(&error)));
        }
        pinger.poll(context, &flusher).map(|()| Err(Closing::PingTimeout))
    })
    .await?;
    if stopping.is_cancelled() || reconnect.is_cancelled() {
        // Input that arrives after the close resets the connection, which discards the responses
        // that are still on their way.
        timeout(LINGER_TIME_MAX, poll_fn(|context| flusher.poll_eof(context))).await.ok();
    }
    Ok(())
}

fn settings(limits: RequestLimits, memory: &RequestMemory) -> Builder {
    let window = |size_bytes: usize| i32::try_from(size_bytes).unwrap_or(i32::MAX).unsigned_abs();
    // With enough memory, a distant client sends any request in one round trip.
    let stream_bytes = limits.entry_size_bytes_max().min(memory.stream_window_bytes);
    // Queued requests must not use up the window, or those that have memory could not finish.
    let queue_bytes = memory.waiting_size_bytes.saturating_mul(2).saturating_add(stream_bytes);
    let connection_bytes =
        queue_bytes.max(CONNECTION_WINDOW_SIZE_BYTES + memory.waiting_size_bytes);
    let mut settings = Builder::new();
    settings
        .initial_window_size(window(stream_bytes))
        .initial_connection_window_size(window(connection_bytes))
        .max_concurrent_streams(CLIENT_STREAMS_MAX)
        .max_header_list_size(METADATA_SIZE_BYTES_MAX)
        // Allow every stream to be reset at once, because a proxy that exits cancels all of its
        // requests.
        .max_pending_accept_reset_streams(CLIENT_STREAMS_MAX as usize)
        .max_local_error_reset_streams(None)
        .data_frame_budget(SMALL_FRAMES_SIZE_BYTES);
    settings
}

/// Compressed calls get a task, because decompression would delay the connection's other calls.
/// So do calls from web pages, which [`Endpoint`] must check.
fn is_served_inline(request: &Request<RequestBody>) -> bool {
    KvMethod::of(request.uri().path()).is_some()
        && is_grpc(request)
        && !request.headers().contains_key(header::ORIGIN)
        && request.headers().get(&GRPC_ENCODING).is_none_or(|it| it == "identity")
}

/// Serves one call, unless the client cancels it.
async fn serve_inline(
    dispatcher: &Dispatcher,
    request: Request<RequestBody>,
    mut respond: SendResponse<Bytes>,
) {
    // Pinned here, because `select!` would copy the future.
    let dispatching = pin!(dispatcher.dispatch(request, dispatcher.new_permit()));
    let reply = tokio::select! {
        biased;
        reply = dispatching => reply,
        _ = poll_fn(|context| respond.poll_reset(context)) => return,
    };
    // An error means that the client has disconnected.
    drop(send(respond, reply));
}

fn send(mut respond: SendResponse<Bytes>, reply: Result<Reply, Status>) -> Result<(), h2::Error> {
    match reply {
        Ok(Reply::Message { head, encoded }) => {
            let mut stream = respond.send_response(head, false)?;
            stream.send_data(encoded, false)?;
            stream.send_trailers(ok_trailers())
        }
        // No account is passed: this is either a large response, which reserves its own
        // memory, or tonic's error for a malformed request.
        Ok(Reply::Http(response)) => {
            tokio::spawn(streamed::send(response, respond, false, None));
            Ok(())
        }
        Err(status) => respond.send_response(status.into_http(), true).map(drop),
    }
}

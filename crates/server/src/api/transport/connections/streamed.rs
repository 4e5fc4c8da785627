//! The general HTTP/2 path, for any service and for streams of any length in both directions.
//!
//! Invariant: a client that does not read blocks only its own stream, and cancelling a request ends
//! all work on it.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream, server::SendResponse};
use http_body::{Body as HttpBody, Frame};
use http_body_util::BodyExt as _;
use kvraft_replica::policy::client_memory::Pool;
use tokio::time::timeout;
use tonic::{
    Status,
    body::Body,
    codegen::http::{HeaderValue, Method, Request, Response, header},
};

use crate::{
    api::{
        errors,
        message::{Repeatable, ReservedBody, is_ok},
        services::RefusedStream,
        transport::Endpoint,
    },
    runtime::client_memory::Account,
};

/// A large message is reset if its client takes longer than this to read one piece. That frees the
/// memory of a forgotten call on a connection that is not stalled as a whole.
const STALL_TIME_MAX: Duration = Duration::from_secs(120);
const PIECE_SIZE_BYTES: usize = 64 << 10;

pub(super) struct RequestBody {
    stream: RecvStream,
    has_all_data: bool,
}

impl RequestBody {
    pub(super) fn new(stream: RecvStream) -> Self {
        Self { stream, has_all_data: false }
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if !self.has_all_data {
            match ready!(self.stream.poll_data(context)) {
                Some(Ok(data)) => {
                    self.stream.flow_control().release_capacity(data.len())?;
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                // The client has finished sending, and may still want the response (RFC 9113 §8.1).
                Some(Err(error)) if error.reason() == Some(Reason::NO_ERROR) => {
                    return Poll::Ready(None);
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => self.has_all_data = true,
            }
        }
        let trailers = ready!(self.stream.poll_trailers(context))?;
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}

/// Serves a request and sends its response, unless the client cancels.
pub(super) async fn serve(
    endpoint: Endpoint,
    request: Request<RequestBody>,
    mut respond: SendResponse<Bytes>,
) {
    let is_head = request.method() == Method::HEAD;
    let account = Arc::clone(&endpoint.dispatcher.account);
    let response = tokio::select! {
        biased;
        // Boxed, so that a long-lived stream does not keep the memory of this large future.
        response = Box::pin(endpoint.serve(request.map(Body::new))) => response,
        _ = poll_fn(|context| respond.poll_reset(context)) => return,
    };
    // An error means that the client has disconnected.
    drop(send(response, respond, is_head, Some(account)).await);
}

/// Sends a response. Charges its frames to `account`, unless they reserve their own memory.
pub(super) async fn send(
    response: Response<Body>,
    mut respond: SendResponse<Bytes>,
    is_head: bool,
    account: Option<Arc<Account>>,
) -> Result<(), h2::Error> {
    let (mut head, mut body) = response.into_parts();
    if head.extensions.get::<RefusedStream>().is_some() {
        respond.send_reset(Reason::REFUSED_STREAM);
        return Ok(());
    }
    let reserved = head.extensions.remove::<ReservedBody>();
    let account = if reserved.is_some() { None } else { account };
    let is_end = is_head || body.is_end_stream();
    if !body.is_end_stream()
        && let Some(size) = body.size_hint().exact()
    {
        head.headers.entry(header::CONTENT_LENGTH).or_insert_with(|| HeaderValue::from(size));
    }
    let is_grpc = head.headers.get(header::CONTENT_TYPE).is_some_and(|it| it == "application/grpc");
    let is_repeatable = head.extensions.remove::<Repeatable>().is_some();
    // gRPC clients report only `REFUSED_STREAM` as `Unavailable`, and they retry the request after
    // it. `CANCEL` would make etcd's Go client retry even a write.
    let abort = if is_repeatable { Reason::REFUSED_STREAM } else { Reason::INTERNAL_ERROR };
    let mut stream = respond.send_response(Response::from_parts(head, ()), is_end)?;
    if is_end {
        return Ok(());
    }
    let mut has_sent_data = false;
    loop {
        let frame = tokio::select! {
            biased;
            frame = body.frame() => frame,
            _ = poll_fn(|context| stream.poll_reset(context)) => return Ok(()),
        };
        let Some(frame) = frame else { return stream.send_data(Bytes::new(), true) };
        let Ok(frame) = frame else {
            stream.send_reset(Reason::INTERNAL_ERROR);
            return Ok(());
        };
        has_sent_data |= frame.is_data();
        match frame.into_data() {
            Ok(data) if reserved == Some(ReservedBody::Message) => {
                send_or_reset(&mut stream, data, abort).await?
            }
            Ok(data) => {
                let kept = tokio::select! {
                    biased;
                    kept = charge(account.as_ref(), data) => kept,
                    _ = poll_fn(|context| stream.poll_reset(context)) => return Ok(()),
                };
                let Some(data) = kept else {
                    if is_grpc
                        && let Ok(trailers) = errors::trailers(&errors::response_queue_full())
                    {
                        return stream.send_trailers(trailers);
                    }
                    stream.send_reset(Reason::INTERNAL_ERROR);
                    return Ok(());
                };
                send_data(&mut stream, data).await?;
            }
            Err(frame) => {
                let Ok(trailers) = frame.into_trailers() else { continue };
                // After a partial message, gRPC for Go ignores the status and reports `Internal`.
                if is_repeatable && has_sent_data && !is_ok(&trailers) {
                    stream.send_reset(abort);
                    return Ok(());
                }
                return stream.send_trailers(trailers);
            }
        }
    }
}

/// Waits until the pool has room for `data`. Returns `None` if its queue is full.
async fn charge(account: Option<&Arc<Account>>, data: Bytes) -> Option<Bytes> {
    let Some(account) = account else { return Some(data) };
    let reservation = account.reserve(Pool::Responses, data.len(), Some(data.len())).wait().await?;
    Some(reservation.attach(data))
}

/// Sends `data` in pieces, and resets the stream if one waits longer than [`STALL_TIME_MAX`].
async fn send_or_reset(
    stream: &mut SendStream<Bytes>,
    mut data: Bytes,
    reason: Reason,
) -> Result<(), h2::Error> {
    while !data.is_empty() {
        let piece = data.split_to(data.len().min(PIECE_SIZE_BYTES));
        let Ok(sent) = timeout(STALL_TIME_MAX, send_data(stream, piece)).await else {
            stream.send_reset(reason);
            return Err(reason.into());
        };
        sent?;
    }
    Ok(())
}

/// Waits for flow control capacity, then sends `data`.
async fn send_data(stream: &mut SendStream<Bytes>, data: Bytes) -> Result<(), h2::Error> {
    // Reserve only one byte, because unused reserved capacity is withheld from other streams.
    stream.reserve_capacity(data.len().min(1));
    while !data.is_empty() && stream.capacity() == 0 {
        match poll_fn(|context| stream.poll_capacity(context)).await {
            Some(capacity) => drop(capacity?),
            // The stream was reset.
            None => return Err(Reason::CANCEL.into()),
        }
    }
    stream.send_data(data, false)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body_util::StreamBody;
    use tonic::Code;

    use super::*;
    use crate::api::message::grpc_response;

    /// Sends a response that fails after `data`. Returns the reason if the client sees a reset, and
    /// `None` if it sees the status.
    async fn reset_after(data: Option<&'static [u8]>, is_read: bool) -> Option<Reason> {
        let (near, far) = tokio::io::duplex(1 << 16);
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(far).await.unwrap();
            let (_, respond) = connection.accept().await.unwrap().unwrap();
            let trailers = errors::trailers(&Status::unavailable("aborted")).unwrap();
            let frames = data.map(|data| Frame::data(Bytes::from_static(data)));
            let frames = frames.into_iter().chain([Frame::trailers(trailers)]);
            let body = StreamBody::new(futures::stream::iter(frames.map(Ok::<_, Infallible>)));
            let mut response = grpc_response(Default::default(), Body::new(body));
            if is_read {
                response.extensions_mut().insert(Repeatable);
            }
            tokio::spawn(send(response, respond, false, None));
            connection.accept().await;
        });
        let (mut client, connection) = h2::client::handshake(near).await.unwrap();
        tokio::spawn(connection);
        let request = Request::post("http://x/").body(()).unwrap();
        let (response, _sending) = client.send_request(request, true).unwrap();
        let trailers = async {
            let mut body = response.await?.into_body();
            while body.data().await.transpose()?.is_some() {}
            body.trailers().await
        };
        match trailers.await {
            Ok(trailers) => {
                let status = Status::from_header_map(&trailers.unwrap()).unwrap();
                assert_eq!(status.code(), Code::Unavailable);
                None
            }
            Err(error) => Some(error.reason().unwrap()),
        }
    }

    #[tokio::test]
    async fn only_a_read_that_fails_within_its_message_invites_a_retry() {
        let partial = Some(&b"\0\0\0\0\x09part"[..]);
        assert_eq!(reset_after(partial, true).await, Some(Reason::REFUSED_STREAM));
        assert_eq!(reset_after(partial, false).await, None);
        assert_eq!(reset_after(None, true).await, None);
    }
}

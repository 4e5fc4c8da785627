//! The general HTTP/2 path, for any service and for streams of any length in both directions.
//!
//! Invariant: a client that does not read blocks only its own stream, and cancelling a request ends
//! all work on it.

use std::{
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream, server::SendResponse};
use http_body::{Body as HttpBody, Frame};
use http_body_util::BodyExt as _;
use tokio::time::timeout;
use tonic::{
    Status,
    body::Body,
    codegen::http::{HeaderValue, Method, Request, Response, header},
};

use crate::api::{
    errors,
    response_budget::{Reservation, ResponseBudget},
    transport::Endpoint,
};

/// A response that holds reserved memory is reset if its client takes longer than this to read one
/// piece, because other responses may be waiting for that memory.
const STALL_TIME_MAX: Duration = Duration::from_secs(120);
const PIECE_SIZE_BYTES: usize = 256 << 10;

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
    let is_watch = request.uri().path() == "/etcdserverpb.Watch/Watch";
    let budget = (!is_watch).then(|| endpoint.dispatcher.state().response_budget.clone());
    let response = tokio::select! {
        biased;
        response = endpoint.serve(request.map(Body::new)) => response,
        _ = poll_fn(|context| respond.poll_reset(context)) => return,
    };
    // An error means that the client has disconnected.
    drop(send(response, respond, is_head, budget).await);
}

/// Sends a response. Charges its frames to `budget`, unless the response carries a reservation.
pub(super) async fn send(
    response: Response<Body>,
    mut respond: SendResponse<Bytes>,
    is_head: bool,
    budget: Option<ResponseBudget>,
) -> Result<(), h2::Error> {
    let (mut head, mut body) = response.into_parts();
    let is_reserved = head.extensions.remove::<Reservation>().is_some();
    let is_end = is_head || body.is_end_stream();
    if let Some(size) = body.size_hint().exact().filter(|_| !body.is_end_stream()) {
        head.headers.entry(header::CONTENT_LENGTH).or_insert_with(|| HeaderValue::from(size));
    }
    let is_grpc = head.headers.get(header::CONTENT_TYPE).is_some_and(|it| it == "application/grpc");
    let mut stream = respond.send_response(Response::from_parts(head, ()), is_end)?;
    if is_end {
        return Ok(());
    }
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
        match frame.into_data() {
            Ok(data) if is_reserved => send_or_reset(&mut stream, data).await?,
            Ok(data) => {
                let kept = match &budget {
                    Some(budget) => budget.keep(data),
                    None => Some(data),
                };
                let Some(data) = kept else {
                    if is_grpc && let Ok(trailers) = errors::trailers(&errors::budget_exhausted()) {
                        return stream.send_trailers(trailers);
                    }
                    stream.send_reset(Reason::INTERNAL_ERROR);
                    return Ok(());
                };
                send_data(&mut stream, data).await?;
            }
            Err(frame) => {
                if let Ok(trailers) = frame.into_trailers() {
                    return stream.send_trailers(trailers);
                }
            }
        }
    }
}

async fn send_or_reset(stream: &mut SendStream<Bytes>, mut data: Bytes) -> Result<(), h2::Error> {
    while !data.is_empty() {
        let piece = data.split_to(data.len().min(PIECE_SIZE_BYTES));
        let Ok(sent) = timeout(STALL_TIME_MAX, send_data(stream, piece)).await else {
            // Not `CANCEL`, which would make etcd's Go client retry even a write.
            stream.send_reset(Reason::INTERNAL_ERROR);
            return Err(Reason::INTERNAL_ERROR.into());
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

//! gRPC calls over raw HTTP/2.
//!
//! With the gRPC library, a request would cost the load generator as much CPU as it costs the
//! server, and the two often share a machine. This module is cheaper: all clients of a connection
//! run in that connection's IO task, so their requests are written in batches.

use std::{
    convert::Infallible,
    io,
    num::NonZeroU32,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use bytes::{BufMut as _, Bytes, BytesMut};
use futures::{StreamExt as _, stream::FuturesUnordered};
use h2::{
    RecvStream, SendStream,
    client::{Builder, Connection, SendRequest},
};
use kvraft_client::proto::GRPC_PREFIX_SIZE;
use kvraft_net::tls::Stream;
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    task::JoinSet,
};
use tonic::{
    Code, Status,
    codegen::http::{HeaderMap, HeaderValue, Method, Request, Uri, header, uri::PathAndQuery},
};

use crate::Server;

/// Delay after an error, to avoid flooding a dead server.
pub(crate) const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(10);
/// An HTTP/2 window large enough to disable flow control. Responses are consumed immediately.
const WINDOW_SIZE_BYTES: u32 = 1 << 30;

/// The future that drives a connection's IO.
type Io = Connection<Unvectored, Bytes>;

/// A set of established connections to which no benchmark clients are assigned yet.
pub(crate) struct Pool(Vec<(Arc<Wire>, Io)>);

impl Pool {
    /// Opens one connection for each entry of `servers`. `timeout` applies to each request.
    pub(crate) async fn open(servers: &[Server], timeout: Duration) -> anyhow::Result<Self> {
        ensure!(!servers.is_empty(), "no server is given");
        let mut wires = Vec::new();
        for server in servers.iter().cloned() {
            let (requests, io) = connect(&server).await.context("opening connections")?;
            wires.push((Arc::new(Wire { server, timeout, requests: Some(requests).into() }), io));
        }
        Ok(Self(wires))
    }

    /// Assigns `count` clients to the connections round-robin, and spawns one task per connection.
    /// Each task returns the outputs of its clients.
    pub(crate) fn spawn<F: Future<Output: Send> + Send + 'static>(
        self,
        count: NonZeroU32,
        mut client: impl FnMut(usize, Arc<Wire>) -> F,
    ) -> JoinSet<Vec<F::Output>> {
        let mut tasks = JoinSet::new();
        let step = self.0.len();
        for (first, (wire, io)) in self.0.into_iter().enumerate() {
            let numbers = (first..count.get() as usize).step_by(step);
            let clients: FuturesUnordered<F> =
                numbers.map(|number| client(number, Arc::clone(&wire))).collect();
            tasks.spawn(async move {
                tokio::select! {
                    // Poll the clients first, so that their requests are sent immediately.
                    biased;
                    outputs = clients.collect::<Vec<_>>() => outputs,
                    never = wire.drive(io) => match never {},
                }
            });
        }
        tasks
    }
}

/// A connection that reconnects automatically. Errors are strings, since reports count them by
/// message.
pub(crate) struct Wire {
    server: Server,
    timeout: Duration,
    /// `None` while there is no connection.
    requests: Mutex<Option<SendRequest<Bytes>>>,
}

impl Wire {
    /// Drives IO, and reconnects when the connection closes.
    async fn drive(&self, mut io: Io) -> Infallible {
        loop {
            // Ignore the connection's error, because the requests in flight report it.
            drop(io.await);
            *self.requests.lock() = None;
            io = loop {
                if let Ok((requests, io)) = connect(&self.server).await {
                    *self.requests.lock() = Some(requests);
                    break io;
                }
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
            };
        }
    }

    pub(crate) async fn with_timeout<R>(
        &self,
        response: impl Future<Output = Result<R, String>>,
    ) -> Result<R, String> {
        let response = tokio::time::timeout(self.timeout, response).await;
        response.unwrap_or_else(|_elapsed| Err(format!("no answer within {:?}", self.timeout)))
    }

    /// Makes a unary call and waits for the response.
    pub(crate) async fn call<R: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<R, String> {
        self.with_timeout(async {
            let mut call = self.start(path, framed(request), true).await?;
            let response = call.response().await?;
            // Read to the end of the stream, to check the gRPC status in the trailers.
            while call.next().await?.is_some() {}
            Ok(response)
        })
        .await
    }

    /// Opens a stream and sends `count` copies of `request`. Dropping the [`Call`] closes it.
    pub(crate) async fn stream(
        &self,
        path: &'static str,
        request: &impl Message,
        count: usize,
    ) -> Result<Call, String> {
        self.start(path, framed(request).repeat(count).into(), false).await
    }

    async fn start(&self, path: &'static str, body: Bytes, is_last: bool) -> Result<Call, String> {
        let requests = self.requests.lock().clone().ok_or("not connected")?;
        let mut requests = requests.ready().await.map_err(text)?;
        let (response, mut request) =
            requests.send_request(self.head(path), false).map_err(text)?;
        request.send_data(body, is_last).map_err(text)?;
        let (head, body) = response.await.map_err(text)?.into_parts();
        check_status(&head.headers)?;
        Ok(Call { request, body })
    }

    fn head(&self, path: &'static str) -> Request<()> {
        let mut uri = self.server.uri.clone().into_parts();
        uri.path_and_query = Some(PathAndQuery::from_static(path));
        let mut request = Request::new(());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_parts(uri).expect("the URI has a scheme and an authority");
        let headers = request.headers_mut();
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        if let Some(token) = &self.server.token {
            headers.insert("token", token.clone());
        }
        request
    }
}

/// Both directions of a call in progress.
pub(crate) struct Call {
    request: SendStream<Bytes>,
    body: RecvStream,
}

impl Call {
    pub(crate) fn send(&mut self, request: &impl Message) -> Result<(), String> {
        self.request.send_data(framed(request), false).map_err(text)
    }

    /// Returns the next bytes, which may end mid-message, or `None` when the call has succeeded.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, String> {
        let Some(part) = self.body.data().await.transpose().map_err(text)? else {
            check_status(&self.body.trailers().await.map_err(text)?.unwrap_or_default())?;
            return Ok(None);
        };
        self.body.flow_control().release_capacity(part.len()).map_err(text)?;
        Ok(Some(part))
    }

    /// Receives the response to the only request in flight.
    pub(crate) async fn response<R: Message + Default>(&mut self) -> Result<R, String> {
        let mut bytes = Vec::new();
        loop {
            bytes.extend_from_slice(&self.next().await?.ok_or("the stream has ended")?);
            if let Some(([_, size @ ..], message)) = bytes.split_first_chunk::<GRPC_PREFIX_SIZE>()
                && message.len() >= u32::from_be_bytes(*size) as usize
            {
                return R::decode(message).map_err(text);
            }
        }
    }
}

async fn connect(server: &Server) -> anyhow::Result<(SendRequest<Bytes>, Io)> {
    let stream = Unvectored(server.connect().await?);
    let mut settings = Builder::new();
    settings.initial_window_size(WINDOW_SIZE_BYTES);
    settings.initial_connection_window_size(WINDOW_SIZE_BYTES);
    Ok(settings.handshake(stream).await?)
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

pub(crate) fn framed(message: &impl Message) -> Bytes {
    let size = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(GRPC_PREFIX_SIZE + size);
    // Not compressed.
    bytes.put_u8(0);
    // Saturating is harmless: a message too large for `u32` is rejected by the HTTP/2 library
    // anyway.
    bytes.put_u32(u32::try_from(size).unwrap_or(u32::MAX));
    message.encode(&mut bytes).expect("the buffer grows as needed");
    bytes.freeze()
}

/// Returns the server's error message if the headers or trailers carry a failure status.
fn check_status(headers: &HeaderMap) -> Result<(), String> {
    match Status::from_header_map(headers).filter(|status| status.code() != Code::Ok) {
        Some(status) if status.message().is_empty() => Err(status.code().description().to_owned()),
        Some(status) => Err(status.message().to_owned()),
        None => Ok(()),
    }
}

/// Hides a stream's support for vectored writes. With that support, the HTTP/2 library would write
/// each 256-byte message separately instead of batching them.
struct Unvectored(Stream);

impl AsyncRead for Unvectored {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for Unvectored {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

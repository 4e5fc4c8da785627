//! Puts, reads and watches over raw HTTP/2.
//!
//! With the gRPC library, a request costs the load generator as much CPU as the server, and the two
//! often share a machine. Here a connection's clients run in its IO task, so their requests are
//! batched.

use std::{
    convert::Infallible,
    io,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
};

use bytes::{BufMut as _, Bytes, BytesMut};
use futures::{StreamExt as _, stream::FuturesUnordered};
use h2::{
    RecvStream, SendStream,
    client::{Builder, Connection, SendRequest},
};
use kvraft_tls::Stream;
use prost::Message;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::sleep,
};
use tonic::{
    Status,
    codegen::http::{HeaderMap, Method, Request, Uri, header, uri::PathAndQuery},
};

use super::{
    load::{PAUSE_AFTER_ERROR, describe},
    server::Server,
};

/// Size of the gRPC message prefix: a compression flag and the length.
pub(super) const PREFIX_SIZE: usize = 5;

/// Responses are consumed immediately, so flow control is unnecessary.
const WINDOW_SIZE_BYTES: u32 = 1 << 30;

/// A connection that reconnects automatically.
pub(super) struct Wire {
    server: Server,
    /// `None` while there is no connection.
    requests: Mutex<Option<SendRequest<Bytes>>>,
}

/// The future that drives a connection's IO.
pub(super) type Io = Connection<Together, Bytes>;

impl Wire {
    /// Connects. Requests are only sent while [`Wire::run`] runs.
    pub(super) async fn open(server: Server) -> Result<(Arc<Self>, Io), String> {
        let (requests, io) = connect(&server).await?;
        Ok((Arc::new(Self { server, requests: Mutex::new(Some(requests)) }), io))
    }

    /// Drives the connection and its clients until all clients have finished.
    pub(super) async fn run(&self, io: Io, clients: impl IntoIterator<Item: Future<Output = ()>>) {
        let mut clients: FuturesUnordered<_> = clients.into_iter().collect();
        let clients = async { while clients.next().await.is_some() {} };
        tokio::select! {
            // Poll the clients first, so that their requests are sent immediately.
            biased;
            () = clients => {}
            never = self.keep(io) => match never {},
        }
    }

    /// Drives IO, and reconnects when the connection closes.
    async fn keep(&self, mut io: Io) -> Infallible {
        loop {
            // The requests in flight report the error.
            drop(io.await);
            self.set(None);
            io = loop {
                match connect(&self.server).await {
                    Ok((requests, io)) => {
                        self.set(Some(requests));
                        break io;
                    }
                    Err(_) => sleep(PAUSE_AFTER_ERROR).await,
                }
            };
        }
    }

    fn set(&self, requests: Option<SendRequest<Bytes>>) {
        *self.requests.lock().unwrap_or_else(PoisonError::into_inner) = requests;
    }

    /// Makes a unary call and waits for the response.
    pub(super) async fn call<A: Message + Default>(
        &self,
        path: &'static str,
        message: &impl Message,
    ) -> Result<A, String> {
        let mut parts = self.send(path, framed(message), true).await?;
        let mut answer = BytesMut::new();
        while let Some(part) = parts.next().await? {
            answer.extend_from_slice(&part);
        }
        let message = answer.get(PREFIX_SIZE..).ok_or("an answer without a message")?;
        A::decode(message).map_err(|error| error.to_string())
    }

    /// Opens a stream and sends `count` copies of `message`. It stays open until the `Answer` is
    /// dropped.
    pub(super) async fn stream(
        &self,
        path: &'static str,
        message: &impl Message,
        count: usize,
    ) -> Result<Answer, String> {
        self.send(path, framed(message).repeat(count).into(), false).await
    }

    async fn send(
        &self,
        path: &'static str,
        messages: Bytes,
        is_all: bool,
    ) -> Result<Answer, String> {
        let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let requests = requests.ok_or_else(|| "not connected".to_owned())?;
        let mut requests = requests.ready().await.map_err(text)?;
        let (answer, mut request) = requests.send_request(self.head(path), false).map_err(text)?;
        request.send_data(messages, is_all).map_err(text)?;
        let (head, body) = answer.await.map_err(text)?.into_parts();
        check(&head.headers)?;
        Ok(Answer { body, _request: request })
    }

    fn head(&self, path: &'static str) -> Request<()> {
        let mut uri = self.server.uri.clone().into_parts();
        uri.path_and_query = Some(PathAndQuery::from_static(path));
        let mut request = Request::new(());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_parts(uri).expect("a whole address, and a path");
        let headers = request.headers_mut();
        headers.insert(header::TE, header::HeaderValue::from_static("trailers"));
        let grpc = header::HeaderValue::from_static("application/grpc");
        headers.insert(header::CONTENT_TYPE, grpc);
        let token = self.server.token.as_ref();
        if let Some(Ok(token)) = token.map(|token| token.as_bytes().try_into()) {
            headers.insert("token", token);
        }
        request
    }
}

/// The streaming response to a call.
pub(super) struct Answer {
    body: RecvStream,
    _request: SendStream<Bytes>,
}

impl Answer {
    /// Returns the next bytes, which may end mid-message, or `None` when the call has succeeded.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, String> {
        let Some(part) = self.body.data().await.transpose().map_err(text)? else {
            check(&self.body.trailers().await.map_err(text)?.unwrap_or_default())?;
            return Ok(None);
        };
        self.body.flow_control().release_capacity(part.len()).map_err(text)?;
        Ok(Some(part))
    }
}

async fn connect(server: &Server) -> Result<(SendRequest<Bytes>, Io), String> {
    let stream = server.connect().await.map_err(|error| error.to_string())?;
    let mut settings = Builder::new();
    settings.initial_window_size(WINDOW_SIZE_BYTES);
    settings.initial_connection_window_size(WINDOW_SIZE_BYTES);
    settings.handshake(Together(stream)).await.map_err(text)
}

fn text(error: h2::Error) -> String {
    error.to_string()
}

pub(super) fn framed(message: &impl Message) -> Bytes {
    let size = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(PREFIX_SIZE + size);
    // Not compressed.
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(size).expect("values are far smaller"));
    message.encode(&mut bytes).expect("there is room for all of it");
    bytes.freeze()
}

/// Returns an error if the headers or trailers carry a failure status.
fn check(headers: &HeaderMap) -> Result<(), String> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != tonic::Code::Ok => Err(describe(&status)),
        Some(_) | None => Ok(()),
    }
}

/// Hides a stream's support for vectored writes. With them, the HTTP/2 library would write each
/// 256-byte message separately.
pub(super) struct Together(Stream);

impl AsyncRead for Together {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, to)
    }
}

impl AsyncWrite for Together {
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

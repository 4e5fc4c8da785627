//! The HTTP/1.1 client of the tests. Each request has its own connection, and is sent once.
//!
//! Only a test of the framing itself writes to a socket instead.

use std::{fmt, io, thread, time::Duration};

use http_body_util::BodyExt as _;
use hyper::{HeaderMap, StatusCode, client::conn::http1};
use hyper_util::rt::TokioIo;
use kvraft_wait::TEST_TIME_MAX;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("no response: {0}")]
    NoResponse(hyper::Error),
    #[error("incomplete response: {0}")]
    Incomplete(hyper::Error),
}

pub struct Request {
    address: String,
    message: hyper::Request<String>,
    /// The text after which the client stops reading the body.
    end: Option<&'static str>,
}

#[derive(Debug)]
pub struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// The body, with invalid UTF-8 replaced.
    pub body: String,
}

impl Request {
    /// Prepares a request to `host:port`. `line` is the method and the path, as in `GET /metrics`.
    pub fn new(address: impl fmt::Display, line: &str, body: &str) -> Self {
        let address = address.to_string();
        let (method, path) = line.split_once(' ').expect("the line has a method and a path");
        let builder = hyper::Request::builder().method(method).uri(path);
        let builder = builder.header("host", &address).header("connection", "close");
        let message = builder.body(body.to_owned()).expect("the request is valid");
        Self { address, message, end: None }
    }

    /// Adds or replaces a header.
    pub fn header(mut self, name: &'static str, value: &str) -> Self {
        self.message.headers_mut().insert(name, value.parse().expect("the header is valid"));
        self
    }

    /// Closes the connection once the body contains `text`, for a stream that does not end.
    pub fn until(self, text: &'static str) -> Self {
        Self { end: Some(text), ..self }
    }

    pub async fn send(self) -> Result<Response, Error> {
        let stream = TcpStream::connect(&self.address).await?;
        self.send_over(stream).await
    }

    /// Sends the request over an open connection, such as one with TLS.
    pub async fn send_over(
        self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<Response, Error> {
        let handshake = http1::handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.map_err(Error::NoResponse)?;
        tokio::spawn(connection);
        let response = sender.send_request(self.message).await.map_err(Error::NoResponse)?;
        let (head, mut frames) = response.into_parts();
        let mut bytes = Vec::new();
        while let Some(frame) = frames.frame().await {
            bytes.extend(frame.map_err(Error::Incomplete)?.into_data().unwrap_or_default());
            if self.end.is_some_and(|end| String::from_utf8_lossy(&bytes).contains(end)) {
                break;
            }
        }
        let body = String::from_utf8_lossy(&bytes).into_owned();
        Ok(Response { status: head.status, headers: head.headers, body })
    }

    /// Sends the request, and blocks the thread for at most [`TEST_TIME_MAX`].
    pub fn send_blocking(self) -> Result<Response, Error> {
        self.send_blocking_within(TEST_TIME_MAX)
    }

    pub fn send_blocking_within(self, timeout: Duration) -> Result<Response, Error> {
        let send = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let bounded = async { tokio::time::timeout(timeout, self.send()).await };
            runtime.block_on(bounded).map_err(io::Error::from)?
        };
        // The caller's thread may be running another runtime.
        thread::spawn(send).join().expect("the client does not panic")
    }
}

impl fmt::Display for Response {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "HTTP/1.1 {}\n\n{}", self.status, self.body)
    }
}

//! Waits for the server's first bytes on a TLS connection before sending any request.
//!
//! In TLS 1.3, the client finishes the handshake before the server has verified the client's
//! certificate. A rejection would otherwise close a connection with requests in flight, and leave
//! their outcome unknown.
//!
//! The client sends the HTTP/2 preface alone, and the server responds with its settings (RFC 9113
//! §3.4). If the server waits for more data instead, the client proceeds without a response.

use std::{
    io::{self, ErrorKind, IoSlice},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf},
    time::timeout,
};

/// The HTTP/2 client connection preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// How long to wait for the server's response to the preface.
const ANSWER_TIME_MAX: Duration = Duration::from_millis(500);

/// A connection whose preface has been sent. The HTTP library's own preface is discarded.
#[derive(Debug)]
pub(crate) struct Greeted<S> {
    stream: S,
    /// The first byte of the server's response.
    heard: Option<u8>,
    /// The number of preface bytes from the library that remain to be discarded.
    unsaid: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Greeted<S> {
    pub(crate) async fn new(mut stream: S) -> io::Result<Self> {
        stream.write_all(PREFACE).await?;
        stream.flush().await?;
        let mut byte = [0];
        let heard = match timeout(ANSWER_TIME_MAX, stream.read(&mut byte)).await {
            Ok(Ok(0)) => {
                let text = "closed by the server after the TLS handshake";
                return Err(io::Error::new(ErrorKind::UnexpectedEof, text));
            }
            Ok(read) => read.map(|_| Some(byte[0]))?,
            Err(_) => None,
        };
        Ok(Self { stream, heard, unsaid: PREFACE.len() })
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Greeted<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if 0 < to.remaining()
            && let Some(byte) = self.heard.take()
        {
            to.put_slice(&[byte]);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_read(context, to)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Greeted<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.unsaid == 0 {
            return Pin::new(&mut self.stream).poll_write(context, bytes);
        }
        let size = self.unsaid.min(bytes.len());
        self.unsaid -= size;
        Poll::Ready(Ok(size))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.unsaid == 0 {
            return Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        }
        let first = parts.iter().find(|part| !part.is_empty());
        self.poll_write(context, first.map_or(&[], |part| part))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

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
    io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader, ReadBuf},
    time::timeout,
};

/// The HTTP/2 client connection preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// How long to wait for the server's response to the preface.
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(500);

/// A connection whose preface has been sent. The HTTP library's own preface is discarded.
#[derive(Debug)]
pub(crate) struct PrefaceSent<S> {
    /// Buffers only the first byte of the server's response. Larger reads bypass the buffer.
    stream: BufReader<S>,
    /// The number of preface bytes from the library that remain to be discarded.
    to_discard: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> PrefaceSent<S> {
    pub(crate) async fn new(mut stream: S) -> io::Result<Self> {
        stream.write_all(PREFACE).await?;
        stream.flush().await?;
        let mut stream = BufReader::with_capacity(1, stream);
        if let Ok(read) = timeout(RESPONSE_TIME_MAX, stream.fill_buf()).await
            && read?.is_empty()
        {
            let text = "closed by the server after the TLS handshake";
            return Err(io::Error::new(ErrorKind::UnexpectedEof, text));
        }
        Ok(Self { stream, to_discard: PREFACE.len() })
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PrefaceSent<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, to)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for PrefaceSent<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.to_discard == 0 {
            return Pin::new(&mut self.stream).poll_write(context, bytes);
        }
        let size = self.to_discard.min(bytes.len());
        self.to_discard -= size;
        Poll::Ready(Ok(size))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.to_discard == 0 {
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

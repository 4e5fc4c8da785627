//! A connection with or without TLS.

use std::{
    fmt,
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf, empty};

use crate::tls::rejection::explain;

/// A connection with or without TLS, whose handshake may still be pending.
pub struct Stream {
    state: State,
    moved: Arc<AtomicU64>,
}

enum State {
    Open(Box<dyn Duplex>),
    Opening(Pin<Box<dyn Future<Output = io::Result<Stream>> + Send>>),
}

trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Duplex for S {}

impl Stream {
    /// Wraps an established connection.
    pub fn open(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Self {
        Self::new(State::Open(Box::new(stream)))
    }

    /// Wraps a handshake that runs on the first read or write, so that the accept loop does not
    /// wait for it. That first call returns any handshake error.
    pub fn opening(stream: impl Future<Output = io::Result<Self>> + Send + 'static) -> Self {
        Self::new(State::Opening(Box::pin(stream)))
    }

    fn new(state: State) -> Self {
        Self { state, moved: Arc::default() }
    }

    /// A shared counter of the bytes read and written, which lets the caller observe progress
    /// during a large message.
    pub fn moved(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.moved)
    }

    fn count(&self, bytes: usize) {
        self.moved.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Duplex>>> {
        while let State::Opening(opening) = &mut self.state {
            let opened = ready!(opening.as_mut().poll(context));
            // If the handshake failed, replace it with an empty stream, because its future must not
            // be polled again.
            let (stream, outcome) = match opened {
                Ok(stream) => (stream, Ok(())),
                Err(error) => (Self::open(empty()), Err(error)),
            };
            self.state = stream.state;
            outcome?;
        }
        match &mut self.state {
            State::Open(stream) => Poll::Ready(Ok(Pin::new(&mut **stream))),
            State::Opening(_) => unreachable!("the loop ends only when the stream is open"),
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = to.filled().len();
        let polled = ready!(self.poll_open(context))?.poll_read(context, to);
        self.count(to.filled().len().saturating_sub(before));
        // Reword read errors too: in TLS 1.3, the server's rejection of a certificate arrives after
        // the handshake.
        polled.map_err(explain)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(ready!(self.poll_open(context))?.poll_write(context, bytes))?;
        self.count(written);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(ready!(self.poll_open(context))?.poll_write_vectored(context, parts))?;
        self.count(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        match &self.state {
            State::Open(stream) => stream.is_write_vectored(),
            State::Opening(_) => false,
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(context))?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.state {
            State::Open(stream) => Pin::new(&mut **stream).poll_shutdown(context),
            // Shutdown does not wait for a handshake.
            State::Opening(_) => Poll::Ready(Ok(())),
        }
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.state {
            State::Open(_) => "open",
            State::Opening(_) => "opening",
        };
        f.debug_tuple("Stream").field(&state).finish()
    }
}

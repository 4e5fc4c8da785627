//! Buffers a connection's writes, so that all responses of one turn need one system call.
//!
//! The HTTP/2 library writes each message of 256 bytes or more separately, and each write wakes the
//! client.
//!
//! Invariant: data stays buffered until [`Outlet::poll_write_out`] is called, the connection is
//! shut down, or the buffer reaches [`SIZE_BYTES_MAX`].

use std::{
    cell::Cell,
    io::{self, ErrorKind, IoSlice},
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum size of the buffer.
const SIZE_BYTES_MAX: usize = 64 * 1024;

thread_local! {
    /// The most recently drained buffer, for reuse by the next connection that writes. Idle
    /// connections hold no memory, and few buffers are allocated.
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A connection with buffered writes.
pub(super) struct Gathered<S>(Arc<Mutex<Gathering<S>>>);

/// The handle that flushes the buffer.
pub(super) struct Outlet<S>(Arc<Mutex<Gathering<S>>>);

struct Gathering<S> {
    stream: S,
    /// The bytes from `written` on are pending.
    bytes: Vec<u8>,
    written: usize,
    /// Whether the stream still needs a flush. A TLS stream, for example, buffers data itself.
    is_flushing: bool,
}

pub(super) fn gathered<S>(stream: S) -> (Gathered<S>, Outlet<S>) {
    let gathering = Gathering::new(stream);
    let gathering = Arc::new(Mutex::new(gathering));
    (Gathered(Arc::clone(&gathering)), Outlet(gathering))
}

/// Only the connection's own task takes this lock, so it is never contended.
fn lock<S>(gathering: &Mutex<Gathering<S>>) -> MutexGuard<'_, Gathering<S>> {
    gathering.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<S: AsyncWrite + Unpin> Outlet<S> {
    /// Writes until the buffer is empty or the socket is full.
    pub(super) fn poll_write_out(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        lock(&self.0).poll_write_out(context)
    }
}

impl<S> Gathering<S> {
    fn new(stream: S) -> Self {
        Self { stream, bytes: Vec::new(), written: 0, is_flushing: false }
    }
}

impl<S: AsyncWrite + Unpin> Gathering<S> {
    fn poll_write_out(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.bytes.len() {
            let waiting = &self.bytes[self.written..];
            match ready!(Pin::new(&mut self.stream).poll_write(context, waiting))? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                size => self.written += size,
            }
        }
        if !self.bytes.is_empty() {
            self.bytes.clear();
            SPARE.set(std::mem::take(&mut self.bytes));
            (self.written, self.is_flushing) = (0, true);
        }
        if self.is_flushing {
            ready!(Pin::new(&mut self.stream).poll_flush(context))?;
            self.is_flushing = false;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_gather(
        &mut self,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if SIZE_BYTES_MAX <= self.bytes.len() {
            ready!(self.poll_write_out(context))?;
        }
        let before = self.bytes.len();
        if before == 0 {
            self.bytes = SPARE.take();
        }
        for part in parts {
            let room = SIZE_BYTES_MAX - self.bytes.len();
            self.bytes.extend_from_slice(&part[..part.len().min(room)]);
        }
        Poll::Ready(Ok(self.bytes.len() - before))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Gathered<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(&self.0).stream).poll_read(context, to)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Gathered<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        lock(&self.0).poll_gather(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        lock(&self.0).poll_gather(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing, because the library flushes after every message.
    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut gathering = lock(&self.0);
        ready!(gathering.poll_write_out(context))?;
        Pin::new(&mut gathering.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    /// Like a TLS stream: it sends data only on a flush, which may take several attempts.
    struct Slow {
        held: Vec<u8>,
        sent: Vec<u8>,
        attempts: usize,
    }

    impl AsyncWrite for Slow {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _context: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.held.extend_from_slice(bytes);
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            if self.attempts < 3 {
                self.attempts += 1;
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let held = std::mem::take(&mut self.held);
            self.sent.extend(held);
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.poll_flush(context)
        }
    }

    #[tokio::test]
    async fn nothing_is_held_back_by_the_stream() {
        let slow = Slow { held: Vec::new(), sent: Vec::new(), attempts: 0 };
        let mut gathering = Gathering::new(slow);
        let parts = [IoSlice::new(b"answer")];
        poll_fn(|context| gathering.poll_gather(context, &parts)).await.unwrap();
        poll_fn(|context| gathering.poll_write_out(context)).await.unwrap();
        assert_eq!(gathering.stream.sent, b"answer");
    }

    /// Data beyond the buffer size is sent immediately, and the rest on request. Nothing is lost.
    #[tokio::test]
    async fn what_is_written_leaves_together() {
        let (near, mut far) = duplex(4 * SIZE_BYTES_MAX);
        let (mut gathered, outlet) = gathered(near);
        gathered.write_all(b"one ").await.unwrap();
        gathered.write_all(b"two").await.unwrap();
        gathered.flush().await.unwrap();
        let mut read = [0; 16];
        assert!(far.read(&mut read).now_or_never().is_none(), "it waits for more");
        poll_fn(|context| outlet.poll_write_out(context)).await.unwrap();
        assert_eq!(far.read(&mut read).await.unwrap(), 7);
        assert_eq!(&read[..7], b"one two");
        let large = vec![7; 3 * SIZE_BYTES_MAX + 1];
        gathered.write_all(&large).await.unwrap();
        gathered.shutdown().await.unwrap();
        drop((gathered, outlet));
        let mut rest = Vec::new();
        far.read_to_end(&mut rest).await.unwrap();
        assert!(rest == large);
    }
}

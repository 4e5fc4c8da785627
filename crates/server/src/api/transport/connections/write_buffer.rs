//! Buffers a connection's writes, so that all responses that are ready together need one system
//! call.
//!
//! The HTTP/2 library writes each message of 256 bytes or more separately, and each write wakes the
//! client.
//!
//! Invariant: data stays buffered until [`Flusher::poll_drain`] is called, the connection is
//! shut down, or the buffer reaches [`SIZE_BYTES_MAX`].

use std::{
    cell::Cell,
    io::{self, ErrorKind, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const SIZE_BYTES_MAX: usize = 64 * 1024;

/// The most input that [`Flusher::read_ahead`] keeps, and the most that it reads at once.
const READ_AHEAD_BYTES_MAX: usize = 16 * 1024;
const READ_SIZE_BYTES: usize = 1024;

thread_local! {
    /// The most recently drained buffer, for reuse by the next connection that writes. Idle
    /// connections hold no memory, and few buffers are allocated.
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A connection with buffered writes. Only its own task takes the lock, which is never contended.
pub(super) struct BufferedStream<S>(Arc<Mutex<WriteBuffer<S>>>);

pub(super) struct Flusher<S>(Arc<Mutex<WriteBuffer<S>>>);

struct WriteBuffer<S> {
    stream: S,
    /// The buffered output. `bytes[written..]` has not been written to `stream` yet.
    bytes: Vec<u8>,
    written: usize,
    /// Whether the stream still needs a flush. A TLS stream, for example, buffers data itself.
    is_flushing: bool,
    /// Whether the library has flushed since its last write, which it does only between frames.
    is_between_frames: bool,
    /// Input that the library has not read yet.
    input: Bytes,
}

pub(super) fn buffered<S>(stream: S) -> (BufferedStream<S>, Flusher<S>) {
    let buffer = WriteBuffer {
        stream,
        bytes: Vec::new(),
        written: 0,
        is_flushing: false,
        is_between_frames: false,
        input: Bytes::new(),
    };
    let buffer = Arc::new(Mutex::new(buffer));
    (BufferedStream(Arc::clone(&buffer)), Flusher(buffer))
}

impl<S: AsyncWrite + Unpin> Flusher<S> {
    /// Applies a predicate to the buffered output. Returns false while a drain is incomplete.
    pub(super) fn holds(&self, predicate: impl FnOnce(&[u8]) -> bool) -> bool {
        let buffer = self.0.lock();
        buffer.written == 0 && !buffer.is_flushing && predicate(&buffer.bytes)
    }

    /// Adds a frame of the caller, unless other output is waiting.
    pub(super) fn insert_if_idle(&self, frame: &[u8]) {
        let mut buffer = self.0.lock();
        if buffer.is_between_frames && buffer.bytes.is_empty() {
            buffer.bytes.extend_from_slice(frame);
        }
    }

    /// Writes until the buffer is empty or the socket is full.
    pub(super) fn poll_drain(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().poll_drain(context)
    }
}

impl<S: AsyncRead + Unpin> Flusher<S> {
    /// Takes some input from the socket, and keeps it for the library.
    pub(super) fn read_ahead(&self, context: &mut Context<'_>) {
        let mut buffer = self.0.lock();
        let mut space = [0; READ_SIZE_BYTES];
        let mut read = ReadBuf::new(&mut space);
        // After an error, the library's next read or write fails too.
        if buffer.input.len() < READ_AHEAD_BYTES_MAX
            && let Poll::Ready(Ok(())) = Pin::new(&mut buffer.stream).poll_read(context, &mut read)
        {
            buffer.input = [&buffer.input, read.filled()].concat().into();
        }
    }

    /// Discards input until the client closes its side.
    pub(super) fn poll_eof(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut buffer = self.0.lock();
        let mut space = [0; READ_SIZE_BYTES];
        loop {
            let mut read = ReadBuf::new(&mut space);
            let result = ready!(Pin::new(&mut buffer.stream).poll_read(context, &mut read));
            if result.is_err() || read.filled().is_empty() {
                return Poll::Ready(());
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> WriteBuffer<S> {
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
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
            self.written = 0;
            self.is_flushing = true;
        }
        if self.is_flushing {
            ready!(Pin::new(&mut self.stream).poll_flush(context))?;
            self.is_flushing = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Copies as much of `parts` as fits, and returns its size. Drains a full buffer first.
    fn poll_append(
        &mut self,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.is_between_frames = false;
        if self.bytes.len() >= SIZE_BYTES_MAX {
            ready!(self.poll_drain(context))?;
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

impl<S: AsyncRead + Unpin> AsyncRead for BufferedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut buffer = self.0.lock();
        if buffer.input.is_empty() {
            return Pin::new(&mut buffer.stream).poll_read(context, to);
        }
        let size = buffer.input.len().min(to.remaining());
        to.put_slice(&buffer.input.split_to(size));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BufferedStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_append(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_append(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Sends nothing, because the HTTP/2 library flushes after every message, which would defeat
    /// the buffering.
    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().is_between_frames = true;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffer = self.0.lock();
        ready!(buffer.poll_drain(context))?;
        Pin::new(&mut buffer.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    /// Like a TLS stream: it sends data only on a flush, which may take several attempts.
    struct FlushOnlyStream {
        pending: Vec<u8>,
        sent: Vec<u8>,
        attempts: usize,
    }

    impl AsyncWrite for FlushOnlyStream {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _context: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.pending.extend_from_slice(bytes);
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            if self.attempts < 3 {
                self.attempts += 1;
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let pending = std::mem::take(&mut self.pending);
            self.sent.extend(pending);
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.poll_flush(context)
        }
    }

    #[tokio::test]
    async fn drain_flushes_the_inner_stream() {
        let stream = FlushOnlyStream { pending: Vec::new(), sent: Vec::new(), attempts: 0 };
        let (_, flusher) = buffered(stream);
        let mut buffer = Arc::into_inner(flusher.0).unwrap().into_inner();
        let parts = [IoSlice::new(b"answer")];
        poll_fn(|context| buffer.poll_append(context, &parts)).await.unwrap();
        poll_fn(|context| buffer.poll_drain(context)).await.unwrap();
        assert_eq!(buffer.stream.sent, b"answer");
    }

    #[tokio::test]
    async fn frame_is_never_inserted_into_another() {
        let (near, mut far) = duplex(64);
        let (mut buffered, flusher) = buffered(near);
        let drain = || poll_fn(|context| flusher.poll_drain(context));
        buffered.write_all(b"(fra").await.unwrap();
        drain().await.unwrap();
        flusher.insert_if_idle(b"(early)");
        buffered.write_all(b"me)").await.unwrap();
        buffered.flush().await.unwrap();
        drain().await.unwrap();
        flusher.insert_if_idle(b"(ping)");
        buffered.shutdown().await.unwrap();
        let mut sent = String::new();
        far.read_to_string(&mut sent).await.unwrap();
        assert_eq!(sent, "(frame)(ping)");
    }

    #[tokio::test]
    async fn input_that_is_read_ahead_is_bounded_and_keeps_its_order() {
        let input = Vec::from_iter((0..=250).cycle().take(2 * READ_AHEAD_BYTES_MAX));
        let (near, mut far) = duplex(input.len());
        let (mut buffered, flusher) = buffered(near);
        far.write_all(&input).await.unwrap();
        drop(far);
        for _ in 0..100 {
            flusher.read_ahead(&mut Context::from_waker(std::task::Waker::noop()));
        }
        assert_eq!(flusher.0.lock().input.len(), READ_AHEAD_BYTES_MAX);
        let mut read = Vec::new();
        buffered.read_to_end(&mut read).await.unwrap();
        assert!(read == input);
    }

    /// Data beyond the buffer size is sent immediately, and the rest on request. Nothing is lost.
    #[tokio::test]
    async fn writes_are_buffered_until_drained() {
        let (near, mut far) = duplex(4 * SIZE_BYTES_MAX);
        let (mut buffered, flusher) = buffered(near);
        buffered.write_all(b"one ").await.unwrap();
        buffered.write_all(b"two").await.unwrap();
        buffered.flush().await.unwrap();
        let mut read = [0; 16];
        assert!(far.read(&mut read).now_or_never().is_none(), "a flush must not send the data");
        poll_fn(|context| flusher.poll_drain(context)).await.unwrap();
        assert_eq!(far.read(&mut read).await.unwrap(), 7);
        assert_eq!(&read[..7], b"one two");
        let large = vec![7; 3 * SIZE_BYTES_MAX + 1];
        buffered.write_all(&large).await.unwrap();
        buffered.shutdown().await.unwrap();
        drop((buffered, flusher));
        let mut rest = Vec::new();
        far.read_to_end(&mut rest).await.unwrap();
        assert!(rest == large);
    }
}

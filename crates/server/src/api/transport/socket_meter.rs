//! Counts the traffic of a client's socket.
//!
//! It wraps the socket below TLS, because a slow link may take seconds for one TLS record.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use kvraft_replica::policy::liveness::SocketTraffic;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

#[derive(Default)]
pub(super) struct SocketMeter {
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    resumed_count: AtomicU64,
}

impl SocketMeter {
    pub(super) fn wrap<S>(self: &Arc<Self>, socket: S) -> MeteredSocket<S> {
        MeteredSocket { socket, meter: Arc::clone(self), is_full: false }
    }

    pub(super) fn traffic(&self) -> SocketTraffic {
        SocketTraffic {
            received_bytes: self.received_bytes.load(Relaxed),
            sent_bytes: self.sent_bytes.load(Relaxed),
            resumed_count: self.resumed_count.load(Relaxed),
        }
    }
}

pub(super) struct MeteredSocket<S> {
    socket: S,
    meter: Arc<SocketMeter>,
    /// Whether the last write had to wait.
    is_full: bool,
}

impl<S> MeteredSocket<S> {
    fn on_write(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        let was_full = std::mem::replace(&mut self.is_full, written.is_pending());
        let size_bytes = ready!(written)?;
        self.meter.sent_bytes.fetch_add(size_bytes as u64, Relaxed);
        if was_full {
            self.meter.resumed_count.fetch_add(1, Relaxed);
        }
        Poll::Ready(Ok(size_bytes))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MeteredSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = to.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(context, to))?;
        self.meter.received_bytes.fetch_add((to.filled().len() - before) as u64, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MeteredSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.on_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, parts);
        self.on_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn only_a_write_that_had_to_wait_counts_as_resumed() {
        let (near, mut far) = duplex(4);
        let meter = Arc::new(SocketMeter::default());
        let mut near = meter.wrap(near);
        assert!(near.write_all(b"abcde").now_or_never().is_none());
        assert_eq!(meter.traffic(), SocketTraffic { sent_bytes: 4, ..Default::default() });
        far.read_u8().await.unwrap();
        far.write_u16(7).await.unwrap();
        near.write_all(b"e").await.unwrap();
        near.read_u16().await.unwrap();
        let expected = SocketTraffic { received_bytes: 2, sent_bytes: 5, resumed_count: 1 };
        assert_eq!(meter.traffic(), expected);
    }
}

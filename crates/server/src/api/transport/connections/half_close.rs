//! Lets a probe close its side of the connection before it has read the response.
//!
//! Shell probes such as `printf 'GET /health HTTP/1.0\r\n\r\n' | nc -N` do this, and hyper treats
//! it as a disconnect. hyper's own `half_close` setting applies to all requests, so it would keep
//! the watches and lock requests of departed clients alive.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A reader that does not report the end of its input while an [`EofGuard`] exists.
struct HalfClosable<S> {
    stream: S,
    gate: EofGate,
}

/// Creates the `EofGuard`s that hide the end of a connection's input. One flag is enough, because
/// the connection serves one request at a time.
#[derive(Clone, Default)]
pub(super) struct EofGate(Arc<GateState>);

#[derive(Default)]
struct GateState {
    is_held: AtomicBool,
    reader: AtomicWaker,
}

pub(super) struct EofGuard(Arc<GateState>);

impl EofGate {
    pub(super) fn wrap<S: AsyncRead + AsyncWrite>(
        &self,
        stream: S,
    ) -> impl AsyncRead + AsyncWrite + use<S> {
        let (stream, writer) = tokio::io::split(stream);
        tokio::io::join(HalfClosable { stream, gate: self.clone() }, writer)
    }

    pub(super) fn hold(&self) -> EofGuard {
        self.0.is_held.store(true, Ordering::SeqCst);
        EofGuard(Arc::clone(&self.0))
    }
}

impl Drop for EofGuard {
    fn drop(&mut self) {
        self.0.is_held.store(false, Ordering::SeqCst);
        self.0.reader.wake();
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for HalfClosable<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = to.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, to));
        let is_eof = match &read {
            Ok(()) => to.filled().len() == before,
            // A TLS client that closes without `close_notify` causes this error instead of an empty
            // read.
            Err(error) => error.kind() == io::ErrorKind::UnexpectedEof,
        };
        if is_eof {
            self.gate.0.reader.register(context.waker());
            if self.gate.0.is_held.load(Ordering::SeqCst) {
                return Poll::Pending;
            }
        }
        Poll::Ready(read)
    }
}

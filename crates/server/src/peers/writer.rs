//! Writes a connection's queued frames to its socket.
//!
//! Waking the connection's task costs more than a small write, so the thread that queued the frames
//! tries the write itself. The task handles large batches, a full socket, and errors.
//!
//! A ping that is nearly due is sent with the next batch. A separate ping wakes both servers, and
//! would cost an idle cluster more than its heartbeats.
//!
//! Invariants:
//! - frames leave the queue only while the [`Writer`] is locked, so they stay in order;
//! - [`flush`] never waits for the socket, and wakes the task unless it has written everything.

use std::{collections::VecDeque, future::poll_fn, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt as _, SinkExt as _, stream::SplitSink};
use tokio::{sync::Mutex, time::Instant};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::{
    dial::Socket,
    frame::{ConnectionKind, seal},
    link::Peer,
    ping::Progress,
};

/// Bytes taken from the queue for one flush: large enough to amortise the system call, small enough
/// not to delay a ping for long.
const BATCH_SIZE_BYTES_MAX: usize = 512 * 1024;

/// A longer queue is left to the task, so that checksums and encryption do not delay consensus.
const DIRECT_SIZE_BYTES_MAX: u64 = 16 * 1024;

pub(super) type SharedWriter = Arc<Mutex<Writer>>;

/// The write half of an outgoing connection.
#[derive(Debug)]
pub(super) struct Writer {
    sink: SplitSink<Socket, Message>,
    /// Frames that were taken from the queue, and not yet passed to `sink`.
    batch: VecDeque<Bytes>,
    /// The sequence number of the last frame that was passed to `sink`.
    number: u64,
    /// An error in [`flush`], which the task has yet to receive.
    failure: Option<Error>,
    progress: Progress,
    pinged_at: Instant,
    /// The minimum time since the last ping before a batch carries the next one.
    early_ping_delay: Duration,
}

impl Writer {
    pub(super) fn shared(
        sink: SplitSink<Socket, Message>,
        progress: Progress,
        ping_interval: Duration,
    ) -> SharedWriter {
        Arc::new(Mutex::new(Self {
            sink,
            batch: VecDeque::new(),
            number: 0,
            failure: None,
            progress,
            pinged_at: Instant::now(),
            early_ping_delay: ping_interval * 3 / 4,
        }))
    }

    pub(super) async fn ping(&mut self) -> Result<(), Error> {
        self.buffer_ping().await?;
        self.sink.flush().await
    }

    async fn buffer_ping(&mut self) -> Result<(), Error> {
        self.sink.feed(Message::Ping(self.progress.encode_ping())).await?;
        self.pinged_at = Instant::now();
        Ok(())
    }

    /// Writes one batch, and wakes the task if more is queued. If the future is dropped, the next
    /// call continues that batch.
    pub(super) async fn write_batch(
        &mut self,
        peer: &Peer,
        kind: ConnectionKind,
    ) -> Result<(), Error> {
        if let Some(error) = self.failure.take() {
            return Err(error);
        }
        // The ping goes first, so that its round trip does not include the batch.
        if self.pinged_at.elapsed() >= self.early_ping_delay {
            self.buffer_ping().await?;
        }
        if self.batch.is_empty() {
            self.batch = peer.queue(kind).take(BATCH_SIZE_BYTES_MAX).into();
        }
        while let Some(payload) = self.batch.front() {
            poll_fn(|context| self.sink.poll_ready_unpin(context)).await?;
            self.number += 1;
            self.sink.start_send_unpin(Message::Binary(seal(self.number, payload)))?;
            peer.count_sent(payload.len());
            self.batch.pop_front();
        }
        self.sink.flush().await?;
        peer.queue(kind).notify_if_pending();
        Ok(())
    }
}

/// Writes a connection's queued frames on this thread if that is cheap, or else wakes its task.
pub(super) fn flush(peer: &Peer, kind: ConnectionKind) {
    let queue = peer.queue(kind);
    let size_bytes = queue.size_bytes();
    if size_bytes == 0 {
        return;
    }
    let is_written = size_bytes <= DIRECT_SIZE_BYTES_MAX && try_write(peer, kind);
    if !is_written {
        queue.notify();
    }
}

/// Returns whether a batch was written completely.
fn try_write(peer: &Peer, kind: ConnectionKind) -> bool {
    let Some(writer) = peer.queue(kind).writer() else { return false };
    let Ok(mut writer) = writer.try_lock() else { return false };
    match writer.write_batch(peer, kind).now_or_never() {
        Some(Ok(())) => true,
        Some(Err(error)) => {
            writer.failure = Some(error);
            false
        }
        None => false,
    }
}

//! Runs an established outgoing connection: writes its frames and pings, and detects its silence.
//!
//! Invariant: a blocked write delays no timeout.

use std::sync::Arc;

use futures::{StreamExt as _, stream::SplitStream};
use tokio::{
    sync::Notify,
    time::{self, Instant},
};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::{
    Net,
    dial::{DialError, Socket},
    frame::ConnectionKind,
    link::Peer,
    ping::{Ping, Progress},
    writer::{SharedWriter, Writer},
};

struct Outgoing<'a> {
    net: &'a Net,
    peer: &'a Peer,
    kind: ConnectionKind,
    progress: Progress,
    ping_due: Notify,
}

/// Opens the queue, serves the connection until it fails, and returns the reason.
pub(super) async fn run(net: &Net, peer: &Peer, kind: ConnectionKind, socket: Socket) -> DialError {
    let progress = Progress::new(socket.get_ref().moved());
    let (sink, messages) = socket.split();
    let writer = Writer::shared(sink, progress.clone(), net.config.ping_interval_on(kind));
    let connection = Outgoing { net, peer, kind, progress, ping_due: Notify::new() };
    peer.outgoing_up(kind, Arc::clone(&writer));
    tokio::select! {
        biased;
        end = connection.monitor(messages) => end,
        error = connection.write(&writer) => error.into(),
    }
}

impl Outgoing<'_> {
    async fn write(&self, writer: &SharedWriter) -> Error {
        loop {
            // Biased, so that a busy queue does not delay a ping.
            let written = tokio::select! {
                biased;
                () = self.ping_due.notified() => writer.lock().await.ping().await,
                () = self.peer.queue(self.kind).arrived() => {
                    writer.lock().await.write_batch(self.peer, self.kind).await
                }
            };
            if let Err(error) = written {
                return error;
            }
        }
    }

    /// Schedules pings and reads pongs, until the peer closes the connection or is silent.
    async fn monitor(&self, mut messages: SplitStream<Socket>) -> DialError {
        let Self { net, peer, kind, .. } = *self;
        let ping_interval = net.config.ping_interval_on(kind);
        let mut ping_at = Instant::now();
        // The time of the oldest unanswered ping, and the bytes written before it.
        let mut unanswered: Option<(Instant, u64)> = None;
        // The number of bytes that the peer is known to have received.
        let mut received = self.progress.moved_bytes();
        let mut answered_at = Instant::now();
        let mut control_failed = std::pin::pin!(peer.control_failed.notified());
        // A bulk connection probably shares the fate of the control connection, and so gets its
        // timeout. Only one that is transferring data gets pongs often enough to survive that.
        let mut is_suspect = false;
        loop {
            // Biased: check for input before the timeouts, since this process may have been paused.
            tokio::select! {
                biased;
                message = messages.next() => match message {
                    Some(Ok(Message::Pong(pong))) => {
                        let oldest = unanswered.take();
                        answered_at = Instant::now();
                        let ping = self.progress.decode_pong(pong);
                        if let Some(ping) = &ping {
                            // A ping that the writer has sent early replaces the next one.
                            ping_at = ping_at.max(ping.sent_at + ping_interval);
                            received = received.max(ping.moved_bytes);
                        } else if let Some((_, written)) = oldest {
                            received = written;
                        }
                        self.on_pong(ping);
                        if is_suspect && peer.has_control() {
                            is_suspect = false;
                            control_failed.set(peer.control_failed.notified());
                        }
                    }
                    Some(Ok(Message::Ping(_))) => {}
                    Some(Ok(Message::Close(_))) | None => return DialError::Closed,
                    Some(Ok(_)) => return DialError::UnexpectedFrame,
                    Some(Err(error)) => return error.into(),
                },
                () = &mut control_failed, if kind == ConnectionKind::Bulk && !is_suspect => {
                    is_suspect = true;
                }
                () = time::sleep_until(answered_at + net.config.silence_max), if is_suspect => {
                    return DialError::ControlFailed;
                }
                () = time::sleep_until(ping_at) => {
                    ping_at = Instant::now() + ping_interval;
                    let moved = self.progress.moved_bytes();
                    let (sent, written) = *unanswered.get_or_insert_with(|| (Instant::now(), moved));
                    if sent.elapsed() >= net.config.ping_timeout(kind, written - received) {
                        return DialError::Unresponsive(net.config.silence_timeout(kind));
                    }
                    self.ping_due.notify_one();
                }
            }
        }
    }

    fn on_pong(&self, ping: Option<Ping>) {
        if self.kind == ConnectionKind::Bulk {
            return;
        }
        if let Some(ping) = ping {
            let took = ping.sent_at.elapsed();
            self.peer.round_trips.observe(took);
            self.peer.recent_round_trips.observe(took);
        }
        self.peer.outgoing_alive(self.net.config.ping_interval * 2);
    }
}

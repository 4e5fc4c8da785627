//! Runs an established outgoing connection: writes its frames and pings, and detects its silence.
//!
//! Invariant: a blocked write delays no timeout.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use futures::{StreamExt as _, stream::SplitStream};
use tokio::{sync::Notify, time};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::{
    Net,
    dial::{DialError, Socket},
    frame::ConnectionKind,
    link::Peer,
    ping,
    writer::{SharedWriter, Writer},
};

struct Outgoing<'a> {
    net: &'a Net,
    peer: &'a Peer,
    kind: ConnectionKind,
    began: Instant,
    /// The bytes that the socket has transferred.
    moved: Arc<AtomicU64>,
    ping_due: Notify,
}

/// Opens the queue, serves the connection until it fails, and returns the reason.
pub(super) async fn run(net: &Net, peer: &Peer, kind: ConnectionKind, socket: Socket) -> DialError {
    let moved = socket.get_ref().moved();
    let connection =
        Outgoing { net, peer, kind, began: Instant::now(), moved, ping_due: Notify::new() };
    let (sink, messages) = socket.split();
    let writer = Writer::shared(sink);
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
                () = self.ping_due.notified() => {
                    let mut writer = writer.lock().await;
                    writer.ping(ping::payload(self.began.elapsed())).await
                }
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
        let mut ticks = time::interval(net.config.ping_interval_on(kind));
        ticks.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
        // The time of the oldest unanswered ping, and the bytes written before it.
        let mut unanswered: Option<(Instant, u64)> = None;
        // The number of bytes that the peer is known to have received.
        let mut received = self.moved.load(Ordering::Relaxed);
        let mut answered_at = time::Instant::now();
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
                        if let Some((_, written)) = unanswered.take() {
                            received = written;
                        }
                        answered_at = time::Instant::now();
                        self.on_pong(&pong);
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
                _ = ticks.tick() => {
                    let moved = self.moved.load(Ordering::Relaxed);
                    let (sent, written) = *unanswered.get_or_insert_with(|| (Instant::now(), moved));
                    if sent.elapsed() >= net.config.ping_timeout(kind, written - received) {
                        return DialError::Unresponsive(net.config.silence_timeout(kind));
                    }
                    self.ping_due.notify_one();
                }
            }
        }
    }

    fn on_pong(&self, pong: &[u8]) {
        if self.kind == ConnectionKind::Bulk {
            return;
        }
        if let Some(took) = ping::round_trip(pong, self.began.elapsed()) {
            self.peer.round_trips.observe(took);
            self.peer.recent_round_trips.observe(took);
        }
        self.peer.outgoing_alive(self.net.config.ping_interval * 2);
    }
}

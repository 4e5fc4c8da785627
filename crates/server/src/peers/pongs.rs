//! Sends unsolicited pongs on an incoming bulk connection while bytes arrive.
//!
//! The dialer's pings may be queued behind megabytes on a slow link, and it would otherwise drop a
//! connection that is making progress.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _};
use tokio::time::{Instant, timeout_at};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::{ConnectionKind, PeerConfig, dial::Socket};

pub(super) struct Pongs {
    /// Short enough for the timeout of a control connection, which applies once that has failed.
    busy_interval: Duration,
    /// The interval once no data has arrived for one such interval, which saves wake-ups.
    idle_interval: Duration,
    busy_until: Instant,
    checked_at: Instant,
}

impl Pongs {
    pub(super) fn new(config: &PeerConfig) -> Self {
        let idle_interval = config.ping_interval_on(ConnectionKind::Bulk);
        let now = Instant::now();
        let busy_until = now + idle_interval;
        Self { busy_interval: config.ping_interval, idle_interval, busy_until, checked_at: now }
    }

    /// Reads the next message.
    pub(super) async fn read(&mut self, socket: &mut Socket) -> Option<Result<Message, Error>> {
        let moved = socket.get_ref().moved();
        loop {
            let is_busy = self.checked_at < self.busy_until;
            let interval = if is_busy { self.busy_interval } else { self.idle_interval };
            let due_at = self.checked_at + interval;
            let before = moved.load(Ordering::Relaxed);
            let message = timeout_at(due_at, socket.next()).await;
            let now = Instant::now();
            // The library responds to a ping, which makes an unsolicited pong unnecessary.
            let is_ping = matches!(message, Ok(Some(Ok(Message::Ping(_)))));
            let has_data = !is_ping && (message.is_ok() || moved.load(Ordering::Relaxed) != before);
            if has_data {
                self.busy_until = now + self.idle_interval;
            }
            if is_ping {
                // During the next read, the bytes of that pong would look like data.
                socket.flush().await.ok();
            }
            if is_ping || due_at <= now {
                self.checked_at = now;
                if has_data {
                    // The next read reports a broken connection.
                    socket.send(Message::Pong(Bytes::new())).await.ok();
                }
            }
            if let Ok(message) = message {
                return message;
            }
        }
    }
}

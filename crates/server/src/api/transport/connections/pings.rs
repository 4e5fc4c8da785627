//! Runs the [`Liveness`] policy of one HTTP/2 connection.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use h2::{Ping, PingPong};
use kvraft_replica::policy::liveness::{Action, KeepAlive, Liveness};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, Sleep, sleep},
};

use super::write_buffer::Flusher;
use crate::api::transport::socket_meter::SocketMeter;

/// A PING frame: length 8, type 6, no flags, stream 0, and the payload.
const PING_FRAME: &[u8] = b"\0\0\x08\x06\0\0\0\0\0progress";

pub(super) struct Pinger {
    liveness: Liveness,
    meter: Arc<SocketMeter>,
    pings: PingPong,
    origin: Instant,
    timer: Pin<Box<Sleep>>,
}

impl Pinger {
    pub(super) fn new(
        keep_alive: Option<KeepAlive>,
        meter: Arc<SocketMeter>,
        pings: PingPong,
    ) -> Self {
        let liveness = Liveness::new(keep_alive, kvraft_base::Instant::ZERO);
        let timer = Box::pin(sleep(Duration::ZERO));
        Self { liveness, meter, pings, origin: Instant::now(), timer }
    }

    /// Sends the pings that are due. Ready when the client is unresponsive. Call it after each poll
    /// of the connection.
    pub(super) fn poll(
        &mut self,
        context: &mut Context<'_>,
        flusher: &Flusher<impl AsyncRead + AsyncWrite + Unpin>,
    ) -> Poll<()> {
        let is_due =
            self.liveness.deadline().is_some() && self.timer.as_mut().poll(context).is_ready();
        if is_due {
            // The library stops reading while it cannot write a control frame.
            flusher.read_ahead(context);
        }
        let now = kvraft_base::Instant::ZERO + self.origin.elapsed();
        let mut action = self.liveness.on_traffic(now, self.meter.traffic());
        if is_due {
            action = action.or_else(|| self.liveness.on_timer(now));
        }
        match action {
            Some(Action::Close) => return Poll::Ready(()),
            Some(Action::Ping) => self.ping(context, flusher),
            None => {}
        }
        if let Some(deadline) = self.liveness.deadline() {
            let deadline = self.origin + deadline.since(kvraft_base::Instant::ZERO);
            // Progress usually postpones the deadline. Then the timer fires early, which is cheaper
            // than resetting it for each request.
            if is_due || deadline < self.timer.deadline() {
                self.timer.as_mut().reset(deadline);
                context.waker().wake_by_ref();
            }
        }
        Poll::Pending
    }

    fn ping(&mut self, context: &mut Context<'_>, flusher: &Flusher<impl AsyncWrite + Unpin>) {
        // The library allows one ping at a time, whose answer must be taken first. But during an
        // upload, that answer queues behind the data.
        drop(self.pings.poll_pong(context));
        if self.pings.send_ping(Ping::opaque()).is_err() {
            flusher.insert_if_idle(PING_FRAME);
        }
        context.waker().wake_by_ref();
    }
}

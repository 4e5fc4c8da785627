//! Decides when to ping an HTTP/2 client, and when to give up on it.
//!
//! Invariants:
//! - a connection is closed only after `interval + timeout` without progress in either direction;
//! - a client whose data keeps arriving receives a frame every `UPLOAD_PING_INTERVAL`. Its own
//!   pings queue behind that data, and gRPC's clients accept any frame in place of the answer.

use std::time::Duration;

use kvraft_base::Instant;

/// The shortest interval between keep-alive pings, as in gRPC for Go.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Far below the keep-alive timeouts of clients.
const UPLOAD_PING_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum input that counts as an upload. It keeps ping acknowledgements from causing pings.
const UPLOAD_SIZE_BYTES_MIN: u64 = 256;

/// The timing of the pings that detect a suspended or vanished client. TCP cannot detect it once
/// the flow control window is full, as nothing is sent.
#[derive(Clone, Copy, Debug)]
pub struct KeepAlive {
    interval: Duration,
    timeout: Duration,
}

impl KeepAlive {
    /// Returns `None` if either value is zero, which disables the pings, as in etcd.
    #[must_use]
    pub fn new(interval: Duration, timeout: Duration) -> Option<Self> {
        let is_enabled = !interval.is_zero() && !timeout.is_zero();
        is_enabled.then_some(Self { interval: interval.max(INTERVAL_MIN), timeout })
    }
}

/// The cumulative traffic counters of a socket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketTraffic {
    /// The bytes read.
    pub received_bytes: u64,
    /// The bytes written. They prove nothing, because the kernel buffers them for a dead client.
    pub sent_bytes: u64,
    /// How often the full socket has accepted data again, because the client has taken some.
    pub resumed_count: u64,
}

/// A step that the caller must take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send a ping, even if an earlier one is unanswered.
    Ping,
    /// Close the connection.
    Close,
}

/// The keep-alive state of one connection.
#[derive(Clone, Debug)]
pub struct Liveness {
    keep_alive: Option<KeepAlive>,
    traffic: SocketTraffic,
    progressed_at: Instant,
    /// The time of the keep-alive ping since the last progress.
    pinged_at: Option<Instant>,
    /// The time of the first input since the last output, and the total input before it.
    upload_start: Option<(Instant, u64)>,
}

impl Liveness {
    /// The state of a new connection.
    #[must_use]
    pub fn new(keep_alive: Option<KeepAlive>, now: Instant) -> Self {
        let traffic = SocketTraffic::default();
        Self { keep_alive, traffic, progressed_at: now, pinged_at: None, upload_start: None }
    }

    /// Records the socket's totals. Call it after each round of reading and writing.
    pub fn on_traffic(&mut self, now: Instant, traffic: SocketTraffic) -> Option<Action> {
        let before = std::mem::replace(&mut self.traffic, traffic);
        let has_received = traffic.received_bytes > before.received_bytes;
        if has_received || traffic.resumed_count > before.resumed_count {
            self.progressed_at = now;
            self.pinged_at = None;
        }
        if traffic.sent_bytes > before.sent_bytes {
            self.upload_start = None;
            return None;
        }
        if !has_received {
            return None;
        }
        let (began, start_bytes) = *self.upload_start.get_or_insert((now, before.received_bytes));
        let is_upload = traffic.received_bytes - start_bytes >= UPLOAD_SIZE_BYTES_MIN;
        if !is_upload || now.since(began) < UPLOAD_PING_INTERVAL {
            return None;
        }
        self.upload_start = None;
        Some(Action::Ping)
    }

    /// The time at which [`Self::on_timer`] must be called, unless there is progress before.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let KeepAlive { interval, timeout } = self.keep_alive?;
        Some(match self.pinged_at {
            Some(pinged_at) => pinged_at + timeout,
            None => self.progressed_at + interval,
        })
    }

    /// Decides whether to ping a silent client, or to close its connection.
    pub fn on_timer(&mut self, now: Instant) -> Option<Action> {
        if now < self.deadline()? {
            return None;
        }
        if self.pinged_at.is_some() {
            return Some(Action::Close);
        }
        self.pinged_at = Some(now);
        Some(Action::Ping)
    }
}

#[cfg(test)]
mod tests {
    use super::{Action::*, *};

    /// Returns the actions in 20 s, with an interval of 5 s and a timeout of 3 s. `traffic_at`
    /// returns the totals at each second.
    fn actions(traffic_at: impl Fn(u64) -> SocketTraffic) -> Vec<(u64, Action)> {
        let keep_alive = KeepAlive::new(Duration::from_secs(5), Duration::from_secs(3));
        let mut liveness = Liveness::new(keep_alive, Instant::ZERO);
        let mut actions = Vec::new();
        for second in 1..=20 {
            let now = Instant::ZERO + Duration::from_secs(second);
            let action = liveness.on_traffic(now, traffic_at(second));
            let action = action.or_else(|| liveness.on_timer(now));
            actions.extend(action.map(|action| (second, action)));
            if action == Some(Close) {
                break;
            }
        }
        actions
    }

    fn traffic(received_bytes: u64, sent_bytes: u64, resumed_count: u64) -> SocketTraffic {
        SocketTraffic { received_bytes, sent_bytes, resumed_count }
    }

    #[test]
    fn silent_client_is_closed_although_the_kernel_accepts_writes() {
        assert_eq!(actions(|second| traffic(0, second, 0)), [(5, Ping), (8, Close)]);
    }

    #[test]
    fn any_input_answers_a_ping() {
        let actions = actions(|second| traffic(u64::from(second >= 7), 0, 0));
        assert_eq!(actions, [(5, Ping), (12, Ping), (15, Close)]);
    }

    #[test]
    fn download_keeps_the_connection_until_it_stops() {
        let actions = actions(|second| traffic(0, second, second.min(10)));
        assert_eq!(actions, [(15, Ping), (18, Close)]);
    }

    #[test]
    fn upload_is_pinged_only_while_nothing_else_is_sent() {
        let actions = actions(|second| traffic(1000 * second, second.min(14), 0));
        assert_eq!(actions, [(16, Ping), (18, Ping), (20, Ping)]);
    }

    #[test]
    fn acknowledgements_cause_no_pings() {
        assert_eq!(actions(|second| traffic(17 * (second / 2), 0, 0)), []);
    }
}

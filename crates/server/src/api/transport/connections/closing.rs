//! The reasons for which the server closes a client connection, and their log.
//!
//! Invariant: each reason has its own rate limit, so a frequent one hides no other.

use std::{
    collections::HashMap,
    error::Error,
    io::{self, ErrorKind},
    time::{Duration, Instant},
};

/// At most this many lines are logged for each reason within [`LOG_INTERVAL`].
const LINE_COUNT_MAX: u32 = 10;
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The reason for an abnormal end of a connection.
#[derive(Debug)]
pub(super) enum Closing {
    PingTimeout,
    Evicted {
        held_bytes: usize,
    },
    /// The client has not sent the start of a request in time.
    Idle,
    SocketTimeout,
    ProtocolError(String),
    /// An HTTP/1 response has failed after its start.
    ResponseAborted(String),
    /// The client or the network has ended the connection.
    Disconnected(String),
}

impl From<&io::Error> for Closing {
    fn from(error: &io::Error) -> Self {
        match error.kind() {
            ErrorKind::TimedOut => Self::SocketTimeout,
            _ => Self::Disconnected(error.to_string()),
        }
    }
}

impl From<h2::Error> for Closing {
    fn from(error: h2::Error) -> Self {
        match error.get_io() {
            Some(error) => error.into(),
            None if error.is_remote() => Self::Disconnected(error.to_string()),
            None => Self::ProtocolError(error.to_string()),
        }
    }
}

impl From<hyper::Error> for Closing {
    fn from(error: hyper::Error) -> Self {
        let cause = error.source();
        if error.is_timeout() {
            Self::Idle
        } else if error.is_parse() {
            Self::ProtocolError(error.to_string())
        } else if error.is_user() {
            Self::ResponseAborted(cause.unwrap_or(&error).to_string())
        } else if let Some(cause) = cause.and_then(|it| it.downcast_ref::<io::Error>()) {
            cause.into()
        } else {
            Self::Disconnected(error.to_string())
        }
    }
}

/// The log rate limit of one reason.
struct Lines {
    interval_start: Instant,
    logged_count: u32,
    /// The connections that were closed since the last line.
    closed_count: u64,
}

#[derive(Default)]
pub(super) struct ClosingLog(HashMap<&'static str, Lines>);

impl ClosingLog {
    pub(super) fn log(&mut self, client: &str, closing: &Closing) {
        let mut held_bytes = None;
        let mut error = None;
        let message = match closing {
            Closing::PingTimeout => {
                "closed the connection of an unresponsive client; it made no progress and did not \
                 answer a keep-alive ping within grpc-keepalive-timeout"
            }
            Closing::Evicted { held_bytes: size_bytes } => {
                held_bytes = Some(*size_bytes);
                "closed the connection of a stalled client; it stopped reading or sending, and \
                 other requests need its memory"
            }
            Closing::Idle => "closed an idle client connection; timed out waiting for a request",
            Closing::SocketTimeout => {
                "closed a client connection after a socket timeout; the client stopped reading or \
                 is unreachable"
            }
            Closing::ProtocolError(text) => {
                error = Some(text.as_str());
                "closed a client connection after an HTTP protocol error"
            }
            Closing::ResponseAborted(text) => {
                error = Some(text.as_str());
                "closed a client connection, because its response failed after it had begun"
            }
            Closing::Disconnected(error) => {
                return tracing::debug!(client, error, "client connection failed");
            }
        };
        let Some(count) = self.count(message, Instant::now()) else { return };
        if matches!(closing, Closing::Idle) {
            tracing::info!(client, count, "{message}");
        } else {
            tracing::warn!(client, count, held_bytes, error, "{message}");
        }
    }

    /// Counts a connection. Returns the count since the last line if another line is allowed.
    fn count(&mut self, reason: &'static str, now: Instant) -> Option<u64> {
        let new = Lines { interval_start: now, logged_count: 0, closed_count: 0 };
        let lines = self.0.entry(reason).or_insert(new);
        lines.closed_count += 1;
        if now.duration_since(lines.interval_start) >= LOG_INTERVAL {
            lines.interval_start = now;
            lines.logged_count = 0;
        }
        if lines.logged_count == LINE_COUNT_MAX {
            return None;
        }
        lines.logged_count += 1;
        Some(std::mem::take(&mut lines.closed_count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_has_its_own_limit_and_omitted_connections_are_counted() {
        let mut log = ClosingLog::default();
        let now = Instant::now();
        let counts = Vec::from_iter((0..25).filter_map(|_| log.count("frequent", now)));
        assert_eq!(counts, [1; 10]);
        assert_eq!(log.count("rare", now), Some(1));
        assert_eq!(log.count("frequent", now + LOG_INTERVAL), Some(16));
    }
}

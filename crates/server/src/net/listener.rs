//! Accepts connections.
//!
//! Invariants:
//! - a failed accept is logged, and retried after a delay;
//! - failed accepts and handshakes are logged at a bounded rate.

mod port;
pub(crate) mod tcp;
mod unix;

use std::{
    collections::BTreeMap,
    fmt,
    future::poll_fn,
    io::{self, ErrorKind},
    task::Poll,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

pub(crate) use self::port::{BindError, Port, Remote, Socket, check_socket_path};
use crate::os::open_files::open_files_max;

/// Delay after a failed accept. The usual reason, too many open files, does not go away at once.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum time between two warnings about the same problem.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of distinct rejection reasons that are logged within one `LOG_INTERVAL`.
const REJECTION_REASONS_MAX: usize = 16;

/// Accepts connections on several ports, and retries after errors.
pub(crate) struct Listener {
    ports: Vec<Port>,
    /// The kind of program that connects here, such as "clients" or "peers", for log messages.
    role: &'static str,
    throttle: LogThrottle,
}

impl Listener {
    pub(crate) fn new(ports: Vec<Port>, role: &'static str) -> Self {
        Self { ports, role, throttle: LogThrottle::default() }
    }

    pub(crate) async fn accept(&mut self) -> (Socket, Remote) {
        loop {
            // Rotate the ports, so that a flood of connections on one cannot starve the others.
            self.ports.rotate_left(1);
            let accepted = poll_fn(|context| {
                let mut polls = self.ports.iter().map(|port| port.poll_accept(context));
                polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
            });
            match accepted.await {
                Ok(accepted) => return accepted,
                // The remote end closed the connection before it was accepted.
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    if let Some(count) = self.throttle.add() {
                        let role = self.role;
                        let limit = open_files_max();
                        let hint = "check the open file limit (ulimit -n)";
                        tracing::warn!(role, count, %error, limit, "accept failed; {hint}");
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }
}

#[derive(Debug)]
pub(crate) struct RejectionLog {
    /// The kind of program that was rejected, such as "client" or "peer", for log messages.
    role: &'static str,
    /// One throttle per rejection reason, so that frequent warnings about a misconfigured health
    /// check cannot suppress one about a rejected certificate.
    throttle: Mutex<BTreeMap<String, LogThrottle>>,
}

impl RejectionLog {
    pub(crate) fn new(role: &'static str) -> Self {
        Self { role, throttle: Mutex::default() }
    }

    pub(crate) fn log_handshake_error(&self, address: Remote, error: &io::Error) {
        // A port probe connects and then disconnects.
        if error.kind() == ErrorKind::UnexpectedEof {
            tracing::debug!(%address, role = self.role, "disconnected before the TLS handshake");
            return;
        }
        self.log(address, error);
    }

    /// Logs any error, at a bounded rate.
    pub(crate) fn log(&self, address: Remote, error: &dyn fmt::Display) {
        if let Some(count) = self.count(error.to_string()) {
            tracing::warn!(%address, count, "refused a {}: {error}", self.role);
        }
    }

    /// Counts a rejection. Returns the count since the last warning if a new one is due.
    fn count(&self, reason: String) -> Option<u64> {
        let mut reasons = self.throttle.lock();
        if !reasons.contains_key(&reason) {
            reasons.retain(|_, throttle| throttle.is_suppressed());
            if reasons.len() >= REJECTION_REASONS_MAX {
                return None;
            }
        }
        reasons.entry(reason).or_default().add()
    }
}

/// Limits how often a recurring problem is logged.
#[derive(Debug, Default)]
pub(crate) struct LogThrottle {
    count: u64,
    logged_at: Option<Instant>,
}

impl LogThrottle {
    /// Counts an occurrence. Returns the count since the last warning if a new one is due.
    pub(crate) fn add(&mut self) -> Option<u64> {
        self.count += 1;
        if self.is_suppressed() {
            return None;
        }
        self.logged_at = Some(Instant::now());
        Some(std::mem::take(&mut self.count))
    }

    fn is_suppressed(&self) -> bool {
        self.logged_at.is_some_and(|logged_at| logged_at.elapsed() < LOG_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rejection_reason_is_logged() {
        let rejections = RejectionLog::new("client");
        assert_eq!(rejections.count("plain text".to_owned()), Some(1));
        assert_eq!(rejections.count("revoked".to_owned()), Some(1));
        for subject in 0..100 {
            rejections.count(subject.to_string());
        }
        assert!(rejections.throttle.lock().len() <= REJECTION_REASONS_MAX);
    }
}

//! The payload of a ping, which the pong echoes (RFC 6455, section 5.5.3).
//!
//! On a link whose round trip exceeds the ping interval, several pings are in flight, so only the
//! payload matches a pong to its ping.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Reader, Writer};
use tokio::time::Instant;

/// The age of a connection, and the bytes that its socket has transferred.
#[derive(Clone, Debug)]
pub(super) struct Progress {
    began: Instant,
    moved: Arc<AtomicU64>,
}

/// The state of a connection when it sent a ping.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Ping {
    pub(super) sent_at: Instant,
    pub(super) moved_bytes: u64,
}

impl Progress {
    pub(super) fn new(moved: Arc<AtomicU64>) -> Self {
        Self { began: Instant::now(), moved }
    }

    pub(super) fn moved_bytes(&self) -> u64 {
        self.moved.load(Ordering::Relaxed)
    }

    /// Returns the payload of a ping that is sent now.
    pub(super) fn encode_ping(&self) -> Bytes {
        let age_micros = u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX);
        let mut writer = Writer::new();
        writer.u64(age_micros).u64(self.moved_bytes());
        writer.finish()
    }

    /// Returns the ping that `pong` echoes, or `None` if it echoes no earlier ping.
    pub(super) fn decode_pong(&self, pong: Bytes) -> Option<Ping> {
        let mut reader = Reader::new(pong);
        let age = Duration::from_micros(reader.u64("age").ok()?);
        let moved_bytes = reader.u64("moved bytes").ok()?;
        let is_earlier = age <= self.began.elapsed() && moved_bytes <= self.moved_bytes();
        is_earlier.then(|| Ping { sent_at: self.began + age, moved_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(age: Duration, moved_bytes: u64) -> Progress {
        Progress { began: Instant::now() - age, moved: Arc::new(moved_bytes.into()) }
    }

    #[test]
    fn pong_yields_only_an_earlier_ping() {
        let hour = Duration::from_secs(3600);
        let pong = progress(Duration::ZERO, 7).encode_ping();
        let later = progress(hour, 9);
        let ping = later.decode_pong(pong.clone()).unwrap();
        assert_eq!(ping.moved_bytes, 7);
        assert!(ping.sent_at.elapsed() > hour / 2);
        assert_eq!(progress(hour, 6).decode_pong(pong), None);
        assert_eq!(progress(Duration::ZERO, 9).decode_pong(later.encode_ping()), None);
        assert_eq!(later.decode_pong(Bytes::new()), None);
    }
}

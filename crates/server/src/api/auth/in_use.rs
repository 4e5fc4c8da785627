//! Tracks the tokens in use on other servers.
//!
//! A token expires when idle, and a client usually stays on one server. If that server failed, the
//! others would reject all its clients' tokens at once, and each new login takes 50 ms of CPU time.
//!
//! Invariants:
//! - forwarding never extends a token's life, because frames carry the time since its last use;
//! - memory is bounded.
//!
//! Frame format, little-endian: kind (1), count (4), and for each token its HMAC prefix (16) and
//! the milliseconds since its last use (8). Earlier builds drop this frame.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kvraft_base::{DecodeError, Reader, Writer};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::timeout};

use crate::peers::{ConnectionKind, PeerNet};

/// Maximum number of tracked tokens. Further tokens are ignored until some of these expire.
const COUNT_MAX: usize = 100_000;

/// Maximum tokens per frame, so that a frame does not delay heartbeats for long.
const FRAME_COUNT_MAX: usize = 2000;

/// The frame kind. No replica frame starts with this byte.
const KIND_IN_USE: u8 = 0xf6;

/// Minimum broadcast interval. It applies if the token TTL is only a few seconds.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

const ID_SIZE_BYTES: usize = 16;
const ENTRY_SIZE_BYTES: usize = ID_SIZE_BYTES + size_of::<u64>();

/// The prefix of a token's HMAC, which identifies the token.
pub(super) type TokenId = [u8; ID_SIZE_BYTES];

/// A token, and when it was last used.
pub(super) type Use = (TokenId, Instant);

#[derive(Debug)]
pub(super) struct PeerTokenUsage {
    time_to_live: Duration,
    seen: Mutex<HashMap<TokenId, Instant>>,
    /// Notified when a peer connects, since it may not know any tokens.
    peer_connected: Notify,
}

impl PeerTokenUsage {
    pub(super) fn new(time_to_live: Duration) -> Self {
        Self { time_to_live, seen: Mutex::default(), peer_connected: Notify::new() }
    }

    /// Whether the token was used on another server within its TTL.
    pub(super) fn has(&self, token: &TokenId) -> bool {
        self.seen.lock().get(token).is_some_and(|used| used.elapsed() < self.time_to_live)
    }

    /// Records the tokens in a usage frame. Returns false if `frame` is of another kind.
    pub(super) fn on_frame(&self, frame: &Bytes) -> bool {
        if frame.first() != Some(&KIND_IN_USE) {
            return false;
        }
        match decode(frame.clone()) {
            Ok(uses) => uses.into_iter().for_each(|used| self.record(used)),
            Err(error) => tracing::debug!("dropped a malformed token usage frame: {error}"),
        }
        true
    }

    fn record(&self, (token, used): Use) {
        let mut seen = self.seen.lock();
        let is_known = seen.contains_key(&token);
        if is_known || seen.len() < COUNT_MAX {
            let latest = seen.entry(token).or_insert(used);
            *latest = used.max(*latest);
        }
    }

    /// Encodes the tokens in `used`, and those reported by other servers.
    pub(super) fn frames(&self, mut used: Vec<Use>) -> Vec<Bytes> {
        let mut seen = self.seen.lock();
        seen.retain(|_, used| used.elapsed() < self.time_to_live);
        used.extend(seen.iter().map(|(token, used)| (*token, *used)));
        drop(seen);
        used.chunks(FRAME_COUNT_MAX).map(encode).collect()
    }

    /// Triggers a broadcast because a peer has connected.
    pub(super) fn on_peer(&self) {
        self.peer_connected.notify_one();
    }

    /// Waits until the next broadcast is due. Broadcasts repeat, so a lost frame does no harm.
    pub(super) async fn due(&self) {
        let interval = (self.time_to_live / 4).max(INTERVAL_MIN);
        // A broadcast is due both when the interval ends and when a peer connects.
        drop(timeout(interval, self.peer_connected.notified()).await);
    }
}

/// Sends `frames` to all peers.
pub(super) fn broadcast(peers: &PeerNet, frames: &[Bytes]) {
    for peer in peers.counts().into_keys() {
        for (index, frame) in frames.iter().enumerate() {
            // Send only the first frame on the control connection, since more would delay
            // heartbeats. Fall back to it while the bulk connection is down.
            if index == 0 || peers.send(peer, ConnectionKind::Bulk, frame.clone()).is_err() {
                // A disconnected peer receives the tokens when it connects.
                let _ = peers.send(peer, ConnectionKind::Control, frame.clone());
            }
        }
    }
}

fn encode(used: &[Use]) -> Bytes {
    let mut writer = Writer::with_capacity(1 + size_of::<u32>() + used.len() * ENTRY_SIZE_BYTES);
    writer.u8(KIND_IN_USE).count(used.len());
    for (token, used) in used {
        let ago = u64::try_from(used.elapsed().as_millis()).unwrap_or(u64::MAX);
        writer.raw(token).u64(ago);
    }
    writer.finish()
}

fn decode(frame: Bytes) -> Result<Vec<Use>, DecodeError> {
    let mut reader = Reader::new(frame);
    reader.u8("kind")?;
    let count = reader.count("tokens", ENTRY_SIZE_BYTES)?;
    let (now, mut uses) = (Instant::now(), Vec::with_capacity(count));
    for _ in 0..count {
        let mut token = [0; ID_SIZE_BYTES];
        token.copy_from_slice(&reader.take("token", ID_SIZE_BYTES)?);
        let ago = Duration::from_millis(reader.u64("time")?);
        // If the last use is too long ago to represent as an `Instant`, the token has expired, so
        // skip it.
        uses.extend(now.checked_sub(ago).map(|used| (token, used)));
    }
    Ok(uses)
}

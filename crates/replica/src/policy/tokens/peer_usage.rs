//! Tracks the tokens in use on other servers.
//!
//! A token expires when idle, and a client usually stays on one server. If that server failed, the
//! others would reject all its clients' tokens at once, and each new login takes 50 ms of CPU time.
//!
//! Invariants:
//! - forwarding extends a token's life only by the time in transit, because frames carry the time
//!   since its last use;
//! - memory is bounded.
//!
//! Frame format, little-endian: kind (1), count (4), and for each token its HMAC prefix (16) and
//! the milliseconds since its last use (8). Earlier builds drop this frame.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{DecodeError, Instant, Reader, Writer};

/// Maximum number of tracked tokens. Further tokens are ignored until some of these expire.
const COUNT_MAX: usize = 100_000;

/// Maximum tokens per frame, so that a frame does not delay heartbeats for long.
const FRAME_COUNT_MAX: usize = 2000;

/// The frame kind. No [`Frame`](crate::Frame) starts with this byte.
const KIND_IN_USE: u8 = 0xf6;

const ID_SIZE_BYTES: usize = 16;
const ENTRY_SIZE_BYTES: usize = ID_SIZE_BYTES + size_of::<u64>();

/// The prefix of a token's HMAC, which identifies the token.
pub(super) type TokenId = [u8; ID_SIZE_BYTES];

/// Whether a peer's frame is for [`TokenCache::on_frame`](super::TokenCache::on_frame).
#[must_use]
pub fn is_usage_frame(frame: &[u8]) -> bool {
    frame.first() == Some(&KIND_IN_USE)
}

#[derive(Debug)]
pub(super) struct PeerUsage {
    time_to_live: Duration,
    /// The expiry of each token. Its last use may precede the origin of this server's clock.
    expiries: BTreeMap<TokenId, Instant>,
}

impl PeerUsage {
    pub(super) fn new(time_to_live: Duration) -> Self {
        Self { time_to_live, expiries: BTreeMap::new() }
    }

    /// Whether the token was used on another server within its TTL.
    pub(super) fn has(&self, token: &TokenId, now: Instant) -> bool {
        self.expiries.get(token).is_some_and(|expiry| now < *expiry)
    }

    pub(super) fn on_frame(&mut self, frame: Bytes, now: Instant) -> Result<(), DecodeError> {
        let mut reader = Reader::new(frame);
        reader.u8("kind")?;
        for _ in 0..reader.count("tokens", ENTRY_SIZE_BYTES)? {
            let mut token = [0; ID_SIZE_BYTES];
            token.copy_from_slice(&reader.take("token", ID_SIZE_BYTES)?);
            let idle = Duration::from_millis(reader.u64("time")?);
            if self.expiries.len() < COUNT_MAX || self.expiries.contains_key(&token) {
                let expiry = self.expiries.entry(token).or_default();
                // Another peer may have reported a later use, so an expiry never moves back.
                *expiry = (now + self.time_to_live.saturating_sub(idle)).max(*expiry);
            }
        }
        Ok(())
    }

    /// Encodes this server's `own` tokens, given with their expiries, and those of other servers.
    pub(super) fn frames(
        &mut self,
        own: impl Iterator<Item = (TokenId, Instant)>,
        now: Instant,
    ) -> Vec<Bytes> {
        self.expiries.retain(|_, expiry| now < *expiry);
        let reported = self.expiries.iter().map(|(token, expiry)| (*token, *expiry));
        let all: Vec<_> = own.filter(|(_, expiry)| now < *expiry).chain(reported).collect();
        all.chunks(FRAME_COUNT_MAX).map(|tokens| self.encode(tokens, now)).collect()
    }

    fn encode(&self, tokens: &[(TokenId, Instant)], now: Instant) -> Bytes {
        let size_bytes = 1 + size_of::<u32>() + tokens.len() * ENTRY_SIZE_BYTES;
        let mut writer = Writer::with_capacity(size_bytes);
        writer.u8(KIND_IN_USE).count(tokens.len());
        for (token, expiry) in tokens {
            let idle = self.time_to_live.saturating_sub(expiry.since(now));
            writer.raw(token).u64(u64::try_from(idle.as_millis()).unwrap_or(u64::MAX));
        }
        writer.finish()
    }
}

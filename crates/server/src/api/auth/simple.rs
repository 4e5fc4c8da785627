//! Supplies a [`TokenCache`] with HMAC-SHA256, a clock and the peers' frames. Clients receive its
//! tokens in base64 without padding.

use std::{
    hash::{BuildHasher as _, RandomState},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use kvraft_base::Instant;
use kvraft_kv::{Login, Requester};
use kvraft_replica::{
    Now,
    policy::tokens::{Mac, Signer, SimpleToken, TokenCache, is_usage_frame},
};
use parking_lot::Mutex;
use ring::hmac;
use tokio::{sync::Notify, time::timeout};

use crate::peers::{ConnectionKind, PeerNet};

/// Longer tokens are rejected without parsing. A token contains its user's name, which could
/// otherwise be as long as a request.
const TOKEN_SIZE_BYTES_MAX: usize = 4096;

/// A token's keyed hash, and its text. Lookups compare the hash first, so that their duration does
/// not reveal how much of a guess matches a cached token.
type CacheKey = (u64, Bytes);

struct HmacSha256;

impl Signer for HmacSha256 {
    fn sign(key: &[u8], message: &[u8]) -> Mac {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message);
        tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    fn verify(key: &[u8], message: &[u8], mac: &Mac) -> bool {
        hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, key), message, mac).is_ok()
    }
}

#[derive(Debug)]
pub(crate) struct SimpleTokens {
    cache: Mutex<TokenCache<CacheKey>>,
    hasher: RandomState,
    /// The origin of the times that `cache` receives.
    created_at: std::time::Instant,
    /// Notified when a peer connects, since it may not know any tokens.
    pub(super) peer_connected: Notify,
}

impl SimpleTokens {
    pub(crate) fn new(time_to_live: Duration) -> Self {
        Self {
            cache: Mutex::new(TokenCache::new(time_to_live)),
            hasher: RandomState::new(),
            created_at: std::time::Instant::now(),
            peer_connected: Notify::new(),
        }
    }

    fn now(&self) -> Instant {
        Instant::ZERO + self.created_at.elapsed()
    }

    fn key(&self, text: &Bytes) -> CacheKey {
        (self.hasher.hash_one(text), text.clone())
    }

    /// Issues and caches a token for a user whose password was verified against `login`.
    pub(crate) fn create(&self, user: &[u8], since: u64, login: &Login, now_ms: u64) -> String {
        let text = Self::issue(user, since, &login.token_key, now_ms);
        let bytes = Bytes::copy_from_slice(text.as_bytes());
        if let Some(token) = Self::read(&bytes) {
            self.admit(&bytes, &token, login, now_ms);
        }
        text
    }

    fn issue(user: &[u8], since: u64, key: &[u8], now_ms: u64) -> String {
        URL_SAFE_NO_PAD.encode(SimpleToken::issue::<HmacSha256>(user, since, key, now_ms))
    }

    /// Parses a token without verifying it.
    pub(crate) fn read(text: &[u8]) -> Option<SimpleToken> {
        if text.len() > TOKEN_SIZE_BYTES_MAX {
            return None;
        }
        SimpleToken::decode(&URL_SAFE_NO_PAD.decode(text).ok()?.into())
    }

    /// See [`TokenCache::find`].
    pub(crate) fn find(&self, text: &Bytes, auth_revision: u64) -> Option<Requester> {
        let key = self.key(text);
        self.cache.lock().find(&key, auth_revision, self.now())
    }

    /// See [`TokenCache::admit`].
    pub(crate) fn admit(
        &self,
        text: &Bytes,
        token: &SimpleToken,
        login: &Login,
        wall_ms: u64,
    ) -> Option<Requester> {
        let key = self.key(text);
        let mut cache = self.cache.lock();
        cache.admit::<HmacSha256>(key, token, login, Now { instant: self.now(), wall_ms })
    }

    /// Records the tokens in a usage frame. Returns false if `frame` is of another kind.
    pub(super) fn on_frame(&self, frame: &Bytes) -> bool {
        if !is_usage_frame(frame) {
            return false;
        }
        if let Err(error) = self.cache.lock().on_frame(frame.clone(), self.now()) {
            tracing::debug!("dropped a malformed token usage frame: {error}");
        }
        true
    }

    pub(super) fn usage_frames(&self) -> Vec<Bytes> {
        self.cache.lock().usage_frames(self.now())
    }

    /// Waits until the broadcast interval ends or a peer connects.
    pub(super) async fn broadcast_due(&self) {
        let interval = self.cache.lock().broadcast_interval();
        drop(timeout(interval, self.peer_connected.notified()).await);
    }

    /// Sends the usage frames to all peers.
    pub(super) fn broadcast(&self, peers: &PeerNet) {
        let frames = self.usage_frames();
        for peer in peers.counts().into_keys() {
            for (index, frame) in frames.iter().enumerate() {
                // Send only the first frame on the control connection, since more would delay
                // heartbeats. Fall back to it while the bulk connection is down.
                let is_sent =
                    index > 0 && peers.send(peer, ConnectionKind::Bulk, frame.clone()).is_ok();
                if !is_sent {
                    // A disconnected peer receives the tokens when it connects.
                    let _ = peers.send(peer, ConnectionKind::Control, frame.clone());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kvraft_fuzzing::read_mutated;
    use kvraft_kv::{AuthStatus, Password};

    use super::*;

    fn login(key: &'static [u8], since: u64) -> Login {
        Login {
            status: AuthStatus { enabled: true, revision: 9 },
            token_key: Bytes::from_static(key),
            user: Some((Password::default(), since)),
        }
    }

    /// A token is valid for its user until it expires, or the password or key changes.
    #[test]
    fn token_is_valid_until_it_expires() {
        let tokens = SimpleTokens::new(Duration::from_secs(300));
        let text = Bytes::from(SimpleTokens::issue(b"alice", 5, b"key", 1_000));
        let token = SimpleTokens::read(&text).unwrap();
        assert_eq!(token.user, "alice");
        let admit = |login: &Login, now_ms| tokens.admit(&text, &token, login, now_ms);
        assert_eq!(admit(&login(b"key", 5), 301_000), None, "too old");
        assert_eq!(admit(&login(b"other", 5), 2_000), None, "another key");
        assert_eq!(admit(&login(b"key", 6), 2_000), None, "another password");
        assert_eq!(tokens.find(&text, 9), None);
        let alice = Some(Requester { user: "alice".into(), auth_revision: 9 });
        assert_eq!(admit(&login(b"key", 5), 2_000), alice);
        assert_eq!(admit(&login(b"key", 5), 301_000), alice, "recent use extends the TTL");
        assert_eq!((tokens.find(&text, 9), tokens.find(&text, 10)), (alice, None));
    }

    /// A client whose server failed can continue on another. An idle token expires on all servers.
    #[test]
    fn token_usage_is_shared_between_servers() {
        let time_to_live = Duration::from_secs(300);
        let [first, second, third] = [0; 3].map(|_| SimpleTokens::new(time_to_live));
        let login = login(b"key", 5);
        let text = Bytes::from(first.create(b"alice", 5, &login, 1_000));
        let token = SimpleTokens::read(&text).unwrap();
        let is_admitted = |tokens: &SimpleTokens| {
            let hour_later_ms = 3_601_000;
            tokens.admit(&text, &token, &login, hour_later_ms).is_some()
        };
        assert!(!is_admitted(&second));
        let on_frame = |tokens: &SimpleTokens, frames: Vec<Bytes>| {
            assert!(frames.iter().all(|frame| tokens.on_frame(frame)));
        };
        on_frame(&second, first.usage_frames());
        // A server that was offline learns of the token from any peer.
        on_frame(&third, second.usage_frames());
        assert!(is_admitted(&second) && is_admitted(&third));

        let idle = SimpleTokens::new(time_to_live);
        let mut expired = first.usage_frames()[0].to_vec();
        *expired.last_chunk_mut().unwrap() = 300_000_u64.to_le_bytes();
        on_frame(&idle, vec![expired.into()]);
        assert!(!is_admitted(&idle) && idle.usage_frames().is_empty());
        let broken = first.usage_frames()[0].slice(..20);
        assert!(idle.on_frame(&broken) && !idle.on_frame(&Bytes::new()));
    }

    #[test]
    fn malformed_tokens_are_rejected() {
        let text = SimpleTokens::issue(b"alice", 5, b"key", 1_000);
        for size in 0..text.len() {
            let cut = SimpleTokens::read(&text.as_bytes()[..size]);
            let tokens = SimpleTokens::new(Duration::from_secs(300));
            let text = Bytes::copy_from_slice(&text.as_bytes()[..size]);
            let found = cut.and_then(|it| tokens.admit(&text, &it, &login(b"key", 5), 1_000));
            assert_eq!(found, None, "{size}");
        }
        assert_eq!(SimpleTokens::read(b"bPSYSEoahxHpJMuP.65"), None);
        let tokens = SimpleTokens::new(Duration::from_secs(300));
        read_mutated(&[&text], 3000, |bytes| {
            let damaged = Bytes::copy_from_slice(bytes);
            let token = SimpleTokens::read(&damaged);
            let found = token.and_then(|it| tokens.admit(&damaged, &it, &login(b"key", 5), 1_000));
            assert!(found.is_none() || damaged == text, "{damaged:?}");
        });
    }
}

//! Simple tokens. Every server can verify them, because the signing key is in the replicated state.
//!
//! In etcd, each member tracks a token's idle time separately, so a client that switches members
//! must log in again. Here the servers share token usage; see `in_use`.
//!
//! Layout, in base64 without padding: version (1), since (8), issued (8), the user name, and the
//! HMAC-SHA256 of all that (32). `since` is the revision at which the user's password was set, so a
//! password change invalidates older tokens.
//!
//! Invariants:
//! - a token expires when it has been idle on all servers for its TTL. If a server has no record of
//!   a token, the TTL counts from the issue time;
//! - memory is bounded.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use kvraft_base::{Reader, Writer};
use kvraft_kv::{Login, Requester};
use parking_lot::Mutex;
use ring::hmac;

use super::in_use::{PeerTokenUsage, TokenId};

/// Maximum number of cached tokens. If more are in use, the cache is cleared. That forgets when
/// each token was last used here, so its TTL counts from its issue time again.
const KNOWN_COUNT_MAX: usize = 100_000;

/// Longer tokens are rejected without parsing. A token contains its user's name, which could
/// otherwise be as long as a request.
const TOKEN_SIZE_BYTES_MAX: usize = 4096;

const VERSION: u8 = 1;
const MAC_SIZE_BYTES: usize = 32;

/// A parsed but unverified token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SimpleToken {
    pub(crate) user: Bytes,
    since: u64,
    issued_ms: u64,
    signed: Bytes,
    mac: Bytes,
}

impl SimpleToken {
    fn id(&self) -> TokenId {
        let (id, _) = self.mac.split_first_chunk().expect("a MAC is longer than an id");
        *id
    }
}

#[derive(Debug)]
struct VerifiedToken {
    id: TokenId,
    identity: Requester,
    used: Instant,
}

/// The tokens that this server has seen.
#[derive(Debug)]
pub(crate) struct SimpleTokens {
    time_to_live: Duration,
    known: Mutex<HashMap<Bytes, VerifiedToken>>,
    /// Token usage reported by other servers.
    pub(super) peer_usage: PeerTokenUsage,
}

impl SimpleTokens {
    pub(crate) fn new(time_to_live: Duration) -> Self {
        Self {
            time_to_live,
            known: Mutex::default(),
            peer_usage: PeerTokenUsage::new(time_to_live),
        }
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
        let mut writer = Writer::new();
        writer.u8(VERSION).u64(since).u64(now_ms).raw(user);
        let mac = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), writer.as_slice());
        writer.raw(mac.as_ref());
        URL_SAFE_NO_PAD.encode(writer.as_slice())
    }

    /// Parses a token without verifying it.
    pub(crate) fn read(token: &[u8]) -> Option<SimpleToken> {
        if token.len() > TOKEN_SIZE_BYTES_MAX {
            return None;
        }
        let bytes = Bytes::from(URL_SAFE_NO_PAD.decode(token).ok()?);
        let signed = bytes.slice(..bytes.len().checked_sub(MAC_SIZE_BYTES)?);
        let mac = bytes.slice(signed.len()..);
        let mut reader = Reader::new(signed.clone());
        if reader.u8("version").ok()? != VERSION {
            return None;
        }
        let (since, issued_ms) = (reader.u64("since").ok()?, reader.u64("issued").ok()?);
        let user = reader.take("user", reader.remaining()).ok()?;
        Some(SimpleToken { user, since, issued_ms, signed, mac })
    }

    /// Returns the token's user, if the token was verified at `auth_revision` or later.
    pub(crate) fn find(&self, token: &[u8], auth_revision: u64) -> Option<Requester> {
        let mut known = self.known.lock();
        let found = known.get_mut(token)?;
        if self.time_to_live <= found.used.elapsed() {
            known.remove(token);
            return None;
        }
        if found.identity.auth_revision < auth_revision {
            return None;
        }
        found.used = Instant::now();
        Some(found.identity.clone())
    }

    /// Verifies a token against its user's state in `login`.
    pub(crate) fn admit(
        &self,
        text: &Bytes,
        token: &SimpleToken,
        login: &Login,
        now_ms: u64,
    ) -> Option<Requester> {
        if login.token_key.is_empty() {
            // Reject all tokens while the signing key is empty, because anyone could forge one.
            return None;
        }
        let key = hmac::Key::new(hmac::HMAC_SHA256, &login.token_key);
        hmac::verify(&key, &token.signed, &token.mac).ok()?;
        let is_current = login.user.as_ref().is_some_and(|(_, since)| *since == token.since);
        let mut known = self.known.lock();
        let was_used = known.get(text).is_some_and(|it| it.used.elapsed() < self.time_to_live)
            || self.peer_usage.has(&token.id());
        let age = Duration::from_millis(now_ms.saturating_sub(token.issued_ms));
        if !login.status.enabled || !is_current || (!was_used && self.time_to_live <= age) {
            known.remove(text);
            return None;
        }
        let identity = Requester { user: token.user.clone(), auth_revision: login.status.revision };
        if known.len() >= KNOWN_COUNT_MAX {
            known.retain(|_, it| it.used.elapsed() < self.time_to_live);
            // Clear the cache if only a few tokens expired. Otherwise every new token could cause a
            // full scan.
            if known.len() > KNOWN_COUNT_MAX / 2 {
                known.clear();
            }
        }
        let found =
            VerifiedToken { id: token.id(), identity: identity.clone(), used: Instant::now() };
        known.insert(text.clone(), found);
        Some(identity)
    }

    /// Returns the usage frames to send to peers.
    pub(super) fn usage_frames(&self) -> Vec<Bytes> {
        let known = self.known.lock();
        let known = known.values().filter(|it| it.used.elapsed() < self.time_to_live);
        let used = known.map(|it| (it.id, it.used)).collect();
        self.peer_usage.frames(used)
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
            assert!(frames.iter().all(|frame| tokens.peer_usage.on_frame(frame)));
        };
        on_frame(&second, first.usage_frames());
        // A server that was offline learns of the token from any peer.
        on_frame(&third, second.usage_frames());
        assert!(is_admitted(&second) && is_admitted(&third));

        let idle = SimpleTokens::new(time_to_live);
        let Some(long_ago) = Instant::now().checked_sub(time_to_live) else { return };
        on_frame(&idle, PeerTokenUsage::new(time_to_live).frames(vec![(token.id(), long_ago)]));
        assert!(!is_admitted(&idle) && idle.usage_frames().is_empty());
        let broken = first.usage_frames()[0].slice(..20);
        assert!(idle.peer_usage.on_frame(&broken) && !idle.peer_usage.on_frame(&Bytes::new()));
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

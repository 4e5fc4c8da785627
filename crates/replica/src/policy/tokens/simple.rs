//! Simple tokens. Every server can verify them, because the signing key is in the replicated state.
//!
//! In etcd, each member tracks a token's idle time separately, so a client that switches members
//! must log in again. Here the servers share token usage; see `peer_usage`.
//!
//! Layout: version (1), since (8), issued (8), the user name, and the MAC of all that (32). `since`
//! is the revision at which the user's password was set, so a password change invalidates older
//! tokens.
//!
//! Read access to a data directory allows forging tokens, but it exposes all data anyway.
//!
//! Invariants:
//! - a token expires when it has been idle on all servers for its TTL. If a server has no record of
//!   a token, the TTL counts from the issue time;
//! - memory is bounded.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{DecodeError, Instant, Reader, Writer};
use kvraft_kv::{Login, Requester};

use super::peer_usage::{PeerUsage, TokenId};
use crate::messages::Now;

/// Maximum number of cached tokens. If more are in use, the cache is cleared. That forgets when
/// each token was last used here, so its TTL counts from its issue time again.
const KNOWN_COUNT_MAX: usize = 100_000;

/// Minimum broadcast interval. It applies if the token TTL is only a few seconds.
const BROADCAST_INTERVAL_MIN: Duration = Duration::from_secs(1);

const VERSION: u8 = 1;

/// A message authentication code.
pub type Mac = [u8; 32];

/// The algorithm that signs tokens.
pub trait Signer {
    /// Computes the MAC of `message`.
    fn sign(key: &[u8], message: &[u8]) -> Mac;

    /// Whether `mac` is the MAC of `message`.
    fn verify(key: &[u8], message: &[u8], mac: &Mac) -> bool;
}

/// A parsed but unverified token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimpleToken {
    /// The user that the token claims.
    pub user: Bytes,
    since: u64,
    issued_ms: u64,
    signed: Bytes,
    mac: Mac,
}

impl SimpleToken {
    /// Encodes a token for a user whose password was set at the auth revision `since`.
    #[must_use]
    pub fn issue<S: Signer>(user: &[u8], since: u64, key: &[u8], wall_ms: u64) -> Bytes {
        let mut writer = Writer::new();
        writer.u8(VERSION).u64(since).u64(wall_ms).raw(user);
        let mac = S::sign(key, writer.as_slice());
        writer.raw(&mac);
        writer.finish()
    }

    /// Parses a token without verifying it.
    #[must_use]
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let (signed, &mac) = bytes.split_last_chunk()?;
        let signed = bytes.slice(..signed.len());
        let mut reader = Reader::new(signed.clone());
        if reader.u8("version").ok()? != VERSION {
            return None;
        }
        let since = reader.u64("since").ok()?;
        let issued_ms = reader.u64("issued").ok()?;
        let user = reader.take("user", reader.remaining()).ok()?;
        Some(Self { user, since, issued_ms, signed, mac })
    }

    fn id(&self) -> TokenId {
        *self.mac.first_chunk().expect("a MAC is longer than an id")
    }
}

#[derive(Debug)]
struct VerifiedToken {
    id: TokenId,
    identity: Requester,
    expiry: Instant,
}

/// The tokens that one server has seen. The key `K` must contain the whole token.
#[derive(Debug)]
pub struct TokenCache<K> {
    time_to_live: Duration,
    known: BTreeMap<K, VerifiedToken>,
    peer_usage: PeerUsage,
}

impl<K: Ord> TokenCache<K> {
    /// Creates the cache of a new process.
    #[must_use]
    pub fn new(time_to_live: Duration) -> Self {
        Self { time_to_live, known: BTreeMap::new(), peer_usage: PeerUsage::new(time_to_live) }
    }

    /// Renews a token and returns its user, if it was verified at `auth_revision` or later.
    /// Otherwise the caller reads the user's [`Login`], and calls [`Self::admit`].
    pub fn find(&mut self, key: &K, auth_revision: u64, now: Instant) -> Option<Requester> {
        let found = self.known.get_mut(key)?;
        if found.expiry <= now {
            self.known.remove(key);
            return None;
        }
        if found.identity.auth_revision < auth_revision {
            return None;
        }
        found.expiry = now + self.time_to_live;
        Some(found.identity.clone())
    }

    /// Verifies a token against its user's state in `login`, and renews it.
    pub fn admit<S: Signer>(
        &mut self,
        key: K,
        token: &SimpleToken,
        login: &Login,
        now: Now,
    ) -> Option<Requester> {
        // With an empty signing key, any client could forge a token.
        if login.token_key.is_empty() || !S::verify(&login.token_key, &token.signed, &token.mac) {
            return None;
        }
        let is_current = login.user.as_ref().is_some_and(|(_, since)| *since == token.since);
        let was_used = self.known.get(&key).is_some_and(|it| now.instant < it.expiry)
            || self.peer_usage.has(&token.id(), now.instant);
        let age = Duration::from_millis(now.wall_ms.saturating_sub(token.issued_ms));
        if !login.status.enabled || !is_current || (!was_used && age >= self.time_to_live) {
            self.known.remove(&key);
            return None;
        }
        if self.known.len() >= KNOWN_COUNT_MAX {
            self.known.retain(|_, it| now.instant < it.expiry);
            // Clear the cache if only a few tokens expired. Otherwise every new token could cause a
            // full scan.
            if self.known.len() > KNOWN_COUNT_MAX / 2 {
                self.known.clear();
            }
        }
        let identity = Requester { user: token.user.clone(), auth_revision: login.status.revision };
        let id = token.id();
        let expiry = now.instant + self.time_to_live;
        self.known.insert(key, VerifiedToken { id, identity: identity.clone(), expiry });
        Some(identity)
    }

    /// The interval at which [`Self::usage_frames`] go to all peers, so a lost frame does no harm.
    #[must_use]
    pub fn broadcast_interval(&self) -> Duration {
        (self.time_to_live / 4).max(BROADCAST_INTERVAL_MIN)
    }

    /// Encodes the tokens that are in use on any server.
    pub fn usage_frames(&mut self, now: Instant) -> Vec<Bytes> {
        self.peer_usage.frames(self.known.values().map(|it| (it.id, it.expiry)), now)
    }

    /// Records the tokens in a peer's usage frame.
    ///
    /// # Errors
    /// [`DecodeError`] if the frame is malformed.
    pub fn on_frame(&mut self, frame: Bytes, now: Instant) -> Result<(), DecodeError> {
        self.peer_usage.on_frame(frame, now)
    }
}

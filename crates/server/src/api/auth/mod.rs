//! Client authentication by token or certificate.
//!
//! This module verifies passwords, and signs and parses tokens. [`kvraft_replica::policy::tokens`]
//! decides on their validity, and the state machine on permissions.
//!
//! Invariants:
//! - passwords are hashed on blocking threads with limited concurrency, so a burst of logins delays
//!   only other logins;
//! - the hashing queue is bounded.

mod caller;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
mod jwt;
mod keys;
mod simple;

use std::{num::NonZero, sync::Arc, thread::available_parallelism};

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

pub(crate) use self::{
    caller::{Caller, ClientIdentity, token},
    jwt::Jwt,
    simple::SimpleTokens,
};
use crate::{
    config::{AuthToken, ServerConfig},
    runtime::edge::ServerEdge,
};

/// Maximum number of queued logins and password changes. More are rejected.
const WAITING_COUNT_MAX: usize = 4096;

/// bcrypt ignores bytes beyond this length.
pub(crate) const PASSWORD_SIZE_BYTES_MAX: usize = 72;

/// The configured token provider.
pub(crate) enum Tokens {
    Simple(SimpleTokens),
    Jwt(Box<Jwt>),
}

impl Tokens {
    /// Creates the provider and loads its key files, if any. Errors include the file's path.
    pub(crate) fn new(config: &ServerConfig) -> Result<Self, String> {
        Ok(match &config.auth_token {
            AuthToken::Simple => Self::Simple(SimpleTokens::new(config.auth_token_ttl)),
            AuthToken::Jwt(settings) => Self::Jwt(Jwt::new(settings)?.into()),
        })
    }

    /// Called when a peer connects. Triggers a broadcast that lists the auth tokens in use.
    pub(crate) fn on_peer(&self) {
        if let Self::Simple(tokens) = self {
            tokens.peer_connected.notify_one();
        }
    }

    /// Handles a token usage frame from a peer. Returns false for any other kind of frame.
    pub(crate) fn on_frame(&self, frame: &Bytes) -> bool {
        matches!(self, Self::Simple(tokens) if tokens.on_frame(frame))
    }

    /// Broadcasts the tokens in use to the peers until the server stops.
    pub(crate) async fn broadcast_usage(
        self: Arc<Self>,
        edge: Arc<ServerEdge>,
        stop: CancellationToken,
    ) {
        let Self::Simple(tokens) = &*self else { return };
        let broadcasting = async {
            loop {
                tokens.broadcast_due().await;
                if let Some(peers) = edge.peers.get() {
                    tokens.broadcast(peers);
                }
            }
        };
        stop.run_until_cancelled(broadcasting).await;
    }

    /// Returns the user name that the caller claims. It is trustworthy once one of the caller's
    /// requests has succeeded.
    pub(crate) fn user(&self, caller: &Caller) -> Bytes {
        let user = match (caller, self) {
            (Caller::Anonymous | Caller::Server, _) => None,
            (Caller::Certificate(name), _) => Some(Bytes::copy_from_slice(name.as_bytes())),
            (Caller::Token(text), Self::Simple(_)) => SimpleTokens::read(text).map(|it| it.user),
            (Caller::Token(text), Self::Jwt(_)) => Jwt::user(text),
        };
        user.unwrap_or_default()
    }
}

/// Hashes and verifies passwords.
pub(crate) struct Passwords {
    cost: u32,
    waiting: Arc<Semaphore>,
    running: Arc<Semaphore>,
}

#[derive(Debug)]
pub(crate) enum HashError {
    /// The hashing queue is full.
    Busy,
    /// bcrypt would truncate the password.
    TooLong,
}

impl Passwords {
    /// `cost` is the bcrypt cost. Each increment doubles the login time.
    pub(crate) fn new(cost: u32) -> Self {
        // Leave half of the cores for other work.
        let count = available_parallelism().map_or(1, NonZero::get).div_ceil(2);
        let permits = |count| Arc::new(Semaphore::new(count));
        Self { cost, waiting: permits(WAITING_COUNT_MAX), running: permits(count) }
    }

    /// Hashes a new password.
    pub(crate) async fn hash(&self, password: String) -> Result<Bytes, HashError> {
        // Checked here, because the library's check would reject 72 bytes, which etcd accepts.
        if password.len() > PASSWORD_SIZE_BYTES_MAX {
            return Err(HashError::TooLong);
        }
        let cost = self.cost;
        let hashed = self.run(move || bcrypt::hash(password, cost)).await?;
        hashed.map(Bytes::from).map_err(|error| {
            tracing::warn!("failed to hash a password: {error}");
            HashError::Busy
        })
    }

    /// Whether `hash` is the hash of `password`. An empty hash never matches.
    pub(crate) async fn matches(&self, password: String, hash: Bytes) -> Result<bool, HashError> {
        self.run(move || {
            let hash = std::str::from_utf8(&hash).unwrap_or_default();
            !hash.is_empty() && bcrypt::verify(password, hash).unwrap_or(false)
        })
        .await
    }

    /// Queues `work` for a blocking thread. Fails at once if the queue is full.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, HashError> {
        let queued = Arc::clone(&self.waiting).try_acquire_owned().map_err(|_| HashError::Busy)?;
        let running =
            Arc::clone(&self.running).acquire_owned().await.map_err(|_| HashError::Busy)?;
        // The closure owns the permits, because it keeps running if the caller is cancelled.
        let work = move || {
            let done = work();
            drop((queued, running));
            done
        };
        let done = tokio::task::spawn_blocking(work).await;
        done.map_err(|_| HashError::Busy) // The runtime is stopping.
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc::RecvTimeoutError, time::Duration};

    use tokio::task::unconstrained;

    use super::*;

    /// As in etcd, a password may have 72 bytes, and all of them are significant.
    #[tokio::test]
    async fn passwords_are_never_truncated() {
        let passwords = Passwords::new(4);
        let longest = "p".repeat(72);
        let hash = passwords.hash(longest.clone()).await.unwrap();
        assert!(passwords.matches(longest.clone(), hash.clone()).await.unwrap());
        assert!(!passwords.matches("p".repeat(71), hash).await.unwrap());
        assert!(matches!(passwords.hash(longest + "p").await, Err(HashError::TooLong)));
    }

    /// Each fake hash blocks until the test releases it. The runtime is single-threaded, so the
    /// test would hang if a hash ran on the runtime's thread.
    #[tokio::test]
    async fn login_burst_is_bounded_and_blocks_no_other_task() {
        let passwords = Passwords::new(4);
        let (release, released) = std::sync::mpsc::channel::<()>();
        let released = Arc::new(parking_lot::Mutex::new(released));
        let login = || {
            let released = Arc::clone(&released);
            passwords.run(move || released.lock().recv_timeout(Duration::from_secs(60)))
        };
        // Without `unconstrained`, tokio's task budget would run out before all logins are queued.
        let mut burst: Vec<_> =
            (0..WAITING_COUNT_MAX).map(|_| Box::pin(unconstrained(login()))).collect();
        for login in &mut burst {
            assert!(futures::poll!(login).is_pending());
        }
        assert!(matches!(login().await, Err(HashError::Busy)));
        drop(release);
        for ended in futures::future::join_all(burst).await {
            assert_eq!(ended.unwrap(), Err(RecvTimeoutError::Disconnected));
        }
        assert!(login().await.is_ok(), "logins work again after the burst");
    }
}

//! Decides whether a login may proceed, and whether a token is still valid.
//!
//! The caller supplies the cryptography, and reads a user's [`Login`] from the state machine when a
//! decision needs it. Only the state machine decides on permissions.
//!
//! Invariants:
//! - a token is accepted only if it is valid in this server's applied state, or in a newer one;
//! - the resulting [`Requester`] names the auth revision of that state, or an older one. The state
//!   machine therefore denies access to keys if the user has changed since.

mod peer_usage;
mod simple;

use bytes::Bytes;
use kvraft_kv::{AuthStatus, Login, RequestError, Requester};

pub use self::{
    peer_usage::is_usage_frame,
    simple::{Mac, Signer, SimpleToken, TokenCache},
};

/// Maximum number of attempts when users or roles change during a request.
const ATTEMPT_COUNT_MAX: u32 = 5;

/// The reason why a login ends before its password is verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoginError {
    /// Authentication is disabled.
    Disabled,
    /// There is no signing key, as after a restore. The caller proposes one, and reads again.
    KeyMissing,
    /// The user does not exist.
    UnknownUser,
    /// The user can authenticate only with a certificate.
    NoPassword,
}

/// Returns the hash that a login's password must match, and the auth revision at which it was set.
///
/// # Errors
/// [`LoginError`] if no password can match.
pub fn expected_password(login: &Login) -> Result<(Bytes, u64), LoginError> {
    match &login.user {
        _ if !login.status.enabled => Err(LoginError::Disabled),
        _ if login.token_key.is_empty() => Err(LoginError::KeyMissing),
        None => Err(LoginError::UnknownUser),
        Some((password, _)) if password.none => Err(LoginError::NoPassword),
        Some((password, since)) => Ok((password.hash.clone(), *since)),
    }
}

/// Whether an identity with a fixed auth revision, such as that of a JSON Web Token, must pass
/// [`has_same_password`].
#[must_use]
pub fn is_outdated(identity: &Requester, status: AuthStatus) -> bool {
    identity.auth_revision < status.revision
}

/// Whether an outdated identity is still valid. Only access to keys requires the current auth
/// revision, so `root` can make several changes to users and roles with one token.
#[must_use]
pub fn has_same_password(identity: &Requester, login: &Login) -> bool {
    login.user.as_ref().is_some_and(|(_, since)| *since <= identity.auth_revision)
}

/// The attempts of one request, which is retried if users or roles change while it is pending.
#[derive(Clone, Debug)]
pub struct Attempts {
    by: Requester,
    count: u32,
}

impl Attempts {
    /// Begins the first attempt.
    #[must_use]
    pub fn new(by: Requester) -> Self {
        Self { by, count: 1 }
    }

    /// The identity of the current attempt.
    #[must_use]
    pub fn requester(&self) -> Requester {
        self.by.clone()
    }

    /// Whether the caller must verify the token again after `error`, and call [`Self::retry_as`].
    #[must_use]
    pub fn may_retry(&self, error: &RequestError) -> bool {
        *error == RequestError::AuthRevisionOld && self.count < ATTEMPT_COUNT_MAX
    }

    /// Begins another attempt. Returns false if the identity is unchanged, and would fail again.
    pub fn retry_as(&mut self, by: Requester) -> bool {
        self.count += 1;
        std::mem::replace(&mut self.by, by) != self.by
    }
}

//! Client authentication: logs in on first use, and sends the token with every call.
//!
//! Invariants:
//! - at most one login is in flight, however many calls need a token;
//! - a call refreshes its token at most once, and fails if the new token is rejected too;
//! - no output contains a password or a token.

use std::{fmt, sync::Arc, time::Instant};

use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use kvraft_proto::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, auth_client::AuthClient,
};
use kvraft_session::{Failure, Kind};
use parking_lot::Mutex;
use tonic::{
    Code, Request,
    metadata::{Ascii, MetadataValue},
};

use crate::{
    connection::{
        call::{AttemptError, rpc},
        client::{Client, Inner},
    },
    error::Error,
};

/// etcd's metadata key for tokens.
const METADATA_TOKEN: &str = "token";

/// Errors that can mean that a token is needed: without one, the server authenticates the client as
/// the user in its certificate.
const CERTIFICATE_ERRORS: [&str; 2] =
    ["etcdserver: permission denied", "etcdserver: user name not found"];

/// Server error messages for an outdated or missing token. The second one means that users or roles
/// have changed since the token was issued: some etcd tokens contain the auth store's revision.
const TOKEN_ERRORS: [&str; 3] = [
    "etcdserver: invalid auth token",
    "etcdserver: revision of auth store is old",
    "etcdserver: user name is empty",
];

#[derive(Clone)]
pub(crate) struct User {
    pub(crate) name: String,
    pub(crate) password: String,
}

impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The result of a login.
#[derive(Clone)]
pub(crate) struct Token {
    /// The login's sequence number, starting at 1.
    number: u64,
    /// `None` while authentication is off.
    value: Option<MetadataValue<Ascii>>,
}

impl Token {
    /// Adds the token to the request's metadata.
    pub(crate) fn write<T>(&self, request: &mut Request<T>) {
        if let Some(value) = &self.value {
            request.metadata_mut().insert(METADATA_TOKEN, value.clone());
        }
    }
}

type SharedLogin = Shared<BoxFuture<'static, Result<Token, Error>>>;

pub(crate) struct Login {
    user: User,
    /// The latest login and its number. Locked only briefly.
    newest: Mutex<(u64, Option<SharedLogin>)>,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("user", &self.user).finish_non_exhaustive()
    }
}

impl Login {
    pub(crate) fn new(user: User) -> Self {
        Self { user, newest: Mutex::default() }
    }

    fn cached(&self) -> Option<Token> {
        let newest = self.newest.lock();
        newest.1.as_ref()?.peek()?.clone().ok()
    }

    /// Returns the latest login, or starts a new one if that login failed or its token was
    /// rejected. `rejected` is the sequence number of the login that issued the rejected token, or
    /// 0.
    fn get_or_start(&self, client: &Client, rejected: u64) -> SharedLogin {
        let mut newest = self.newest.lock();
        if let (number, Some(pending)) = &*newest
            && rejected < *number
            && !matches!(pending.peek(), Some(Err(_)))
        {
            return pending.clone();
        }
        let number = newest.0 + 1;
        // Use a separate task, because one caller may cancel while others wait for the same login.
        let login = tokio::spawn(log_in(client.clone(), self.user.clone(), number));
        let pending = async move {
            let stopped = |_| Error::Unavailable {
                endpoint: "login".to_owned(),
                cause: "the runtime has shut down".to_owned(),
            };
            login.await.unwrap_or_else(|error| Err(stopped(error)))
        };
        let pending = pending.boxed().shared();
        *newest = (number, Some(pending.clone()));
        pending
    }
}

async fn log_in(client: Client, user: User, number: u64) -> Result<Token, Error> {
    match client.authenticate(user.name, user.password).await {
        Ok(AuthenticateResponse { token, .. }) => {
            let not_ascii = |_| Error::Refused {
                code: Code::Internal,
                message: "the server's auth token is not ASCII".to_owned(),
            };
            let mut value: MetadataValue<Ascii> = token.parse().map_err(not_ascii)?;
            value.set_sensitive(true);
            Ok(Token { number, value: Some(value) })
        }
        Err(Error::Refused { message, .. })
            if message == "etcdserver: authentication is not enabled" =>
        {
            Ok(Token { number, value: None })
        }
        Err(error) => Err(error),
    }
}

impl Client {
    /// Whether `message` is a token error that this client can fix by logging in again.
    pub(crate) fn logs_in_after(&self, message: &str) -> bool {
        self.inner.login.is_some() && TOKEN_ERRORS.contains(&message)
    }

    /// Logs in again, even if the latest token is valid. Returns `false` if no token is needed.
    pub(crate) async fn log_in_again(&self) -> Result<bool, Error> {
        let Some(login) = &self.inner.login else { return Ok(false) };
        let newest = login.newest.lock().0;
        Ok(login.get_or_start(self, newest).await?.value.is_some())
    }

    /// Sends an authenticate request, which itself carries no token.
    pub(crate) async fn authenticate(
        &self,
        name: String,
        password: String,
    ) -> Result<AuthenticateResponse, Error> {
        let request = AuthenticateRequest { name, password };
        let rpc = rpc!(AuthClient::new, authenticate);
        self.begin(Kind::Repeatable, false).without_token().run(request, rpc).await
    }
}

/// The token state of one call, across all its attempts.
pub(crate) struct AuthToken<'a> {
    inner: &'a Arc<Inner>,
    /// `None` for a client without a user, and for a login itself.
    login: Option<&'a Login>,
    token: Option<Token>,
    /// The sequence number of the login whose token a server rejected, or 0.
    rejected: u64,
    /// Whether the call has already refreshed its token.
    is_refreshed: bool,
}

impl<'a> AuthToken<'a> {
    pub(crate) fn new(inner: &'a Arc<Inner>, is_anonymous: bool) -> Self {
        let login = if is_anonymous { None } else { inner.login.as_ref() };
        Self { inner, login, token: None, rejected: 0, is_refreshed: false }
    }

    /// Returns the cached token without logging in. Used for requests to a specific server, which
    /// must not wait for a login that involves other servers.
    pub(crate) fn cached(&mut self) -> Option<&Token> {
        self.token = self.login.and_then(Login::cached);
        self.token.as_ref()
    }

    /// The token to send, if the client has a user. Waits for a login until `deadline`.
    pub(crate) async fn get(&mut self, deadline: Instant) -> Result<Option<&Token>, AttemptError> {
        if let Some(login) = self.login
            && self.token.is_none()
        {
            let client = Client { inner: Arc::clone(self.inner) };
            let pending = login.get_or_start(&client, self.rejected);
            let answer = tokio::time::timeout_at(deadline.into(), pending).await;
            let timed_out = |_| Error::Unavailable {
                endpoint: String::new(),
                cause: "login timed out".to_owned(),
            };
            let token = answer.map_err(timed_out).and_then(|answer| answer);
            self.token = Some(token.map_err(|error| self.failed(error))?);
        }
        Ok(self.token.as_ref())
    }

    /// Returns whether the call was rejected because of its token and should be retried with a new
    /// one. If so, discards the token.
    pub(crate) fn should_refresh(&mut self, message: &str) -> bool {
        let sent = self.token.as_ref().map_or(0, |token| token.number);
        let has_token = self.token.as_ref().is_some_and(|token| token.value.is_some());
        let is_certificate_rejected = !has_token && CERTIFICATE_ERRORS.contains(&message);
        let wants_token = TOKEN_ERRORS.contains(&message) || is_certificate_rejected;
        if self.login.is_none() || self.is_refreshed || !wants_token {
            return false;
        }
        self.token = None;
        self.rejected = sent;
        self.is_refreshed = true;
        true
    }

    /// Converts a login error into the failure of a call that was never sent.
    fn failed(&self, error: Error) -> AttemptError {
        let (failure, code, cause) = match error {
            Error::Refused { code, message } => (Failure::Denied, code, message),
            Error::Unavailable { cause, .. } => (Failure::NotSent, Code::Unavailable, cause),
            error => (Failure::NotSent, Code::Unavailable, error.to_string()),
        };
        AttemptError { failure, endpoint: self.inner.session().preferred(), code, cause }
    }
}

#[cfg(test)]
mod tests;

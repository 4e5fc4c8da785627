//! Authentication and authorization for all services.
//!
//! The state machine decides on permissions. Requests that reach it carry the caller's identity.
//! For other requests, such as membership changes, this module first queries the state machine for
//! permission.

use bytes::Bytes;
use kvraft_kv::{
    Action, Answer, AuthAnswer, AuthQuery, AuthStatus, Login, Query, RequestError, Requester,
};
use kvraft_replica::policy::tokens::{Attempts, has_same_password, is_outdated};
use tonic::Status;

use super::{Service, errors, expect_reply, gate::CallKind};
use crate::{
    api::{
        audit,
        auth::{Caller, SimpleTokens, Tokens},
    },
    runtime::request_memory::Urgency,
};

/// The user of a trusted certificate without a common name. As in etcd, it is authenticated but has
/// no permissions. No real user has this name, because it is not valid UTF-8.
const NAMELESS_CERTIFICATE: &[u8] = b"\xff(no common name)";

/// The user of a trusted certificate with this common name.
pub(super) fn certificate_user(name: &str) -> Bytes {
    match name {
        "" => Bytes::from_static(NAMELESS_CERTIFICATE),
        name => Bytes::copy_from_slice(name.as_bytes()),
    }
}

/// Returns the permission required to call a method. New methods of the operator services require
/// `root` by default.
pub(crate) fn required_permission(path: &str) -> Option<Action> {
    match path {
        "/etcdserverpb.Maintenance/Status"
        | "/etcdserverpb.Maintenance/Alarm"
        | "/etcdserverpb.Cluster/MemberList"
        | "/etcdserverpb.Lease/LeaseTimeToLive" => Some(Action::Any),
        _ if path.starts_with("/etcdserverpb.Maintenance/")
            || path.starts_with("/etcdserverpb.Cluster/")
            || path.starts_with("/kvraft.v1.Activity/") =>
        {
            Some(Action::Admin)
        }
        _ => None,
    }
}

impl Service {
    /// Authenticates the current caller. A client is anonymous while authentication is disabled.
    pub(super) async fn identity(&self, urgency: Urgency) -> Result<Requester, Status> {
        // The server's own requests are valid in every state.
        if let Caller::Server = Caller::current() {
            return Ok(Requester::server());
        }
        let status = self.known_auth_status().await?;
        self.identity_under(status, urgency).await
    }

    /// Authenticates the current caller for the given auth status.
    async fn identity_under(
        &self,
        status: AuthStatus,
        urgency: Urgency,
    ) -> Result<Requester, Status> {
        if !status.enabled {
            return Ok(Requester::default());
        }
        let caller = Caller::current();
        let identity = match &caller {
            Caller::Anonymous => Requester::default(),
            Caller::Server => Requester::server(),
            Caller::Certificate(name) => {
                Requester { user: certificate_user(name), auth_revision: status.revision }
            }
            Caller::Token(token) => {
                let found = self.verify_token(token, status, urgency).await?;
                found.ok_or_else(errors::invalid_token)?
            }
        };
        self.audit_user(&caller, &identity);
        Ok(identity)
    }

    /// Records the verified identity of `caller` for the audit log.
    pub(super) fn audit_user(&self, caller: &Caller, identity: &Requester) {
        let kind = match (caller, &*self.0.tokens) {
            (Caller::Anonymous | Caller::Server, _) => return,
            (Caller::Certificate(_), _) => "certificate",
            (Caller::Token(_), Tokens::Simple(_)) => "token",
            (Caller::Token(_), Tokens::Jwt(_)) => "jwt",
        };
        audit::note(|record| record.user = Some((identity.user.clone(), kind)));
    }

    /// Revalidates the caller while a response is still being sent. A changed password ends the
    /// response, but an expired token does not, so this must never authorize a new request.
    pub(super) async fn revalidate(&self, known: Requester) -> Result<Requester, Status> {
        let Caller::Token(_) = Caller::current() else {
            return self.identity(Urgency::Urgent).await;
        };
        let status = self.known_auth_status().await?;
        if !status.enabled {
            return Ok(Requester::default());
        }
        let known = self.check_age(known, status, Urgency::Urgent).await?;
        let Requester { user, .. } = known.ok_or_else(errors::invalid_token)?;
        Ok(Requester { user, auth_revision: status.revision })
    }

    /// Returns the identity of a token, or `None` if the token is invalid.
    async fn verify_token(
        &self,
        text: &Bytes,
        status: AuthStatus,
        urgency: Urgency,
    ) -> Result<Option<Requester>, Status> {
        let tokens = match &*self.0.tokens {
            Tokens::Simple(tokens) => tokens,
            Tokens::Jwt(jwt) => {
                let Some(identity) = jwt.read(text) else { return Ok(None) };
                return self.check_age(identity, status, urgency).await;
            }
        };
        // A delegated check can verify a token in a state that this server has yet to apply.
        let is_applied = |identity: &Requester| identity.auth_revision <= status.revision;
        if let Some(identity) = tokens.find(text, status.revision).filter(is_applied) {
            return Ok(Some(identity));
        }
        let Some(token) = SimpleTokens::read(text) else { return Ok(None) };
        // Boxed, because few requests need this future, and it would enlarge all of them.
        let login = Box::pin(self.login(token.user.clone(), urgency)).await?;
        Ok(tokens.admit(text, &token, &login, crate::os::wall_ms()))
    }

    /// Accepts an identity with an old auth revision, unless its user's password has changed since.
    async fn check_age(
        &self,
        identity: Requester,
        status: AuthStatus,
        urgency: Urgency,
    ) -> Result<Option<Requester>, Status> {
        if !is_outdated(&identity, status) {
            return Ok(Some(identity));
        }
        let login = Box::pin(self.login(identity.user.clone(), urgency)).await?;
        Ok(has_same_password(&identity, &login).then_some(identity))
    }

    /// Reads a user's credentials. The read is linearizable, because the user may just have been
    /// added through another server.
    ///
    /// Without a quorum, the local state is used, as for all permissions. Otherwise an operator
    /// could not log in to back up this server.
    pub(super) async fn login(&self, name: Bytes, urgency: Urgency) -> Result<Login, Status> {
        self.check_member()?;
        let query = Box::new(Query::Auth(AuthQuery::Login { name }));
        let query = Box::new(Query::OnBehalfOf { by: Requester::server(), query });
        let ask = |linearizable| {
            self.submit_query(urgency, query.clone(), linearizable, self.0.request_timeout)
        };
        let answer = self.read_or_fall_back(ask).await?.map_err(errors::refused)?;
        expect_reply!(Answer::Auth { answer: AuthAnswer::Login(login), .. } = answer);
        Ok(login)
    }

    /// Performs a linearizable read with `ask(true)`. If there is no leader, falls back to a local
    /// read with `ask(false)`.
    pub(super) async fn read_or_fall_back<T, F>(&self, ask: impl Fn(bool) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        tokio::select! {
            biased;
            // Poll the fallback first. A cut-off server can reject `ask(true)` immediately, which
            // would redirect a call that the local state can serve.
            () = self.leader_overdue() => ask(false).await,
            answer = ask(true) => answer,
        }
    }

    /// Checks the caller's permission against the local state.
    pub(super) async fn permit(&self, action: Action) -> Result<(), Status> {
        let status = self.known_auth_status().await?;
        self.permit_under(status, action).await
    }

    /// Checks the [permission](required_permission) for a call. A status call cannot wait for known
    /// permissions, but still needs a login if even the applied state requires one.
    pub(crate) async fn permit_call(&self, path: &str, action: Action) -> Result<(), Status> {
        match (CallKind::of(path), action) {
            (CallKind::Status, action) => {
                self.permit_under(self.gate().get().applied_auth_status(), action).await
            }
            (CallKind::Delegable, Action::Any) => self.permit_or_delegate(None).await,
            (_, action) => self.permit(action).await,
        }
    }

    async fn permit_under(&self, status: AuthStatus, action: Action) -> Result<(), Status> {
        if !status.enabled {
            return Ok(());
        }
        let by = self.identity_under(status, Urgency::Urgent).await?;
        self.query_as(Some(by), Box::new(Query::CheckAccess(action)), false).await.map(drop)
    }

    /// Runs `ask` as `by`, and retries with a fresh identity if users or roles have changed since
    /// authentication.
    pub(super) async fn retry_as<T, F>(
        &self,
        by: Requester,
        urgency: Urgency,
        ask: impl Fn(Requester) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Result<T, RequestError>, Status>>,
    {
        let mut attempts = Attempts::new(by);
        loop {
            match ask(attempts.requester()).await? {
                Err(error) if attempts.may_retry(&error) => {
                    if !attempts.retry_as(self.identity(urgency).await?) {
                        return Err(errors::refused(error));
                    }
                }
                outcome => return outcome.map_err(errors::refused),
            }
        }
    }

    /// Runs `work` with this server's own identity.
    pub(super) fn as_server<F: Future + Send>(work: F) -> impl Future<Output = F::Output> + Send
    where
        F::Output: Send,
    {
        Caller::Server.run(work)
    }
}

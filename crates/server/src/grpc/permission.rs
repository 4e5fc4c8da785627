//! Who asks, and whether that may be: for every service alike.
//!
//! The state machine decides. What reaches it carries who asks; for what does not reach it, such as
//! a change of members, it is asked here first.

use std::time::Duration;

use bytes::Bytes;
use kvraft_kv::{
    Action, Answer, AuthAnswer, AuthQuery, AuthStatus, Login, Query, RequestError, Requester,
};
use tonic::Status;

use super::{Service, errors};
use crate::{
    auth::{Caller, SimpleTokens, Tokens},
    request_memory::Urgency,
};

/// The user of a trusted certificate without a common name. As in etcd, it is authenticated but has
/// no permissions. No real user has this name, because it is not valid UTF-8.
const NAMELESS_CERTIFICATE: &[u8] = b"\xff(no common name)";

/// How often something is asked for again because users or roles have changed in the meantime.
const ATTEMPT_COUNT_MAX: u32 = 5;

/// How long a request waits for a leader before this server answers it from what it has. etcdctl
/// gives a login up after two seconds.
const LEADERLESS_TIME_MAX: Duration = Duration::from_secs(1);

/// What has to be allowed before a method is called at all. Whatever a service of operators gets in
/// the future is for `root`, too.
pub(super) fn needed(path: &str) -> Option<Action> {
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
    /// Whether authentication is on, and at which revision users and roles are.
    pub(super) fn auth_status(&self) -> AuthStatus {
        self.board().auth_status()
    }

    /// Who asks, for something as urgent as this; nobody while authentication is off.
    pub(super) async fn identity(&self, urgency: Urgency) -> Result<Requester, Status> {
        let status = self.auth_status();
        if !status.enabled {
            return Ok(Requester::default());
        }
        match Caller::current() {
            Caller::Nobody => Ok(Requester::default()),
            Caller::Server => Ok(Requester::server()),
            Caller::Certificate(name) => Ok(Requester {
                user: match &*name {
                    "" => Bytes::from_static(NAMELESS_CERTIFICATE),
                    name => Bytes::copy_from_slice(name.as_bytes()),
                },
                auth_revision: status.revision,
            }),
            Caller::Token(token) => {
                let found = self.read_token(&token, status, urgency).await?;
                found.ok_or_else(errors::invalid_token)
            }
        }
    }

    /// Revalidates the caller while a response is still being sent. A changed password ends the
    /// response, but an expired token does not, so this must never authorize a new request.
    pub(super) async fn still(&self, known: Requester) -> Result<Requester, Status> {
        let Caller::Token(_) = Caller::current() else {
            return self.identity(Urgency::Urgent).await;
        };
        let status = self.auth_status();
        if !status.enabled {
            return Ok(Requester::default());
        }
        let known = self.check_age(known, status, Urgency::Urgent).await?;
        let Requester { user, .. } = known.ok_or_else(errors::invalid_token)?;
        Ok(Requester { user, auth_revision: status.revision })
    }

    async fn read_token(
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
        if let Some(identity) = tokens.find(text, status.revision) {
            return Ok(Some(identity));
        }
        let Some(token) = SimpleTokens::read(text) else { return Ok(None) };
        // Boxed: else the future of each request would have room for it, and few need it.
        let login = Box::pin(self.login(token.user.clone(), urgency)).await?;
        Ok(tokens.admit(text, &token, &login, self.0.driver.wall_ms()))
    }

    /// The revision in a JSON Web Token does no harm where no keys are concerned, so that `root` can
    /// make several changes with one. But a token ends with its password.
    async fn check_age(
        &self,
        identity: Requester,
        status: AuthStatus,
        urgency: Urgency,
    ) -> Result<Option<Requester>, Status> {
        if status.revision <= identity.auth_revision {
            return Ok(Some(identity));
        }
        let login = Box::pin(self.login(identity.user.clone(), urgency)).await?;
        let is_users = login.user.is_some_and(|(_, since)| since <= identity.auth_revision);
        Ok(Some(identity).filter(|_| is_users))
    }

    /// What it takes to be this user. Up to date: the user may have been added through another
    /// server a moment ago. Without a quorum, this server's state decides, as it does about all
    /// rights: its data could not be saved otherwise.
    pub(super) async fn login(&self, name: Bytes, urgency: Urgency) -> Result<Login, Status> {
        self.check_member()?;
        let query = Box::new(Query::Auth(AuthQuery::Login { name }));
        let query = Box::new(Query::OnBehalfOf { by: Requester::server(), query });
        let ask = |linearizable| {
            self.ask_machine(urgency, query.clone(), linearizable, self.0.request_timeout)
        };
        match self.ask_even_without_leader(ask).await? {
            Ok(Answer::Auth { answer: AuthAnswer::Login(login), .. }) => Ok(login),
            Ok(other) => unreachable!("a login is asked for, not {other:?}"),
            Err(refused) => Err(errors::refused(refused)),
        }
    }

    /// Asks for a linearizable answer, with `ask(true)`. When no leader is found, `ask(false)` asks
    /// for what this server has.
    pub(super) async fn ask_even_without_leader<T, F>(
        &self,
        ask: impl Fn(bool) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        // A server that has just joined has nothing.
        let has_state = 0 < self.published().raft.applied.0;
        tokio::select! {
            biased;
            answer = ask(true) => answer,
            () = self.leaderless(LEADERLESS_TIME_MAX), if has_state => ask(false).await,
        }
    }

    /// Returns when no leader has been known for so long.
    pub(super) async fn leaderless(&self, time_max: Duration) {
        let mut led = self.board().led();
        loop {
            drop(led.wait_for(|led| !led).await);
            let found = tokio::time::timeout(time_max, led.wait_for(|led| *led));
            if found.await.is_err() {
                return;
            }
        }
    }

    /// Refuses what the caller may not do, by this server's state.
    pub(super) async fn permit(&self, action: Action) -> Result<(), Status> {
        match self.auth_status().enabled {
            true => self.query(Query::CheckAccess(action), false).await.map(drop),
            false => Ok(()),
        }
    }

    /// Asks as somebody, and again if it turns out that users or roles have changed since it was
    /// found out who that is.
    pub(super) async fn ask_as<T, F>(
        &self,
        mut by: Requester,
        urgency: Urgency,
        ask: impl Fn(Requester) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Result<T, RequestError>, Status>>,
    {
        let mut attempt_count = 1;
        loop {
            match ask(by.clone()).await? {
                Err(RequestError::AuthRevisionOld) if attempt_count < ATTEMPT_COUNT_MAX => {
                    let now = self.identity(urgency).await?;
                    if now == by {
                        // Some tokens say themselves of which revision they are.
                        return Err(errors::refused(RequestError::AuthRevisionOld));
                    }
                    by = now;
                    attempt_count += 1;
                }
                outcome => return outcome.map_err(errors::refused),
            }
        }
    }

    /// Does something for this server itself.
    pub(super) fn as_server<F: Future + Send>(work: F) -> impl Future<Output = F::Output> + Send
    where
        F::Output: Send,
    {
        Caller::Server.run(work)
    }
}

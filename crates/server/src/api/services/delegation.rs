//! Logins and lease calls, whose access checks a lagging follower
//! [delegates](kvraft_replica::policy::delegation) to its leader.
//!
//! Invariant: such a call succeeds only if known local permissions allow it, or if the leader's
//! verdict does and the caller's credentials match those in the same response.

use std::{future::pending, pin::pin};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kvraft_base::{LeaseId, MemberId};
use kvraft_kv::{Answer, AuthAnswer, Login, Requester};
use kvraft_replica::policy::{
    Admission, Need,
    delegation::{AccessFrame, AccessRequest, AccessResponse},
    tokens::{has_same_password, is_outdated},
};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{Service, errors, permission::certificate_user};
use crate::{
    api::auth::{Caller, SimpleTokens, Tokens},
    peers::ConnectionKind,
    runtime::{delegation::PeerCheck, request_memory::Urgency},
};

/// The maximum number of delegated checks that a leader performs at once.
const RUNNING_COUNT_MAX: usize = 1024;

impl Service {
    /// Checks that the caller may keep `lease` alive or, without a lease, that it is a user.
    pub(super) async fn permit_or_delegate(&self, lease: Option<LeaseId>) -> Result<(), Status> {
        let gate = self.gate().get();
        let is_open = gate.admit_for(Need::Permissions, self.0.driver.now()) == Admission::Serve;
        if is_open && !gate.applied_auth_status().enabled {
            return Ok(());
        }
        let action = AccessRequest { lease, ..AccessRequest::default() }.action();
        // Boxed, because keep-alives without authentication do not need this future.
        Box::pin(self.decide(self.permit(action), self.permit_by_leader(lease))).await
    }

    /// Reads a user's current credentials.
    pub(super) async fn login_or_delegate(&self, name: Bytes) -> Result<Login, Status> {
        let by = Requester { user: name.clone(), auth_revision: u64::MAX };
        let request = AccessRequest { by, lease: None };
        let delegated = async { Ok(self.ask_leader(&request).await.login) };
        self.decide(self.login(name, Urgency::Ordinary), delegated).await
    }

    /// Returns the first decision. `local` begins once permissions are known.
    async fn decide<T>(
        &self,
        local: impl Future<Output = Result<T, Status>>,
        delegated: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let mut delegated = pin!(delegated);
        let local = async {
            self.wait_for_gate(Need::Permissions).await?;
            local.await
        };
        let decision = tokio::select! {
            biased;
            decision = local => decision,
            decision = &mut delegated => return decision,
        };
        let is_undecided = decision.as_ref().is_err_and(|it| it.code() == Code::Unavailable);
        if !is_undecided || self.gate().get().delegate().is_none() {
            return decision;
        }
        // A leader that runs an earlier build never responds.
        timeout(self.0.request_timeout / 2, delegated).await.unwrap_or(decision)
    }

    /// Has the leader check the permission, and verifies the caller's token against its response.
    async fn permit_by_leader(&self, lease: Option<LeaseId>) -> Result<(), Status> {
        self.next_delegate().await;
        let caller = Caller::current();
        let claimed = self.claimed_identity(&caller);
        let request = AccessRequest { by: claimed.clone().unwrap_or_default(), lease };
        let AccessResponse { login, verdict } = self.ask_leader(&request).await;
        if login.status.enabled {
            let verified = claimed.filter(|by| self.is_authentic(&caller, by, &login));
            let verified = verified.ok_or_else(errors::invalid_token)?;
            self.audit_user(&caller, &verified);
        }
        verdict.map_err(errors::refused)
    }

    /// The identity that the caller claims, or `None` if its token is invalid in every state.
    fn claimed_identity(&self, caller: &Caller) -> Option<Requester> {
        // `is_authentic` verifies these in the state that also yields the verdict.
        let current = |user| Requester { user, auth_revision: u64::MAX };
        match (caller, &*self.0.tokens) {
            (Caller::Anonymous, _) => Some(Requester::default()),
            (Caller::Server, _) => Some(Requester::server()),
            (Caller::Certificate(name), _) => Some(current(certificate_user(name))),
            (Caller::Token(text), Tokens::Jwt(jwt)) => jwt.read(text),
            (Caller::Token(text), Tokens::Simple(_)) => {
                SimpleTokens::read(text).map(|token| current(token.user))
            }
        }
    }

    /// Whether the caller's token is valid for `login`, the credentials of the `claimed` user.
    fn is_authentic(&self, caller: &Caller, claimed: &Requester, login: &Login) -> bool {
        let Caller::Token(text) = caller else { return true };
        match &*self.0.tokens {
            Tokens::Jwt(_) => {
                !is_outdated(claimed, login.status) || has_same_password(claimed, login)
            }
            Tokens::Simple(tokens) => SimpleTokens::read(text)
                .and_then(|token| tokens.admit(text, &token, login, crate::os::wall_ms()))
                .is_some(),
        }
    }

    /// Waits until this server lags, and returns its leader.
    async fn next_delegate(&self) -> MemberId {
        let gate = self.gate().wait_for(|gate| gate.delegate().is_some()).await;
        gate.delegate().expect("the gate has a delegate")
    }

    /// Sends `request` to the leader whenever this server lags. Returns only with a response that
    /// the gate accepts, so the caller must bound the wait.
    pub(super) async fn ask_leader(&self, request: &AccessRequest) -> AccessResponse {
        self.next_delegate().await;
        if !request.fits_frame() {
            return pending().await;
        }
        let Some((check, mut receiver)) = self.0.edge.delegation.begin() else {
            return pending().await;
        };
        let response = loop {
            let leader = tokio::select! {
                response = &mut receiver => break response,
                leader = self.next_delegate() => leader,
            };
            self.send_access_frame(leader, &check.frame_for(leader, request));
            // Either frame may be lost with its connection.
            let replaced = self.gate().wait_for(|it| it.delegate().is_some_and(|id| id != leader));
            tokio::select! {
                response = &mut receiver => break response,
                _ = timeout(self.0.election_timeout / 2, replaced) => {}
            }
        };
        match response {
            Ok(response) if self.gate().get().accepts(response.login.status) => response,
            _ => pending().await,
        }
    }

    fn send_access_frame(&self, to: MemberId, frame: &AccessFrame) {
        if let Some(peers) = self.0.edge.peers.get() {
            // The follower repeats its request until it has a response.
            let _ = peers.send(to, ConnectionKind::Control, frame.encode());
        }
    }

    /// Performs the checks that followers delegate to this server. Never returns.
    pub(crate) async fn serve_delegated_checks(self) {
        let requests = stream::repeat(()).then(|()| self.0.edge.delegation.next_request());
        let serve = |(peer, id, request): PeerCheck| {
            let service = self.clone();
            async move {
                if let Some(response) = service.check_for(peer, &request).await {
                    service.send_access_frame(peer, &AccessFrame::Response(id, response));
                }
            }
        };
        requests.for_each_concurrent(RUNNING_COUNT_MAX, serve).await;
    }

    /// Performs a follower's access check. With `None`, the follower gets no response.
    async fn check_for(&self, peer: MemberId, request: &AccessRequest) -> Option<AccessResponse> {
        // Any client can attempt logins, so those must not compete with keep-alives.
        let urgency = if request.lease.is_some() { Urgency::Urgent } else { Urgency::Ordinary };
        let read = |query, linearizable| {
            self.submit_query(urgency, Box::new(query), linearizable, self.0.request_timeout)
        };
        let login = read(request.login_query(), true).await.ok()?.ok()?;
        let Answer::Auth { answer: AuthAnswer::Login(login), .. } = login else { return None };
        let access = read(request.access_query(), false).await.ok()?;
        // Members receive all credentials through the log, but a removed server must not.
        let is_member = self.status_cache().members().borrow().in_force().members.contains(peer);
        if !is_member || !self.gate().get().accepts(login.status) {
            return None;
        }
        AccessResponse::new(login, access)
    }
}

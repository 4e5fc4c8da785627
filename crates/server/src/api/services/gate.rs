//! Delays or rejects requests while permissions are unknown, as the [`PermissionGate`] decides.
//!
//! Invariants:
//! - every call passes [`Service::admit`], and its [`CallKind`] determines what it waits for;
//! - an open stream gets the auth status from [`Service::known_auth_status`], which waits likewise.

use kvraft_base::Instant;
use kvraft_kv::AuthStatus;
use kvraft_replica::{
    Failure, Stall,
    policy::{
        Admission, GateRound, Need, PermissionGate, UnknownCause, delegation::AccessRequest,
        redirect::Reason,
    },
};
use tonic::Status;

use super::{Certainty, Service, cheapest_query, errors, streams::ends_without_leader};
use crate::{
    api::call_context::CallContext,
    runtime::{request_memory::Urgency, shared_gate::SharedGate},
};

/// The classes of calls that the gate distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// Served while permissions are unknown. Operators need these calls to see why, and servers to
    /// form a cluster.
    Status,
    /// Waits in its own access check, which the leader can [perform](super::delegation) instead.
    Delegable,
    /// A stream of events, which also waits at each message.
    Events,
    SerializableRead,
    LinearizableRead,
    Other,
}

impl CallKind {
    pub(crate) fn of(path: &str) -> Self {
        match path {
            "/etcdserverpb.Maintenance/Status" | "/etcdserverpb.Cluster/MemberList" => Self::Status,
            "/etcdserverpb.Auth/Authenticate"
            | "/etcdserverpb.Lease/LeaseKeepAlive"
            | "/etcdserverpb.Lease/LeaseTimeToLive" => Self::Delegable,
            _ if path.starts_with("/grpc.health.v1.Health/") => Self::Status,
            _ if ends_without_leader(path) => Self::Events,
            _ => Self::Other,
        }
    }

    pub(crate) fn of_range(is_serializable: bool) -> Self {
        if is_serializable { Self::SerializableRead } else { Self::LinearizableRead }
    }
}

impl Service {
    pub(crate) fn gate(&self) -> &SharedGate {
        &self.0.edge.gate
    }

    /// Delays a call until the gate admits it. A waiting call reserves `size_bytes` of memory.
    pub(crate) async fn admit(&self, kind: CallKind, size_bytes: usize) -> Result<(), Status> {
        let need = match kind {
            CallKind::Status => return Ok(()),
            _ if self.status_cache().stall() == Some(Stall::Core) => {
                return Err(errors::failed(Failure::Stalled));
            }
            CallKind::Delegable => return Ok(()),
            CallKind::Events | CallKind::SerializableRead => Need::Permissions,
            CallKind::LinearizableRead | CallKind::Other => Need::CurrentState,
        };
        let gate = self.gate().get();
        if gate.admit_for(need, self.0.driver.now()) == Admission::Serve {
            return Ok(());
        }
        // Without a leader or during a stall, a stream opens at once, so that its `EndConditions`
        // can end it. Each of its messages still waits for the gate.
        let is_stream = kind == CallKind::Events;
        if is_stream && (!gate.has_leader() || self.status_cache().is_redirecting_for_stall()) {
            return Ok(());
        }
        let reservation = self.0.driver.request_memory().hold(size_bytes);
        if reservation.is_none() && gate.is_following() {
            return Err(errors::failed(Failure::Stalled));
        }
        // A full queue must not end a client's watch. A stream needs no more memory while it
        // waits than once it is open.
        if reservation.is_none() && !is_stream {
            return Err(errors::failed(Failure::Busy));
        }
        // Boxed, because few requests need these futures, and they would enlarge all of them.
        match kind {
            CallKind::LinearizableRead => Box::pin(self.wait_with_barrier()).await,
            _ => Box::pin(self.wait_for_gate(need)).await.map(drop),
        }
    }

    /// Waits for the gate, and meanwhile obtains the call's read index. In series, the gate's read
    /// and the call's would take twice the round trips.
    async fn wait_with_barrier(&self) -> Result<(), Status> {
        let barrier = self.confirming_read(Urgency::Ordinary);
        futures::future::try_join(self.wait_for_gate(Need::CurrentState), barrier).await?;
        CallContext::with(|call| call.has_passed_barrier = true);
        Ok(())
    }

    /// Whether authentication is enabled, and the auth revision. Waits while that is unknown.
    pub(super) async fn known_auth_status(&self) -> Result<AuthStatus, Status> {
        match self.gate().auth_status() {
            Some(status) => Ok(status),
            None => Box::pin(self.wait_for_gate(Need::Permissions)).await,
        }
    }

    /// Waits until this server meets `need`, for at most the request timeout.
    pub(crate) async fn wait_for_gate(&self, need: Need) -> Result<AuthStatus, Status> {
        let deadline = self.0.driver.now() + self.0.request_timeout;
        let is_redirectable = CallContext::redirectable_from().is_some();
        // A cut-off server soon relies on its local permissions.
        let fails_if_cut_off = is_redirectable && need == Need::CurrentState;
        let is_relevant = |stall| is_redirectable || stall == Stall::Core;
        let mut changes = self.gate().subscribe();
        loop {
            let gate = *changes.borrow_and_update();
            let now = self.0.driver.now();
            let until = match gate.admit_for(need, now) {
                Admission::Serve => return Ok(gate.applied_auth_status()),
                Admission::Wait(until) if now < deadline => until.min(deadline),
                Admission::Wait(_) | Admission::Reject => return Err(rejection(&gate, need)),
            };
            tokio::select! {
                _ = changes.changed() => {}
                () = self.0.driver.sleep_until(until) => {}
                _ = self.status_cache().wait_until_stalled(is_relevant) => {
                    return Err(errors::failed(Failure::Stalled));
                }
                () = self.status_cache().wait_until_cut_off(), if fails_if_cut_off => {
                    return Err(errors::failed(Failure::CutOff));
                }
                () = self.0.stopping.cancelled() => return Err(errors::stopped(Certainty::Failed)),
            }
        }
    }

    /// Waits until this server has applied every write that was acknowledged before this call.
    async fn confirming_read(&self, urgency: Urgency) -> Result<(), Status> {
        // A denial confirms the state as well as a result does, so the read needs no user.
        let query = Box::new(cheapest_query());
        self.submit_query(urgency, query, true, self.0.request_timeout).await.map(drop)
    }

    /// Obtains the confirmations that the gate asks for. Never returns.
    pub(crate) async fn confirm_permissions(self) {
        loop {
            let gate = self.gate().wait_for(|gate| gate.wanted_read().is_some()).await;
            let round = gate.wanted_read().expect("the gate wants a read");
            // A follower with a full queue can redirect its clients, but a leader cannot.
            let urgency = if gate.is_following() { Urgency::Ordinary } else { Urgency::Urgent };
            let catching_up = async {
                while self.confirming_read(urgency).await.is_err() {
                    tokio::time::sleep(PermissionGate::RETRY_INTERVAL).await;
                }
            };
            tokio::select! {
                () = catching_up => self.gate().update(|gate| gate.on_caught_up(round)),
                () = self.confirm_auth_status(round) => {}
                _ = self.gate().wait_for(|gate| gate.wanted_read() != Some(round)) => {}
            }
        }
    }

    /// Asks the leader for the auth status if this server lags in `round`. Never returns.
    async fn confirm_auth_status(&self, round: GateRound) {
        loop {
            self.gate().wait_for(|gate| gate.wanted_auth_status() == Some(round)).await;
            let request = AccessRequest::default();
            if let Ok(response) =
                tokio::time::timeout(self.0.request_timeout, self.ask_leader(&request)).await
            {
                self.gate().update(|gate| gate.on_auth_status(round, response.login.status));
            }
        }
    }

    /// Logs whenever this server begins to reject requests. Never returns.
    pub(crate) async fn log_rejections(self) {
        let mut changes = self.gate().subscribe();
        let mut logged = None;
        loop {
            let gate = *changes.borrow_and_update();
            let mut until = Instant::NEVER;
            match (gate.admit(self.0.driver.now()), gate.obstacle(Need::CurrentState)) {
                (_, None) => logged = None,
                (Admission::Wait(at), _) => until = at,
                (_, Some(cause)) => {
                    if logged.replace(cause) != Some(cause) {
                        let event = "rejecting client requests until this server has caught up";
                        tracing::warn!(%cause, "{event}; its permissions are unknown");
                    }
                }
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = self.0.driver.sleep_until(until) => {}
            }
        }
    }
}

/// The error for a request that the gate has not admitted. All of them invite a retry.
fn rejection(gate: &PermissionGate, need: Need) -> Status {
    let Some(cause) = gate.obstacle(need) else { return errors::failed(Failure::Stalled) };
    match cause {
        _ if gate.is_following() => errors::failed(Failure::Stalled),
        UnknownCause::RootPending | UnknownCause::UnappliedChange => {
            errors::failed(Failure::Stalled)
        }
        UnknownCause::Unconfirmed if !gate.has_leader() => errors::failed(Failure::NoLeader),
        UnknownCause::Unconfirmed | UnknownCause::Incomplete => {
            errors::with_reason(errors::timed_out(Certainty::Failed), Reason::NoLeader)
        }
        UnknownCause::StateMissing => errors::failed(Failure::StateMissing),
        UnknownCause::Damaged | UnknownCause::UndecidedChange => errors::permissions_unknown(cause),
    }
}

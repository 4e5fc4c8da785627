//! Delays or rejects requests while permissions are unknown, as the [`PermissionGate`] decides.
//!
//! Invariants:
//! - every call passes [`Service::admit`], and only the [status calls](is_status_call) are exempt;
//! - an open stream gets the auth status from [`Service::known_auth_status`], which waits likewise.

use kvraft_base::Instant;
use kvraft_kv::AuthStatus;
use kvraft_replica::{
    Failure, Stall,
    policy::{Admission, PermissionGate, Permissions, UnknownCause},
};
use tonic::Status;

use super::{Certainty, Service, cheapest_query, ends_without_leader, errors};
use crate::runtime::{request_memory::Urgency, shared_gate::SharedGate};

/// Whether a call is served while permissions are unknown. Operators need these to see why, and
/// servers to form a cluster.
pub(super) fn is_status_call(path: &str) -> bool {
    matches!(path, "/etcdserverpb.Maintenance/Status" | "/etcdserverpb.Cluster/MemberList")
        || path.starts_with("/grpc.health.v1.Health/")
}

impl Service {
    pub(crate) fn gate(&self) -> &SharedGate {
        &self.0.edge.gate
    }

    /// Delays a call until permissions are known. A waiting call reserves `size_bytes` of memory.
    pub(crate) async fn admit(&self, path: &str, size_bytes: usize) -> Result<(), Status> {
        if is_status_call(path) {
            return Ok(());
        }
        if self.status_cache().stall() == Some(Stall::Core) {
            return Err(errors::use_another_server());
        }
        let gate = self.gate().get();
        if gate.admit(self.0.driver.now()) == Admission::Serve {
            return Ok(());
        }
        // These streams have their own timeout for a missing leader, and wait at each message.
        let is_stream = ends_without_leader(path);
        if is_stream && !self.status_cache().has_leader() {
            return Ok(());
        }
        let reservation = self.0.driver.request_memory().hold(size_bytes);
        if reservation.is_none() && gate.is_following() {
            return Err(errors::use_another_server());
        }
        // A full queue must not cost a client its lease or watch. A stream needs no more memory
        // while it waits than once it is open.
        if reservation.is_none() && !is_stream {
            return Err(errors::failed(Failure::Busy));
        }
        // Boxed, because few requests need this future, and it would enlarge all of them.
        match Box::pin(self.wait_for_permissions()).await {
            Err(status) if path == "/etcdserverpb.Auth/Authenticate" => {
                Err(errors::login_unavailable(status))
            }
            waited => waited.map(drop),
        }
    }

    /// Whether authentication is enabled, and the auth revision. Waits while that is unknown.
    pub(super) async fn known_auth_status(&self) -> Result<AuthStatus, Status> {
        match self.gate().auth_status() {
            Some(status) => Ok(status),
            None => Box::pin(self.wait_for_permissions()).await,
        }
    }

    /// Waits until permissions are known, for at most the request timeout.
    pub(crate) async fn wait_for_permissions(&self) -> Result<AuthStatus, Status> {
        let deadline = self.0.driver.now() + self.0.request_timeout;
        let mut changes = self.gate().subscribe();
        loop {
            let (gate, now) = (*changes.borrow_and_update(), self.0.driver.now());
            let until = match (gate.admit(now), gate.permissions()) {
                (Admission::Serve, Permissions::Known(status)) => return Ok(status),
                (Admission::Wait(until), _) if now < deadline => until.min(deadline),
                _ => return Err(rejection(&gate)),
            };
            tokio::select! {
                _ = changes.changed() => {}
                () = self.0.driver.sleep_until(until) => {}
                _ = self.status_cache().stepping_aside(|stall| stall == Stall::Core) => {
                    return Err(errors::use_another_server());
                }
                () = self.0.stopping.cancelled() => return Err(errors::stopped(Certainty::Failed)),
            }
        }
    }

    /// Performs the linearizable reads that the gate asks for. Never returns.
    pub(crate) async fn confirm_permissions(self) {
        loop {
            let gate = self.gate().wait_for(|gate| gate.wanted_read().is_some()).await;
            // A follower with a full queue can send its clients elsewhere, but a leader cannot.
            let urgency = if gate.is_following() { Urgency::Ordinary } else { Urgency::Urgent };
            let query = Box::new(cheapest_query());
            // A denial confirms the state as well as a result does, so the read needs no user.
            let read = self.submit_query(urgency, query, true, self.0.request_timeout);
            match (read.await, gate.wanted_read()) {
                (Ok(_), Some(round)) => self.gate().update(|gate| gate.on_caught_up(round)),
                _ => tokio::time::sleep(PermissionGate::RETRY_INTERVAL).await,
            }
        }
    }

    /// Logs whenever this server begins to reject requests. Never returns.
    pub(crate) async fn log_rejections(self) {
        let (mut changes, mut logged) = (self.gate().subscribe(), None);
        loop {
            let gate = *changes.borrow_and_update();
            let mut until = Instant::NEVER;
            match (gate.admit(self.0.driver.now()), gate.permissions()) {
                (_, Permissions::Known(_)) => logged = None,
                (Admission::Wait(at), _) => until = at,
                (_, Permissions::Unknown(cause)) => {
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
fn rejection(gate: &PermissionGate) -> Status {
    let Permissions::Unknown(cause) = gate.permissions() else {
        return errors::use_another_server();
    };
    match cause {
        _ if gate.is_following() => errors::use_another_server(),
        UnknownCause::RootPending | UnknownCause::UnappliedChange => errors::use_another_server(),
        UnknownCause::Unconfirmed if gate.wanted_read().is_none() => {
            errors::failed(Failure::NoLeader)
        }
        UnknownCause::Unconfirmed | UnknownCause::Incomplete => {
            errors::timed_out(Certainty::Failed)
        }
        UnknownCause::StateMissing => errors::failed(Failure::StateMissing),
        UnknownCause::Damaged | UnknownCause::UndecidedChange => errors::permissions_unknown(cause),
    }
}

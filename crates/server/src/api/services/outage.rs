//! Reports this server's outage to clients. The [`PermissionGate`] holds its state and deadlines,
//! so no call or stream has a timer of its own for it.

use kvraft_base::Instant;
use kvraft_replica::{Failure, policy::PermissionGate};
use tokio::sync::watch;
use tonic::{Status, codegen::http::HeaderMap};

use super::{
    Service, errors,
    metadata::{is_redirectable_keep_alive, needs_leader},
    streams::{KEEP_ALIVE_PATH, ends_without_leader},
};

impl Service {
    /// Rejects a call that sets `hasleader` if no leader is known.
    pub(crate) fn check_leader(&self, path: &str, headers: &HeaderMap) -> Result<(), Status> {
        if !needs_leader(headers) {
            return Ok(());
        }
        let gate = self.gate().get();
        // Such a stream opens, and its `EndConditions` redirect it.
        if path == KEEP_ALIVE_PATH && self.redirects_new_keep_alive(headers) {
            return Ok(());
        }
        match ends_without_leader(path) {
            true if !gate.accepts_stream(self.0.driver.now()) => Err(stream_error(&gate)),
            false if !gate.has_leader() => Err(errors::failed(Failure::NoLeader)),
            _ => Ok(()),
        }
    }

    pub(super) fn redirects_new_keep_alive(&self, headers: &HeaderMap) -> bool {
        is_redirectable_keep_alive(headers)
            && self.gate().get().redirects_keep_alives(self.0.driver.now())
    }

    /// Waits until the streams that set `hasleader` must end, and returns their error.
    pub(super) async fn leader_lost(&self) -> Status {
        self.wait_until(self.gate().streams_end_at(), |end_at| *end_at).await;
        stream_error(&self.gate().get())
    }

    /// Waits for [`PermissionGate::leader_overdue_at`].
    pub(crate) async fn leader_overdue(&self) {
        self.wait_until(self.gate().subscribe(), PermissionGate::leader_overdue_at).await;
    }

    /// Waits for [`PermissionGate::short_leases_redirect_at`].
    pub(super) async fn short_leases_overdue(&self) {
        self.wait_until(self.gate().subscribe(), PermissionGate::short_leases_redirect_at).await;
    }

    /// Waits for [`PermissionGate::recovery_overdue_at`].
    pub(super) async fn recovery_overdue(&self) {
        self.wait_until(self.gate().subscribe(), PermissionGate::recovery_overdue_at).await;
    }

    /// Waits for a deadline that moves whenever `state` changes.
    async fn wait_until<T>(&self, mut state: watch::Receiver<T>, deadline: fn(&T) -> Instant) {
        loop {
            let at = deadline(&state.borrow_and_update());
            if at <= self.0.driver.now() {
                return;
            }
            tokio::select! {
                _ = state.changed() => {}
                () = self.0.driver.sleep_until(at), if at != Instant::NEVER => {}
            }
        }
    }
}

/// The error for a `hasleader` stream on a server without a leader.
fn stream_error(gate: &PermissionGate) -> Status {
    match gate.has_had_leader() {
        true => errors::failed(Failure::NoLeader),
        // etcd's clients give up after "no leader". They do not expect it from a starting server,
        // because etcd serves nothing until it has a leader.
        false => errors::leader_unknown(),
    }
}

//! Shares the [`PermissionGate`] between the core, which updates it, and the API.
//!
//! Invariant: a change is visible here before this server sends any later response or event.

use std::sync::atomic::{AtomicU64, Ordering};

use kvraft_base::Instant;
use kvraft_kv::AuthStatus;
use kvraft_replica::{
    MachineLane, Node,
    policy::{PermissionGate, Permissions},
};
use tokio::sync::watch;

pub(crate) struct SharedGate {
    gate: watch::Sender<PermissionGate>,
    /// A copy of the permissions that needs no lock, because every watch event reads it. From the
    /// lowest bit: whether they are known, whether authentication is on, and the auth revision.
    permissions: AtomicU64,
}

impl SharedGate {
    pub(crate) fn new(gate: PermissionGate) -> Self {
        Self { gate: watch::Sender::new(gate), permissions: AtomicU64::new(0) }
    }

    pub(crate) fn get(&self) -> PermissionGate {
        *self.gate.borrow()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<PermissionGate> {
        self.gate.subscribe()
    }

    /// Waits until the gate meets a condition, and returns it.
    pub(crate) async fn wait_for(
        &self,
        condition: impl FnMut(&PermissionGate) -> bool,
    ) -> PermissionGate {
        *self.subscribe().wait_for(condition).await.expect("the sender outlives this call")
    }

    /// Whether authentication is enabled, and the auth revision. `None` while that is unknown.
    pub(crate) fn auth_status(&self) -> Option<AuthStatus> {
        let bits = self.permissions.load(Ordering::Acquire);
        (bits & 1 == 1).then_some(AuthStatus { enabled: bits & 2 == 2, revision: bits >> 2 })
    }

    /// Updates the gate from the lanes, and returns its deadline.
    pub(crate) fn observe(&self, now: Instant, node: &Node, machine: &MachineLane) -> Instant {
        let mut deadline = Instant::NEVER;
        self.gate.send_if_modified(|gate| {
            let has_changed = gate.observe(now, node, machine);
            if has_changed {
                self.copy_permissions(gate);
            }
            deadline = gate.deadline();
            has_changed
        });
        deadline
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut PermissionGate)) {
        self.gate.send_modify(|gate| {
            change(gate);
            self.copy_permissions(gate);
        });
    }

    fn copy_permissions(&self, gate: &PermissionGate) {
        let bits = match gate.permissions() {
            Permissions::Unknown(_) => 0,
            Permissions::Known(status) => status.revision << 2 | u64::from(status.enabled) << 1 | 1,
        };
        self.permissions.store(bits, Ordering::Release);
    }
}

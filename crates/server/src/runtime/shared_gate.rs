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

/// The layout of `SharedGate::permissions`.
const KNOWN_BIT: u64 = 1;
const ENABLED_BIT: u64 = 2;
const REVISION_SHIFT: u32 = 2;

pub(crate) struct SharedGate {
    gate: watch::Sender<PermissionGate>,
    /// A copy of the permissions that needs no lock, because every watch event reads it. From the
    /// lowest bit: whether they are known, whether authentication is on, and the auth revision.
    permissions: AtomicU64,
    /// A copy of [`PermissionGate::streams_end_at`], so that other changes wake no stream.
    streams_end_at: watch::Sender<Instant>,
}

impl SharedGate {
    pub(crate) fn new(gate: PermissionGate) -> Self {
        Self {
            gate: watch::Sender::new(gate),
            permissions: AtomicU64::new(0),
            streams_end_at: watch::Sender::new(gate.streams_end_at()),
        }
    }

    pub(crate) fn get(&self) -> PermissionGate {
        *self.gate.borrow()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<PermissionGate> {
        self.gate.subscribe()
    }

    pub(crate) fn streams_end_at(&self) -> watch::Receiver<Instant> {
        self.streams_end_at.subscribe()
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
        if bits & KNOWN_BIT == 0 {
            return None;
        }
        Some(AuthStatus { enabled: bits & ENABLED_BIT != 0, revision: bits >> REVISION_SHIFT })
    }

    /// Updates the gate from the lanes, and returns its deadline.
    pub(crate) fn observe(&self, now: Instant, node: &Node, machine: &MachineLane) -> Instant {
        let mut deadline = Instant::NEVER;
        self.gate.send_if_modified(|gate| {
            let has_changed = gate.observe(now, node, machine);
            if has_changed {
                self.update_copies(gate);
            }
            deadline = gate.deadline();
            has_changed
        });
        deadline
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut PermissionGate)) {
        self.gate.send_modify(|gate| {
            change(gate);
            self.update_copies(gate);
        });
    }

    fn update_copies(&self, gate: &PermissionGate) {
        let bits = match gate.permissions() {
            Permissions::Unknown(_) => 0,
            Permissions::Known(status) => {
                let enabled = if status.enabled { ENABLED_BIT } else { 0 };
                (status.revision << REVISION_SHIFT) | enabled | KNOWN_BIT
            }
        };
        self.permissions.store(bits, Ordering::Release);
        let end_at = gate.streams_end_at();
        self.streams_end_at.send_if_modified(|copy| std::mem::replace(copy, end_at) != end_at);
    }
}

//! Reacts to changes of the replicated request limits and alarms: logs them, and resizes the memory
//! for requests.

use kvraft_kv::{Alarm, Kv, RequestLimits, VERSION_LIMITS};

use crate::{observe::logs::hex, runtime::request_memory::RequestMemory};

/// The request limits and alarms as last observed, for detecting changes.
pub(super) struct LimitsObserver {
    memory: RequestMemory,
    configured: RequestLimits,
    current: RequestLimits,
    /// The highest limits seen so far, for which `memory` is sized. `memory` never shrinks, because
    /// requests may have reserved it.
    highest: RequestLimits,
    alarms: Vec<Alarm>,
}

impl LimitsObserver {
    pub(super) fn new(memory: RequestMemory, configured: RequestLimits) -> Self {
        let current = RequestLimits::DEFAULT;
        let highest = RequestLimits::DEFAULT;
        let mut observer = Self { memory, configured, current, highest, alarms: Vec::new() };
        observer.resize_memory();
        observer
    }

    pub(super) fn observe(&mut self, kv: &Kv) {
        if kv.limits() != self.current {
            self.current = kv.limits();
            self.resize_memory();
            tracing::info!(
                max_request_bytes = self.current.size_bytes_max,
                max_txn_ops = self.current.txn_ops_max,
                "request limits of the cluster set to the highest configured on any member"
            );
        }
        if !kv.alarms().eq(self.alarms.iter().copied()) {
            let before = std::mem::replace(&mut self.alarms, kv.alarms().collect());
            log_alarms(&before, &self.alarms);
        }
    }

    /// Returns the limits that this member enforces. Until the cluster version supports replicated
    /// limits, a configured limit below the default applies locally, so that a new cluster enforces
    /// it from the first request.
    pub(super) fn enforced(&self, kv: &Kv) -> RequestLimits {
        let Self { current, configured, .. } = *self;
        if kv.cluster_version() >= VERSION_LIMITS {
            return current;
        }
        RequestLimits {
            size_bytes_max: current.size_bytes_max.min(configured.size_bytes_max),
            txn_ops_max: current.txn_ops_max.min(configured.txn_ops_max),
        }
    }

    /// Sizes the request memory budget for the cluster's current limits or this member's configured
    /// limits, whichever are higher. A request that needs the configured limits may be waiting for
    /// them to be committed.
    fn resize_memory(&mut self) {
        let accepted = self.current.max_each(self.configured);
        let highest = self.highest.max_each(accepted);
        self.memory.grow(self.highest, highest);
        self.highest = highest;
        self.memory.set_request_size_limit(accepted.size_bytes_max);
    }
}

fn log_alarms(before: &[Alarm], after: &[Alarm]) {
    for alarm in after.iter().filter(|alarm| !before.contains(alarm)) {
        tracing::warn!(
            member = %hex(alarm.member),
            alarm = alarm.kind.name(),
            "alarm raised; writes are rejected until `etcdctl alarm disarm`"
        );
    }
    for alarm in before.iter().filter(|alarm| !after.contains(alarm)) {
        tracing::info!(member = %hex(alarm.member), alarm = alarm.kind.name(), "alarm disarmed");
    }
}

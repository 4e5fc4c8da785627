//! The fault that makes a client lose its lease.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};

use super::{Injector, POLL_INTERVAL};
use crate::{
    findings::{clients::ProcessId, keys::pattern, log::Sender},
    plan::requests::{Effect, RequestFault},
    proxy::schedule::Due,
};

/// A lease with a longer TTL is revoked, unless the run has time for its expiry. To a client, a
/// revocation looks like an expiry during a pause.
const NATURAL_TTL_MAX: Duration = Duration::from_secs(5);

/// The time for which keep-alives stay delayed after a long lease has expired. A holder without a
/// deadline of its own thus overlaps with its successor.
const NOTICE_DELAY: Duration = Duration::from_secs(3);

/// The time before a revocation, in which a client may attach its keys to a new lease.
const REVOCATION_DELAY: Duration = Duration::from_secs(1);

/// The same, while the lease has no key yet.
const KEYLESS_REVOCATION_DELAY: Duration = Duration::from_secs(4);

/// A lease that outlives its TTL by this time is revoked, because each new leader extends it.
const EXPIRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// The time beyond its TTL after which the fault gives up on a lease.
const GIVE_UP_DELAY: Duration = Duration::from_secs(5);

/// The longest wait after a lock's expiry for the next holder's write.
const SUCCESSOR_WAIT_MAX: Duration = Duration::from_secs(4);

impl Injector {
    /// If an `expire-lease` fault is due, starts to delay the lease's keep-alives until the lease
    /// is gone. Returns whether it did so.
    pub(in crate::proxy) fn expire_lease(
        self: &Arc<Self>,
        due: &Due,
        sender: Sender,
        lease: i64,
        may_revoke: bool,
    ) -> bool {
        if self.expirable_ttl(lease).is_none() {
            return false;
        }
        let Some(fault) = self.take(due, |it| *it == Effect::ExpireLease) else { return false };
        self.start_expiry(fault, sender.process, lease, may_revoke);
        true
    }

    /// The lease's TTL, unless it has expired or a fault is already expiring it.
    fn expirable_ttl(&self, lease: i64) -> Option<Duration> {
        let ttl = self.recorder.lock().live_ttl(lease)?;
        let is_expiring = self.gates.borrow().leases.contains(&lease);
        if is_expiring { None } else { Some(ttl) }
    }

    /// Starts to delay the keep-alives of a lease of `process` until the lease is gone.
    pub(super) fn start_expiry(
        self: &Arc<Self>,
        fault: RequestFault,
        process: ProcessId,
        lease: i64,
        may_revoke: bool,
    ) {
        let Some(ttl) = self.expirable_ttl(lease) else { return };
        let is_long = may_revoke && ttl > NATURAL_TTL_MAX;
        let time_left = self.expiry_deadline.saturating_duration_since(Instant::now());
        let revokes = is_long && ttl.saturating_add(NOTICE_DELAY) > time_left;
        let end = if revokes { ", and revokes it" } else { "" };
        self.report(&fault, &format!("delays the keep-alives of lease {lease:x}{end}"));
        self.gates.send_if_modified(|gates| gates.leases.insert(lease));
        // The program may close its stream before the lease expires, so wait in a separate task.
        let injector = Arc::clone(self);
        self.tasks.spawn(async move {
            let _delay = injector.delay(Some(process));
            injector.await_expiry(&fault, lease, ttl, revokes).await;
            if is_long && !revokes {
                sleep(NOTICE_DELAY).await;
            }
            injector.gates.send_if_modified(|gates| gates.leases.remove(&lease));
        });
    }

    /// Whether a lease has neither been renewed nor expired since the last fault.
    pub(in crate::proxy) fn awaits_lease(&self) -> bool {
        let Some(fault_end) = self.last_fault_end() else { return false };
        self.record(|recorder, now| recorder.has_idle_lease(fault_end, now))
    }

    async fn await_expiry(&self, fault: &RequestFault, lease: i64, ttl: Duration, revokes: bool) {
        let started = Instant::now();
        while started.elapsed() < ttl + GIVE_UP_DELAY {
            let delay = match (revokes, self.recorder.lock().first_key(lease)) {
                (false, _) => ttl + EXPIRY_DELAY_MAX,
                (true, []) => KEYLESS_REVOCATION_DELAY,
                (true, _) => REVOCATION_DELAY,
            };
            let is_due = started.elapsed() >= delay;
            let is_gone = (is_due && self.client.lease_revoke(lease).await.is_ok()) || {
                let response = self.client.lease_time_to_live(lease, false).await;
                response.is_ok_and(|it| it.ttl < 0 && it.granted_ttl == 0)
            };
            if is_gone {
                self.record(|it, now| it.lease(lease).map(|lease| lease.expired_at = Some(now)));
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
        self.note(fault, &"the lease did not expire in time");
    }

    /// Waits until no fault delays the keep-alives of `lease`.
    pub(in crate::proxy) async fn wait_for_lease(&self, lease: i64) {
        self.gates.subscribe().wait_for(|gates| !gates.leases.contains(&lease)).await.ok();
    }

    /// Waits until a lock's lease has expired, and another write has changed a key like `key`.
    pub(in crate::proxy) async fn await_successor(&self, sender: Sender, lease: i64, key: &[u8]) {
        let _delay = self.delay(Some(sender.process));
        let start = self.recorder.lock().revision_seen();
        let family = pattern(key);
        let lock_key = self.recorder.lock().first_key(lease).to_vec();
        self.wait_for_lease(lease).await;
        self.wait_for(SUCCESSOR_WAIT_MAX, |recorder| {
            let expiry = recorder.change_after(start, |other| other == lock_key)?;
            recorder.change_after(expiry, |other| pattern(other) == family)
        })
        .await;
    }
}

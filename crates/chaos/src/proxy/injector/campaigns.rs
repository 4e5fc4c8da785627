//! The faults that expire the lease of a waiting candidate, and then leave the election to it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::{sleep, timeout};

use super::{Injector, POLL_INTERVAL, turns::LongFault};
use crate::{
    findings::{
        RETRY_TIME_MAX,
        campaigns::takeover_time,
        clients::ProcessId,
        keys::quoted,
        log::{Call, Lease, Log, Sender},
    },
    plan::requests::{Effect, RequestFault, Trigger},
    proxy::recorder::{Recorder, candidates::Candidate},
};

/// The longest wait for a candidate's reaction. It covers slow keep-alives.
const REACTION_TIME_MAX: Duration = Duration::from_secs(65);

/// The time by which each phase outlasts the time that the detector allows.
const MARGIN: Duration = Duration::from_secs(1);

/// The requests of a candidate's rivals that a fault delays.
#[derive(Clone, Debug)]
pub(super) enum RivalGate {
    /// Releases of the lock, whose holders have these leases. The candidate thus keeps waiting.
    Releases(Candidate, Vec<i64>),
    /// New campaigns, so that only the candidate can take over.
    Campaigns(Candidate),
}

impl RivalGate {
    fn blocks(&self, log: &Log, process: ProcessId, call: &Call) -> bool {
        let (Self::Releases(candidate, _) | Self::Campaigns(candidate)) = self;
        let is_of_lock = |key: &[u8]| log.lock_name(key) == log.lock_name(&candidate.key);
        let is_selected = match self {
            Self::Releases(_, leases) => {
                call.deletes.iter().any(|range| is_of_lock(&range.start))
                    || call.revoked_lease.is_some_and(|lease| leases.contains(&lease))
            }
            Self::Campaigns(_) => call.claim.iter().any(|(key, _)| is_of_lock(key)),
        };
        is_selected && !log.processes.is_same_client(process, candidate.process)
    }
}

impl Injector {
    /// Counts a campaign for `key`, and injects or schedules the faults that are due.
    pub(in crate::proxy) async fn on_campaign(
        self: &Arc<Self>,
        sender: Sender,
        key: Bytes,
        lease: i64,
        request: &str,
    ) {
        let due = self.count(&[Trigger::Campaign], sender, &key);
        let since = self.cluster.timeline().now();
        self.enqueue(&due, Candidate { process: sender.process, key, lease, since });
        self.before_request(&due, sender, request).await;
    }

    /// Waits until no [`RivalGate`] blocks `call`.
    pub(in crate::proxy) async fn hold_rival(&self, sender: Sender, call: &Call) {
        let Some(gate) = self.gates.borrow().rivals.clone() else { return };
        if self.record(|recorder, _| gate.blocks(&recorder.log, sender.process, call)) {
            let _delay = self.delay(Some(sender.process));
            self.gates.subscribe().wait_for(|gates| gates.rivals.is_none()).await.ok();
        }
    }

    fn set_rival_gate(&self, gate: Option<RivalGate>) {
        self.gates.send_modify(|gates| gates.rivals = gate);
    }

    /// Waits until the candidate has moved on, or has known of its loss for `patience` from now
    /// on. Returns whether it has moved on.
    async fn await_comeback(
        &self,
        candidate: &Candidate,
        patience: fn(&Lease) -> Duration,
    ) -> bool {
        let started_at = self.cluster.timeline().now();
        let is_overdue = |recorder: &mut Recorder, now| {
            let lease = recorder.lease(candidate.lease);
            lease.is_none_or(|it| now > it.known_lost_at().max(started_at) + patience(it) + MARGIN)
        };
        let comeback = async {
            while !self.record(is_overdue) {
                if self.record(|recorder, _| recorder.has_moved_on(candidate)) {
                    return true;
                }
                sleep(POLL_INTERVAL).await;
            }
            false
        };
        timeout(REACTION_TIME_MAX, comeback).await.unwrap_or(false)
    }

    /// Removes the candidate's rivals from the election, as if they had lost their network.
    async fn fail_over(self: &Arc<Self>, fault: &RequestFault, candidate: &Candidate) {
        let name = self.record(|recorder, _| quoted(recorder.log.lock_name(&candidate.key)));
        self.report(fault, &format!("delays the campaigns of other clients for {name}"));
        self.set_rival_gate(Some(RivalGate::Campaigns(candidate.clone())));
        let rivals = self.record(|recorder, _| recorder.rivals(candidate));
        for (process, lease) in &rivals {
            self.start_expiry(fault.clone(), *process, *lease, true);
        }
        for (_, lease) in rivals {
            self.wait_for_lease(lease).await;
        }
        self.await_comeback(candidate, takeover_time).await;
        self.set_rival_gate(None);
    }
}

impl LongFault for Candidate {
    fn is_effect(effect: &Effect) -> bool {
        matches!(effect, Effect::ExpireLease | Effect::FailOver)
    }

    fn applies(&self, recorder: &Recorder) -> bool {
        recorder.is_waiting(self)
    }

    async fn run(&self, injector: &Arc<Injector>, fault: &RequestFault) {
        let rivals = injector.record(|recorder, _| recorder.rivals(self));
        let leases = rivals.into_iter().map(|(_, lease)| lease).collect();
        injector.set_rival_gate(Some(RivalGate::Releases(self.clone(), leases)));
        injector.start_expiry(fault.clone(), self.process, self.lease, true);
        injector.wait_for_lease(self.lease).await;
        injector.set_rival_gate(None);
        if fault.effect == Effect::FailOver
            && !injector.await_comeback(self, |_| RETRY_TIME_MAX).await
        {
            injector.fail_over(fault, self).await;
        }
    }
}

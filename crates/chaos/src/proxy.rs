//! The proxy between a user's command and the client links. It decodes gRPC and the JSON gateway,
//! injects request faults, and records the requests for [`findings`].
//!
//! Invariants:
//! - a fault shows the program only what a real etcd and a real network could show it;
//! - messages that no fault affects are relayed byte for byte;
//! - the proxy writes only keys below [`RequestOptions::writable_prefixes`], and never changes a
//!   value.
//!
//! Not supported: TLS and WebSockets.

mod calls;
mod connection;
mod injector;
pub(crate) mod recorder;
mod schedule;
mod senders;
mod streams;
pub(crate) mod summary;
mod wire;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::{Result, bail};
use tokio_util::sync::DropGuard;

use self::injector::Injector;
use crate::{
    cluster::{Cluster, links::Route},
    findings::{self, Waiver, log::LogEnd},
    plan::requests::{Effect, RequestFault, RequestOptions},
    report::{Report, transcript},
};

/// The time after a fault in which a client shows its first reaction.
const REACTION_TIME: Duration = Duration::from_secs(2);

/// The proxies of all servers. Dropping it stops them.
pub(crate) struct RequestProxy {
    injector: Arc<Injector>,
    _stop: DropGuard,
}

impl RequestProxy {
    pub(crate) async fn start(
        routes: Vec<Route>,
        cluster: Arc<Cluster>,
        faults: &[RequestFault],
        options: &RequestOptions,
        expiry_deadline: tokio::time::Instant,
    ) -> Result<Self> {
        if options.writable_prefixes.is_empty()
            && let Some(fault) = faults.iter().find(|fault| fault.effect == Effect::Write)
        {
            bail!("`{fault}` writes to your keys; allow that with --allow-writes PREFIX");
        }
        let injector = Arc::new(Injector::new(cluster, faults, options, expiry_deadline)?);
        let stop = injector.tasks.0.clone().drop_guard();
        injector.tasks.spawn(Arc::clone(&injector).observe());
        injector.tasks.spawn(Arc::clone(&injector).track_exits());
        for route in routes {
            injector.tasks.spawn(connection::accept(Arc::clone(&injector), route));
        }
        Ok(Self { injector, _stop: stop })
    }

    pub(crate) fn request_count(&self) -> u64 {
        self.injector.request_count.load(Ordering::Relaxed)
    }

    /// Whether a longer run would test nothing more: no fault is active or about to fire, each
    /// client has had its time to react, and each abandoned lease has expired.
    pub(crate) fn is_settled(&self) -> bool {
        let injector = &self.injector;
        let (now, awaits_keep_alive, is_stalled) =
            injector.record(|it, now| (now, it.awaits_keep_alive(now), it.is_stalled(now)));
        let is_imminent = {
            let schedule = injector.schedule.lock();
            schedule.is_imminent(now, awaits_keep_alive) || (is_stalled && schedule.may_wait(now))
        };
        !is_imminent
            && self.is_calm_for(REACTION_TIME)
            && !injector.awaits_lease()
            && injector.inspect(|log| findings::judge(log, &[]).is_pending) != Some(true)
    }

    pub(crate) fn is_calm_for(&self, time: Duration) -> bool {
        self.injector.calm_time().is_some_and(|calm| calm >= time)
    }

    /// Cancels the faults that have not fired yet.
    pub(crate) fn disarm(&self) {
        self.injector.schedule.lock().clear();
    }

    /// Ends the recording, and adds the requests and their judgement to `report`.
    pub(crate) async fn finish(&self, ending: LogEnd, waivers: &[Waiver], report: &mut Report) {
        let stopped = self.injector.recorder.lock().stopped;
        report.omission =
            stopped.map(|reason| format!("later requests are missing, because {reason}"));
        let log = self.injector.finish(ending).await;
        let judgement = findings::judge(&log, waivers);
        report.findings = judgement.findings;
        report.coverage = judgement.coverage;
        report.notes.extend(self.injector.notes.lock().iter().cloned());
        let waived = judgement.used_waivers.iter();
        report.notes.extend(waived.map(|it| format!("`--allow {it}` suppressed a finding")));
        report.used_waivers = judgement.used_waivers;
        report.rewritten_keys = self.injector.rewritten_keys.lock().clone();
        report.requests = transcript::requests(&log);
    }
}

//! The fault that cuts the server of a watch off from its peers, while clients still reach it.

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};

use super::{Injector, POLL_INTERVAL, REQUEST_TIMEOUT, turns::LongFault};
use crate::{
    cluster::probe::connect,
    findings::{
        keys::KeyRange,
        log::{CutOff, Watch},
    },
    plan::requests::{Effect, RequestFault},
    proxy::{recorder::Recorder, schedule::Due},
};

/// The smallest cluster that keeps its quorum without one server.
const SERVER_COUNT_MIN: usize = 3;

/// The time in which the other servers elect a leader.
const ELECTION_TIME: Duration = Duration::from_secs(2);

impl Injector {
    /// Schedules a `cut-off` fault, if one is due for the watch at `index`.
    pub(in crate::proxy) fn cut_off(self: &Arc<Self>, due: &Due, index: usize) {
        if self.cluster.endpoints().len() >= SERVER_COUNT_MIN {
            self.enqueue(due, WatchedServer { index });
        }
    }

    /// Changes a key in `range` without using `excluded`, on which the request would time out.
    async fn rewrite_on_majority(&self, fault: &RequestFault, range: &KeyRange, excluded: u64) {
        let mut servers = (1..).zip(self.cluster.direct_addresses());
        let Some((_, address)) = servers.find(|(server, _)| *server != excluded) else { return };
        match connect(address, REQUEST_TIMEOUT) {
            Ok(client) => self.rewrite_through(&client, fault, range).await,
            Err(error) => self.note(fault, &error),
        }
    }

    /// Returns once all watches have left `server`, or the run has repaired it.
    async fn await_departures(&self, server: u64) {
        let remains =
            |it: &Watch| it.sender.server == server && it.ended.is_none() && !it.awaits_lock;
        while self.cluster.has_cut_off() && self.record(|it, _| it.log.watches.iter().any(remains))
        {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// The server of the watch at `index` in the log.
struct WatchedServer {
    index: usize,
}

impl LongFault for WatchedServer {
    fn is_effect(effect: &Effect) -> bool {
        matches!(effect, Effect::CutOff(_))
    }

    fn applies(&self, recorder: &Recorder) -> bool {
        let log = &recorder.log;
        let Some(watch) = log.watches.get(self.index) else { return false };
        // Watches that require a leader all end in the same way, so one cut-off covers them.
        let is_tested = log.cut_offs.iter().any(|it| watch.requires_leader || it.affects(watch));
        watch.ended.is_none() && !watch.awaits_lock && !is_tested
    }

    async fn run(&self, injector: &Arc<Injector>, fault: &RequestFault) {
        let Effect::CutOff(limit) = fault.effect else { return };
        let target = injector.record(|recorder, now| {
            let revision = recorder.revision;
            let log = recorder.open_log()?;
            let watch = log.watches.get(self.index)?;
            let server = watch.sender.server;
            log.cut_offs.push(CutOff { server, revision, period: now..Duration::MAX });
            Some((server, watch.range.clone()))
        });
        let Some((server, range)) = target else { return };
        injector
            .report(fault, &format!("cuts off server {server}, which serves the watch of {range}"));
        injector.cluster.set_cut_off(Some(server));
        let outage = async {
            sleep(ELECTION_TIME).await;
            injector.rewrite_on_majority(fault, &range, server).await;
            injector.await_departures(server).await;
        };
        timeout(limit, outage).await.ok();
        injector.record(|recorder, now| {
            if let Some(cut_off) = recorder.log.cut_offs.last_mut() {
                cut_off.period.end = now;
            }
        });
        injector.cluster.set_cut_off(None);
        injector.report(fault, &format!("reconnects server {server}"));
    }
}

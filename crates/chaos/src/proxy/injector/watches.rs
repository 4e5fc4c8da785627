//! The faults that make keys change while a client is not watching them.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kvraft_client::{Client, Error};
use kvraft_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest,
    compare::{CompareTarget, TargetUnion},
    request_op::Request,
};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{Injector, POLL_INTERVAL};
use crate::{
    findings::{
        RECOVERY_TIME,
        keys::{KeyRange, quoted},
        log::{Log, Sender},
        watches::has_open_gap,
    },
    plan::requests::{Effect, RequestFault},
    proxy::schedule::Due,
};

/// The shortest time for which watches cannot resume after a break.
const WATCH_OUTAGE: Duration = Duration::from_millis(500);

/// How much longer the outage lasts while none of the watched keys has changed.
const CHANGE_WAIT_MAX: Duration = Duration::from_secs(3);

/// How long a compaction waits for one more revision, so that it discards the missed change.
const REVISION_WAIT_MAX: Duration = Duration::from_millis(1500);

/// How long a watch that skipped a change receives no events.
const SILENCE_TIME: Duration = RECOVERY_TIME.saturating_add(Duration::from_millis(300));

impl Injector {
    pub(in crate::proxy) async fn wait_for_watches(&self) {
        self.gates.subscribe().wait_for(|gates| gates.watch_outage_count == 0).await.ok();
    }

    /// Makes a key in `range` change after `revision`, or waits for the program to change one.
    /// Returns the revision of the change.
    async fn provoke_change(
        &self,
        fault: &RequestFault,
        range: &KeyRange,
        revision: i64,
        limit: Duration,
    ) -> Option<i64> {
        self.rewrite(fault, range).await;
        let is_blind = self.recorder.lock().log.is_blind;
        let limit = if is_blind { Duration::ZERO } else { limit };
        self.wait_for(limit, |it| it.change_after(revision, |key| range.contains(key))).await
    }

    /// If an `await-change` fault is due, waits for a change of `range` after `revision`. Returns
    /// the fault, and whether a key changed.
    pub(in crate::proxy) async fn await_change(
        &self,
        due: &Due,
        sender: Sender,
        range: &KeyRange,
        revision: i64,
    ) -> Option<(RequestFault, bool)> {
        let fault = self.take(due, |it| matches!(it, Effect::AwaitChange(_)))?;
        let Effect::AwaitChange(limit) = fault.effect else { return None };
        self.report(&fault, &format!("waits for a change of {range}"));
        let _delay = self.delay(Some(sender.process));
        let has_changed = self.provoke_change(&fault, range, revision, limit).await.is_some();
        Some((fault, has_changed))
    }

    /// Delays the retry of a put until another client has written its key.
    pub(in crate::proxy) async fn hold_retry(
        &self,
        sender: Sender,
        key: &KeyRange,
        limit: Duration,
    ) {
        let _delay = self.delay(Some(sender.process));
        let revision = self.recorder.lock().revision_seen();
        self.wait_for(limit, |it| it.change_after(revision, |other| key.contains(other))).await;
    }

    pub(in crate::proxy) fn remember_disturbed(
        &self,
        fault: RequestFault,
        range: &KeyRange,
        has_changed: bool,
    ) {
        self.disturbed.lock().insert(range.clone(), fault);
        let log = &mut self.recorder.lock().log;
        if !has_changed && !log.queues.iter().any(|queue| range.start.starts_with(queue)) {
            log.idle_range.get_or_insert_with(|| range.clone());
        }
    }

    /// Delays the first events of a watch that has skipped a change because of a fault, for as long
    /// as `may_hold` allows. A client that reads the range after each event would otherwise catch
    /// up by luck, and hide that it stays stale when no further change happens.
    pub(in crate::proxy) async fn hold_first_events(
        &self,
        index: usize,
        may_hold: impl Fn() -> bool,
    ) {
        let first = self.record(|recorder, now| {
            let watch = recorder.watch(index).filter(|it| it.delivered.is_empty())?;
            Some((watch.range.clone(), (watch.created?.0 + SILENCE_TIME).checked_sub(now)?))
        });
        let Some((range, limit)) = first else { return };
        let fault = self.disturbed.lock().get(&range).cloned();
        let is_open =
            || may_hold() && self.inspect(|log: &Log| has_open_gap(log, index)) == Some(true);
        let Some(fault) = fault else { return };
        if !is_open() {
            return;
        }
        self.report(&fault, &format!("delays the events of {range}"));
        let closed = async {
            while is_open() {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(limit, closed).await.ok();
    }

    /// Breaks a watch stream by cancelling `broken`, then blocks new watches briefly, so that keys
    /// change while the program is not watching.
    pub(in crate::proxy) fn break_watch(
        self: &Arc<Self>,
        fault: RequestFault,
        range: KeyRange,
        broken: CancellationToken,
    ) {
        let (Effect::Break(after) | Effect::Compact(after)) = fault.effect else { return };
        self.gates.send_modify(|gates| gates.doomed_watch_count += 1);
        let injector = Arc::clone(self);
        self.tasks.spawn(async move {
            // If the stream has ended meanwhile, another fault may have broken it.
            let has_ended = !after.is_zero() && timeout(after, broken.cancelled()).await.is_ok();
            if !has_ended || injector.gates.borrow().watch_outage_count > 0 {
                injector.gates.send_modify(|gates| gates.watch_outage_count += 1);
                broken.cancel();
                injector.run_outage(fault, &range).await;
                injector.gates.send_modify(|gates| gates.watch_outage_count -= 1);
            }
            injector.gates.send_modify(|gates| gates.doomed_watch_count -= 1);
        });
    }

    async fn run_outage(&self, fault: RequestFault, range: &KeyRange) {
        let _delay = self.delay(None);
        let revision = self.record(|recorder, _| recorder.revision.max(recorder.revision_seen()));
        self.report(&fault, &format!("breaks the watch of {range}"));
        sleep(WATCH_OUTAGE).await;
        let changed = self.provoke_change(&fault, range, revision, CHANGE_WAIT_MAX).await;
        if matches!(fault.effect, Effect::Compact(_)) {
            // Compacting at a revision keeps that revision, so a later one is needed.
            self.rewrite(&fault, range).await;
            if let Some(changed) = changed {
                self.wait_for(REVISION_WAIT_MAX, |it| it.change_after(changed, |_| true)).await;
            }
            self.compact(&fault).await;
        }
        self.remember_disturbed(fault, range, changed.is_some());
    }

    /// Compacts the history, but only up to the last revision that [`Self::observe`] has recorded.
    async fn compact(&self, fault: &RequestFault) {
        let revision = self.recorder.lock().revision;
        let is_new =
            self.record(|it, _| it.open_log().is_none_or(|log| log.compactions.insert(revision)));
        if revision > 0 && is_new {
            match self.client.compact(revision, false).await {
                Ok(_) => self.report(fault, &format!("compacts up to revision {revision}")),
                Err(error) => self.note(fault, &error),
            }
        }
    }

    pub(in crate::proxy) fn is_writable(&self, key: &[u8]) -> bool {
        self.writable.iter().any(|prefix| prefix.contains(key))
    }

    /// Causes a watch event in `range`: puts the first key that faults are allowed to write again,
    /// with its current value and lease.
    pub(in crate::proxy) async fn rewrite(&self, fault: &RequestFault, range: &KeyRange) {
        self.rewrite_through(&self.client, fault, range).await;
    }

    pub(super) async fn rewrite_through(
        &self,
        client: &Client,
        fault: &RequestFault,
        range: &KeyRange,
    ) {
        for prefix in self.writable.iter().filter(|prefix| prefix.overlaps(range)) {
            match Self::try_rewrite(client, prefix, range).await {
                Ok(None) => continue,
                Ok(Some((key, revision))) => {
                    self.report(fault, &format!("writes {} at revision {revision}", quoted(&key)));
                    self.rewritten_keys.lock().insert(key);
                    self.catch_up(revision).await;
                }
                Err(error) => self.note(fault, &error),
            }
            return;
        }
    }

    async fn try_rewrite(
        client: &Client,
        prefix: &KeyRange,
        range: &KeyRange,
    ) -> Result<Option<(Bytes, i64)>, Error> {
        let key = prefix.start.clone().max(range.start.clone());
        let range_end = prefix.end.clone();
        let first =
            RangeRequest { key, range_end, limit: 1, keys_only: true, ..Default::default() };
        let pair = client.range(first).await?.kvs.pop();
        let Some(pair) = pair.filter(|it| range.contains(&it.key) && prefix.contains(&it.key))
        else {
            return Ok(None);
        };
        let is_same_key = Compare {
            key: pair.key.clone(),
            target: CompareTarget::Create.into(),
            target_union: Some(TargetUnion::CreateRevision(pair.create_revision)),
            ..Compare::default()
        };
        let put = PutRequest {
            key: pair.key.clone(),
            ignore_value: true,
            ignore_lease: true,
            ..Default::default()
        };
        let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        let txn = TxnRequest { compare: vec![is_same_key], success, failure: Vec::new() };
        let response = client.txn(txn).await?;
        if !response.succeeded {
            return Ok(None);
        }
        Ok(response.header.map(|header| (pair.key, header.revision)))
    }
}

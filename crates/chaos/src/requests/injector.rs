//! The state that the request proxy's connections share, and the fault steps that act directly on
//! the cluster, such as writes and compactions.
//!
//! The injector reaches the servers directly, so its own requests are neither delayed nor recorded.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use anyhow::Result;
use futures::TryStreamExt as _;
use kvraft_client::{Client, Error, prefix_end};
use kvraft_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest,
    compare::{CompareTarget, TargetUnion},
    request_op::Request,
};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    RequestFault, RequestOptions,
    plan::{Due, Effect, Schedule, Trigger},
    recorder::Recorder,
};
use crate::{
    Cluster,
    findings::log::{KeyRange, Log, quoted},
};

/// The timeout of the injector's own requests, and of waiting for its own watch.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time for which watches cannot resume after a break.
const WATCH_OUTAGE: Duration = Duration::from_millis(500);

/// How long to wait beyond its TTL for a lease to expire. Expiry can be late, because each new
/// leader extends all leases.
const EXPIRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Spawns tasks that end with the proxy.
#[derive(Clone, Debug, Default)]
pub(super) struct Tasks(pub(super) CancellationToken);

impl Tasks {
    pub(super) fn spawn(&self, task: impl Future<Output: Send> + Send + 'static) {
        tokio::spawn(self.0.clone().run_until_cancelled_owned(task));
    }
}

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Tasks {
    fn execute(&self, task: F) {
        self.spawn(task);
    }
}

/// The delays in effect: leases whose keep-alives are held back, and outages that block watches.
#[derive(Debug, Default)]
struct Gates {
    leases: BTreeSet<i64>,
    watch_outage_count: usize,
}

pub(super) struct Injector {
    pub(super) tasks: Tasks,
    pub(super) recorder: Mutex<Recorder>,
    pub(super) request_count: AtomicU64,
    pub(super) connection_count: AtomicU64,
    pub(super) notes: Mutex<BTreeSet<String>>,
    schedule: Mutex<Schedule>,
    gates: watch::Sender<Gates>,
    cluster: Arc<Cluster>,
    client: Client,
    writable: Vec<KeyRange>,
}

impl Injector {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        faults: &[RequestFault],
        options: &RequestOptions,
    ) -> Result<Self> {
        let endpoints = cluster.direct_addresses().into_iter().map(|it| it.to_string());
        let client = Client::builder().endpoints(endpoints).request_timeout(REQUEST_TIMEOUT);
        let range = |prefix: &String| match prefix.as_bytes() {
            [] => KeyRange::new(&[0], &[0]),
            prefix => KeyRange::new(prefix, &prefix_end(prefix)),
        };
        Ok(Self {
            tasks: Tasks::default(),
            recorder: Mutex::default(),
            request_count: AtomicU64::default(),
            connection_count: AtomicU64::default(),
            notes: Mutex::default(),
            schedule: Mutex::new(Schedule::new(faults)),
            gates: watch::Sender::default(),
            cluster,
            client: client.build()?,
            writable: options.writable_prefixes.iter().map(range).collect(),
        })
    }

    /// Updates the recorder. Reading the clock under its lock keeps the records in order.
    pub(super) fn record<T>(&self, update: impl FnOnce(&mut Recorder, Duration) -> T) -> T {
        let mut recorder = self.recorder.lock();
        update(&mut recorder, self.cluster.timeline().now())
    }

    pub(super) fn count(&self, triggers: &[Trigger]) -> Due {
        self.schedule.lock().count(triggers)
    }

    pub(super) fn take(&self, due: &Due, is_wanted: fn(&Effect) -> bool) -> Option<RequestFault> {
        self.schedule.lock().take(due, is_wanted)
    }

    pub(super) fn report(&self, fault: &RequestFault, detail: &str) {
        self.cluster.timeline().record_fault(format!("{fault}: {detail}"));
    }

    fn note(&self, fault: &RequestFault, error: &dyn std::fmt::Display) {
        self.notes.lock().insert(format!("could not complete `{fault}`: {error}"));
    }

    /// Records every change of the store.
    pub(super) async fn observe(self: Arc<Self>) {
        let mut start = 1;
        loop {
            let all = self.client.watch("\0").range_end("\0").start_revision(start);
            let ended: Result<(), Error> = async {
                let mut watch = all.open().await?;
                while let Some(response) = watch.try_next().await? {
                    self.record(|recorder, now| recorder.observe(now, &response.events));
                }
                Ok(())
            }
            .await;
            start = start.max(self.recorder.lock().revision + 1);
            match ended {
                Err(Error::Compacted { revision }) if revision > start => {
                    let note = "the program compacted some changes before they could be checked";
                    self.notes.lock().insert(note.to_owned());
                    start = revision;
                }
                Err(Error::Refused { message, .. }) => {
                    let note = format!("watches and locks were not fully checked: {message}");
                    self.notes.lock().insert(note);
                    return;
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until [`Self::observe`] has recorded `revision`, for at most `REQUEST_TIMEOUT`.
    async fn catch_up(&self, revision: i64) {
        let reached = async {
            // An empty store is at revision 1.
            while self.recorder.lock().revision.max(1) < revision {
                sleep(POLL_INTERVAL / 10).await;
            }
        };
        timeout(REQUEST_TIMEOUT, reached).await.ok();
    }

    pub(super) async fn finish(&self) -> Log {
        let (end, seen) = self.record(|recorder, now| (now, recorder.revision_seen()));
        self.catch_up(seen).await;
        let mut recorder = self.recorder.lock();
        let reason = recorder.stopped;
        let mut log = recorder.finish(end);
        if let Some(reason) = reason {
            let note =
                format!("only the first {:.1?} were checked for mistakes: {reason}", log.end);
            self.notes.lock().insert(note);
        }
        log.disturbances.extend(self.cluster.timeline().disturbances());
        log.disturbances.sort_by_key(|period| period.start);
        log
    }

    /// Injects the due faults that take effect before a request is relayed: cluster faults and
    /// delays.
    pub(super) async fn before_request(self: &Arc<Self>, due: &Due, request: &str) {
        while let Some(fault) =
            self.take(due, |it| matches!(it, Effect::Cluster(_) | Effect::Delay(_)))
        {
            self.report(&fault, request);
            if let Effect::Delay(time) = fault.effect {
                self.record(|recorder, now| recorder.disturb(now..now + time));
                sleep(time).await;
                continue;
            }
            // Use a separate task, so that the fault completes even if the program cancels its
            // request.
            let (injector, done) = (Arc::clone(self), CancellationToken::new());
            let guard = done.clone().drop_guard();
            self.tasks.spawn(async move {
                if let Some(cluster_fault) = fault.cluster_fault()
                    && let Err(error) = injector.cluster.inject(cluster_fault).await
                {
                    injector.note(&fault, &error);
                }
                drop(guard);
            });
            done.cancelled().await;
        }
    }

    /// If an `expire-lease` fault is due, starts to delay the lease's keep-alives until the lease
    /// has expired. Returns whether it did so.
    pub(super) fn expire_lease(self: &Arc<Self>, due: &Due, lease: i64) -> bool {
        let ttl = self.recorder.lock().expirable(lease);
        let ttl = ttl.filter(|_| !self.is_expiring(lease));
        let Some(ttl) = ttl else { return false };
        let Some(fault) = self.take(due, |it| *it == Effect::ExpireLease) else { return false };
        self.report(&fault, &format!("delays the keep-alives of lease {lease:x}"));
        self.gates.send_if_modified(|gates| gates.leases.insert(lease));
        self.record(|recorder, now| recorder.disturb(now..now + ttl));
        let injector = Arc::clone(self);
        self.tasks.spawn(async move {
            let expired = async {
                while !injector.has_expired(lease).await {
                    sleep(POLL_INTERVAL).await;
                }
            };
            if timeout(ttl + EXPIRY_DELAY_MAX, expired).await.is_err() {
                injector.note(&fault, &"the lease did not expire in time");
            }
            injector.gates.send_if_modified(|gates| gates.leases.remove(&lease));
        });
        true
    }

    pub(super) async fn has_expired(&self, lease: i64) -> bool {
        let response = self.client.lease_time_to_live(lease, false).await;
        response.is_ok_and(|it| it.ttl < 0 && it.granted_ttl == 0)
    }

    pub(super) fn is_expiring(&self, lease: i64) -> bool {
        self.gates.borrow().leases.contains(&lease)
    }

    /// Waits until no fault delays the keep-alives of `lease`.
    pub(super) async fn wait_for_lease(&self, lease: i64) {
        self.gates.subscribe().wait_for(|gates| !gates.leases.contains(&lease)).await.ok();
    }

    pub(super) async fn wait_for_watches(&self) {
        self.gates.subscribe().wait_for(|gates| gates.watch_outage_count == 0).await.ok();
    }

    /// Breaks a watch stream by cancelling `broken`, then blocks new watches briefly, so that keys
    /// change while the program is not watching.
    pub(super) async fn break_watch(
        self: Arc<Self>,
        fault: RequestFault,
        range: KeyRange,
        broken: CancellationToken,
    ) {
        let (Effect::Break(after) | Effect::Compact(after)) = fault.effect else { return };
        if timeout(after, broken.cancelled()).await.is_ok() {
            // The stream has already ended.
            return;
        }
        self.gates.send_modify(|gates| gates.watch_outage_count += 1);
        broken.cancel();
        self.report(&fault, &format!("breaks the watch of {range}"));
        sleep(WATCH_OUTAGE).await;
        self.rewrite(&fault, &range).await;
        if matches!(fault.effect, Effect::Compact(_)) {
            // Compacting at a revision keeps that revision. So write a second time, to make the
            // compaction discard the first write.
            self.rewrite(&fault, &range).await;
            self.compact(&fault).await;
        }
        self.gates.send_modify(|gates| gates.watch_outage_count -= 1);
    }

    /// Compacts the history, but only up to the last revision that [`Self::observe`] has recorded.
    async fn compact(&self, fault: &RequestFault) {
        let revision = self.recorder.lock().revision;
        let is_new =
            self.record(|it, _| it.log().is_none_or(|log| log.compactions.insert(revision)));
        if revision > 0 && is_new {
            match self.client.compact(revision, false).await {
                Ok(_) => self.report(fault, &format!("compacts up to revision {revision}")),
                Err(error) => self.note(fault, &error),
            }
        }
    }

    pub(super) fn is_writable(&self, key: &[u8]) -> bool {
        self.writable.iter().any(|prefix| prefix.contains(key))
    }

    /// Causes a watch event in `range`: puts the first key that faults are allowed to write again,
    /// with its current value and lease.
    pub(super) async fn rewrite(&self, fault: &RequestFault, range: &KeyRange) {
        for prefix in self.writable.iter().filter(|prefix| prefix.overlaps(range)) {
            match self.try_rewrite(prefix, range).await {
                Ok(None) => continue,
                Ok(Some((key, revision))) => {
                    self.report(fault, &format!("writes {key} at revision {revision}"));
                    self.catch_up(revision).await;
                }
                Err(error) => self.note(fault, &error),
            }
            return;
        }
    }

    async fn try_rewrite(
        &self,
        prefix: &KeyRange,
        range: &KeyRange,
    ) -> Result<Option<(String, i64)>, Error> {
        let (key, range_end) = (prefix.start.clone().max(range.start.clone()), prefix.end.clone());
        let first =
            RangeRequest { key, range_end, limit: 1, keys_only: true, ..Default::default() };
        let pair = self.client.range(first).await?.kvs.pop();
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
        let name = quoted(&pair.key);
        let put = PutRequest {
            key: pair.key,
            ignore_value: true,
            ignore_lease: true,
            ..Default::default()
        };
        let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        let txn = TxnRequest { compare: vec![is_same_key], success, failure: Vec::new() };
        let response = self.client.txn(txn).await?;
        Ok(response.header.filter(|_| response.succeeded).map(|header| (name, header.revision)))
    }
}

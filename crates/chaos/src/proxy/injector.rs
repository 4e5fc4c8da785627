//! The state that the request proxy's connections share, and the proxy's own view of the store.
//!
//! The injector reaches the servers directly, so its own requests are neither delayed nor recorded.

mod campaigns;
mod cut_off;
mod leases;
mod program;
mod reads;
mod turns;
mod watches;

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use anyhow::Result;
use bytes::Bytes;
use futures::TryStreamExt as _;
use kvraft_client::{Client, Error, prefix_end};
use parking_lot::Mutex;
use tokio::{
    net::TcpStream,
    sync::watch,
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use self::campaigns::RivalGate;
use super::{
    recorder::Recorder,
    schedule::{Due, Schedule, Site},
    senders::Senders,
};
use crate::{
    cluster::Cluster,
    findings::{
        clients::ProcessId,
        keys::{KeyRange, pattern},
        log::{Log, LogEnd, Sender},
    },
    host::ProcessTable,
    plan::requests::{Effect, RequestFault, RequestOptions, Trigger},
};

/// The timeout of the injector's own requests, and of waiting for its own watch.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The interval at which a fault checks the log for the event that it waits for.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(10);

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

/// The faults in effect.
#[derive(Debug, Default)]
struct Gates {
    /// The leases whose keep-alives are delayed.
    leases: BTreeSet<i64>,
    watch_outage_count: usize,
    /// The number of watches that are about to be broken.
    doomed_watch_count: usize,
    /// The keys of which a write-back is delayed.
    contested_keys: BTreeSet<Bytes>,
    /// The number of faults that make all serializable reads stale.
    lag_count: usize,
    rivals: Option<RivalGate>,
    /// The number of long faults that run, or wait for their turn.
    long_fault_count: usize,
    /// The number of kills of the program that wait for their time.
    pending_kill_count: usize,
}

/// Records a period in which a fault delays a client. Dropping it ends the period.
struct Delay<'a>(&'a Injector, usize);

impl Drop for Delay<'_> {
    fn drop(&mut self) {
        self.0.record(|recorder, now| recorder.end_delay(now, self.1));
    }
}

pub(super) struct Injector {
    pub(super) tasks: Tasks,
    pub(super) recorder: Mutex<Recorder>,
    pub(super) request_count: AtomicU64,
    pub(super) connection_count: AtomicU64,
    pub(super) notes: Mutex<BTreeSet<String>>,
    pub(super) schedule: Mutex<Schedule>,
    pub(super) rewritten_keys: Mutex<BTreeSet<Bytes>>,
    /// The time until which faults may wait for long leases to expire.
    expiry_deadline: Instant,
    /// The processes of the program that a fault has paused.
    paused: Mutex<BTreeSet<ProcessId>>,
    senders: Mutex<Senders>,
    /// The last fault that disturbed a watch of each range.
    disturbed: Mutex<BTreeMap<KeyRange, RequestFault>>,
    gates: watch::Sender<Gates>,
    /// Held while a long fault runs.
    turn: tokio::sync::Mutex<()>,
    cluster: Arc<Cluster>,
    client: Client,
    writable: Vec<KeyRange>,
}

impl Injector {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        faults: &[RequestFault],
        options: &RequestOptions,
        expiry_deadline: Instant,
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
            rewritten_keys: Mutex::default(),
            expiry_deadline,
            paused: Mutex::default(),
            senders: Mutex::default(),
            disturbed: Mutex::default(),
            gates: watch::Sender::default(),
            turn: tokio::sync::Mutex::default(),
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

    pub(super) fn processes(&self) -> &'static dyn ProcessTable {
        self.cluster.host().processes()
    }

    /// Returns the process at the other end of a new connection.
    pub(super) async fn identify(self: &Arc<Self>, stream: &TcpStream) -> ProcessId {
        let Ok(socket) = self.processes().remote_socket(stream).await else {
            return ProcessId::default();
        };
        let injector = Arc::clone(self);
        let found = spawn_blocking(move || injector.senders.lock().identify(&injector, socket));
        found.await.ok().flatten().unwrap_or_default()
    }

    /// Records the exits of the program's processes.
    pub(super) async fn track_exits(self: Arc<Self>) {
        loop {
            sleep(POLL_INTERVAL).await;
            let injector = Arc::clone(&self);
            spawn_blocking(move || injector.senders.lock().reap(&injector)).await.ok();
        }
    }

    /// Counts a request for `key`, and returns the faults that it is eligible to trigger.
    pub(super) fn count(&self, triggers: &[Trigger], sender: Sender, key: &[u8]) -> Due {
        let (now, client) = self.record(|it, now| (now, it.log.processes.instance(sender.process)));
        self.schedule.lock().count(now, triggers, &Site { client, pattern: pattern(key) })
    }

    fn delay(&self, process: Option<ProcessId>) -> Delay<'_> {
        Delay(self, self.record(|recorder, now| recorder.start_delay(now, process)))
    }

    /// Records a long wait for `response` as a delay, because an overloaded server hinders a client
    /// as a fault does.
    pub(super) async fn await_server<T>(
        &self,
        process: ProcessId,
        response: impl Future<Output = T>,
    ) -> T {
        /// This is below the usual request timeouts.
        const SLOW_RESPONSE_TIME: Duration = Duration::from_millis(900);
        let mut response = pin!(response);
        if let Ok(response) = timeout(SLOW_RESPONSE_TIME, &mut response).await {
            return response;
        }
        let _delay = self.delay(Some(process));
        response.await
    }

    /// Waits for at most `limit` until `find` returns a value.
    async fn wait_for<T>(
        &self,
        limit: Duration,
        find: impl Fn(&Recorder) -> Option<T>,
    ) -> Option<T> {
        let found = async {
            loop {
                if let Some(found) = self.record(|recorder, _| find(recorder)) {
                    return found;
                }
                sleep(LOG_POLL_INTERVAL).await;
            }
        };
        timeout(limit, found).await.ok()
    }

    fn is_due(&self, due: &Due, is_wanted: fn(&Effect) -> bool) -> bool {
        self.schedule.lock().is_due(due, is_wanted)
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
                    self.recorder.lock().log.is_blind = true;
                    return;
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until [`Self::observe`] has recorded `revision`, for at most `REQUEST_TIMEOUT`.
    async fn catch_up(&self, revision: i64) {
        // An empty store is at revision 1.
        self.wait_for(REQUEST_TIMEOUT, |it| (it.revision.max(1) >= revision).then_some(())).await;
    }

    /// The time for which no fault has been active, or `None` while one is.
    pub(super) fn calm_time(&self) -> Option<Duration> {
        if self.gates.borrow().long_fault_count > 0 {
            return None;
        }
        let end = self.last_fault_end().unwrap_or_default();
        self.cluster.timeline().now().checked_sub(end)
    }

    /// The time at which the faults so far end. It is in the future while one is active.
    fn last_fault_end(&self) -> Option<Duration> {
        if self.gates.borrow().doomed_watch_count > 0 || self.gates.borrow().pending_kill_count > 0
        {
            return Some(Duration::MAX);
        }
        let last_delay = self.recorder.lock().log.delays.iter().map(|it| it.period.end).max();
        last_delay.max(self.cluster.timeline().last_fault_at())
    }

    /// Calls `inspect` with the log so far. Returns `None` if recording has stopped.
    pub(super) fn inspect<T>(&self, inspect: impl FnOnce(&Log) -> T) -> Option<T> {
        let outages = self.cluster.timeline().disturbances();
        self.record(|recorder, now| {
            let log = recorder.open_log()?;
            log.outages = outages;
            log.end = now;
            Some(inspect(log))
        })
    }

    /// Ends the recording, and returns the log.
    pub(super) async fn finish(&self, ending: LogEnd) -> Log {
        let (end, seen) = self.record(|recorder, now| (now, recorder.revision_seen()));
        self.catch_up(seen).await;
        let mut recorder = self.recorder.lock();
        let reason = recorder.stopped;
        let outages = self.cluster.timeline().disturbances();
        recorder.stop(end, "the run has ended");
        // Open connections still refer to their processes.
        let processes = recorder.log.processes.clone();
        let log = std::mem::replace(&mut recorder.log, Log { processes, ..Log::default() });
        let Some(reason) = reason else { return Log { outages, ending, ..log } };
        let note = format!("only the first {:.1?} were checked for mistakes: {reason}", log.end);
        self.notes.lock().insert(note);
        Log { outages, ..log }
    }

    /// Injects the due faults that take effect before a request is relayed: faults of the program
    /// and the cluster, and delays.
    pub(super) async fn before_request(self: &Arc<Self>, due: &Due, sender: Sender, request: &str) {
        self.disturb_program(due, sender.process, request).await;
        while let Some(fault) =
            self.take(due, |it| matches!(it, Effect::Cluster(_) | Effect::Delay(_)))
        {
            self.report(&fault, request);
            if let Effect::Delay(time) = fault.effect {
                let _delay = self.delay(Some(sender.process));
                sleep(time).await;
                continue;
            }
            // Use a separate task, so that the fault completes even if the program cancels its
            // request.
            let injector = Arc::clone(self);
            let done = CancellationToken::new();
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
}

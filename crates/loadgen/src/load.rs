//! Runs a benchmark, and implements the clients that read and write keys.

use std::{
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use kvraft_base::Prng;
use kvraft_client::proto::etcdserverpb::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
    request_op::Request,
};
use tokio_util::sync::CancellationToken;

use crate::{
    Config, Progress, Report, Server, Workload,
    kubernetes::{self, Objects},
    lease,
    phase::{Phase, Schedule},
    watch::{AckTimes, Watchers},
    wire::{Pool, Wire},
};

/// Limits for one transaction of [`Benchmark::prepare`]. A single value may exceed the size limit.
const BATCH_KEY_COUNT_MAX: usize = 100;
const BATCH_SIZE_BYTES: usize = 32 << 10;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// A workload and the servers to send it to.
pub struct Benchmark {
    pub(crate) config: Config,
    pub(crate) servers: Vec<Server>,
    pub(crate) ack_times: AckTimes,
    /// Whether the Kubernetes workload compacts the history.
    pub(crate) may_compact: AtomicBool,
    value: Bytes,
    /// The objects that the Kubernetes workload updates. `None` for other workloads.
    objects: Option<Arc<Objects>>,
}

impl Benchmark {
    /// Creates a benchmark that opens one connection for each entry of `servers`.
    pub fn new(config: Config, servers: Vec<Server>) -> Arc<Self> {
        let mut value = vec![0; config.value_size];
        Prng::new(config.seed).fork("value").fill(&mut value);
        let is_kubernetes = matches!(config.workload, Workload::Kubernetes(_));
        let objects = is_kubernetes.then(|| Arc::new(Objects::of(&config)));
        Arc::new(Self {
            config,
            servers,
            ack_times: AckTimes::new(),
            may_compact: true.into(),
            value: value.into(),
            objects,
        })
    }

    /// Disables the compactions of the Kubernetes workload if the store may hold keys that are not
    /// the workload's, and returns the reason. A compaction would discard their history too.
    pub async fn protect_other_keys(&self) -> Result<Option<String>> {
        let first = self.servers.get(..1).unwrap_or_default();
        let pool = Pool::open(first, self.config.timeout).await?;
        let check = pool.spawn(NonZeroU32::MIN, |_, wire| kubernetes::check_no_other_keys(wire));
        let reason = check.join_all().await.into_iter().flatten().find_map(Result::err);
        self.may_compact.store(reason.is_none(), Ordering::Relaxed);
        Ok(reason)
    }

    /// If the workload includes reads, writes every key beforehand. Passes the number of keys in
    /// each written batch to `progress`.
    pub async fn prepare(
        self: &Arc<Self>,
        progress: impl Fn(u64) + Clone + Send + 'static,
    ) -> Result<()> {
        if self.read_percent() == 0 && self.objects.is_none() {
            return Ok(());
        }
        let Config { clients, key_count, value_size, timeout, .. } = self.config;
        let batch_size = (BATCH_SIZE_BYTES / value_size.max(1)).clamp(1, BATCH_KEY_COUNT_MAX);
        let writers = Pool::open(&self.servers, timeout).await?.spawn(clients, |number, wire| {
            let this = Arc::clone(self);
            let progress = progress.clone();
            let batches = (0..key_count.get()).step_by(batch_size);
            async move {
                for start in batches.skip(number).step_by(clients.get() as usize) {
                    let end = start.saturating_add(batch_size as u64).min(key_count.get());
                    let put = |key| RequestOp { request: Some(Request::RequestPut(this.put(key))) };
                    let success = (start..end).map(put).collect();
                    let request = TxnRequest { success, ..TxnRequest::default() };
                    let txn: TxnResponse = wire.call("/etcdserverpb.KV/Txn", &request).await?;
                    if let Some(objects) = &this.objects {
                        let revision = txn.header.unwrap_or_default().revision;
                        (start..end).for_each(|key| objects.set_revision(key, revision));
                    }
                    progress(end - start);
                }
                Ok::<(), String>(())
            }
        });
        let written: Result<(), String> = writers.join_all().await.into_iter().flatten().collect();
        written.map_err(anyhow::Error::msg).context("writing the keys that the benchmark will read")
    }

    /// Sends requests for the configured duration, or until `stop` is cancelled.
    pub async fn run(
        self: &Arc<Self>,
        progress: impl FnMut(Progress),
        stop: &CancellationToken,
    ) -> Result<Report> {
        let Config { workload, duration, rate, timeout, .. } = self.config;
        let watchers = match workload {
            Workload::Lease(count) => return lease::run(self, count, progress, stop).await,
            Workload::Kubernetes(workload) => {
                let objects = self
                    .objects
                    .as_ref()
                    .expect("`new` creates the objects for the Kubernetes workload");
                return kubernetes::run(self, objects, workload, progress, stop).await;
            }
            Workload::Watch { watchers, streams } => {
                Some(Watchers::start(self, watchers, streams, "key", false).await?)
            }
            Workload::Put | Workload::Range | Workload::Scan(_) | Workload::Mixed(_) => None,
        };
        let client = |number, wire, phase| Arc::clone(self).send_requests(number, wire, phase);
        let (phase, _) = self.measure(duration, rate, client, progress, stop).await?;
        let events = match watchers {
            Some(watchers) => Some(watchers.finish(phase.progress().succeeded, timeout).await),
            None => None,
        };
        Ok(Report::of_requests(&self.config, &phase, events))
    }

    /// Runs all clients on a new schedule. Returns the measurements and each client's output.
    pub(crate) async fn measure<F: Future<Output: Send> + Send + 'static>(
        &self,
        duration: Duration,
        rate: Option<NonZeroU32>,
        mut client: impl FnMut(usize, Arc<Wire>, Arc<Phase>) -> F,
        mut progress: impl FnMut(Progress),
        stop: &CancellationToken,
    ) -> Result<(Arc<Phase>, Vec<F::Output>)> {
        let pool = Pool::open(&self.servers, self.config.timeout).await?;
        let schedule = Schedule::start(Instant::now(), duration, rate);
        let phase = Arc::new(Phase::new(schedule, self.servers.len()));
        let client = |number, wire| client(number, wire, Arc::clone(&phase));
        let mut clients = std::pin::pin!(pool.spawn(self.config.clients, client).join_all());
        let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
        let outputs = loop {
            tokio::select! {
                outputs = &mut clients => break outputs,
                () = stop.cancelled(), if !phase.schedule.is_over() => phase.schedule.stop(),
                _ = ticks.tick() => progress(phase.progress()),
            }
        };
        phase.schedule.stop();
        Ok((phase, outputs.into_iter().flatten().collect()))
    }

    fn read_percent(&self) -> u64 {
        match self.config.workload {
            Workload::Put
            | Workload::Watch { .. }
            | Workload::Lease(_)
            | Workload::Kubernetes(_) => 0,
            Workload::Range | Workload::Scan(_) => 100,
            Workload::Mixed(percent) => percent,
        }
    }

    fn put(&self, key: u64) -> PutRequest {
        if let Some(objects) = &self.objects {
            return objects.put(key);
        }
        PutRequest { key: key_name(key), value: self.value.clone(), ..PutRequest::default() }
    }

    fn range(&self, mut key: u64) -> RangeRequest {
        let Config { workload, key_count, is_serializable: serializable, .. } = self.config;
        let mut range_end = Bytes::new();
        if let Workload::Scan(count) = workload {
            let count = count.min(key_count).get();
            key = key.min(key_count.get() - count);
            range_end = key_name(key + count);
        }
        RangeRequest { key: key_name(key), range_end, serializable, ..RangeRequest::default() }
    }

    /// Sends one request at a time until the schedule ends.
    async fn send_requests(self: Arc<Self>, number: usize, wire: Arc<Wire>, phase: Arc<Phase>) {
        let mut prng = Prng::new(self.config.seed).fork(&format!("client {number}"));
        while let Some(due) = phase.schedule.next().await {
            let key = prng.below(self.config.key_count.get());
            let is_read = prng.below(100) < self.read_percent();
            let result = if is_read {
                wire.call::<RangeResponse>("/etcdserverpb.KV/Range", &self.range(key))
                    .await
                    .map(drop)
            } else {
                let put = wire.call::<PutResponse>("/etcdserverpb.KV/Put", &self.put(key)).await;
                put.map(|put| self.ack_times.record(put.header.unwrap_or_default().revision))
            };
            phase.record(number, is_read, due, result).await;
        }
    }
}

/// Formats a key with a fixed width, so that keys sort numerically.
fn key_name(key: u64) -> Bytes {
    format!("key{key:010}").into()
}

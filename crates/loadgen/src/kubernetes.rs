//! The load of Kubernetes' API servers: compare-and-swap updates of objects and node leases,
//! watches with previous values, paged lists and periodic compaction, all at once.
//!
//! Invariant: each key has one writer, so a failed comparison is an error and not contention.

use std::{
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kvraft_base::Prng;
use kvraft_client::{
    prefix_end,
    proto::etcdserverpb::{
        CompactionRequest, Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
        TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
};
use tokio_util::sync::CancellationToken;

use crate::{
    Benchmark, Config, Progress, Report,
    phase::{Phase, Schedule},
    watch::Watchers,
    wire::{Pool, Wire},
};

/// The prefixes differ from `/registry`, so that a real cluster's objects are never overwritten.
const COMMON_PREFIX: &str = "/bench/";
const OBJECT_PREFIX: &str = "/bench/objects/";
const NODE_PREFIX: &str = "/bench/nodes/";

/// Object sizes, in units of 1/16 of the configured value size. Each is equally likely. They
/// average 16, so the mean object has the configured size.
const SIZE_SIXTEENTHS: [usize; 8] = [2, 4, 8, 10, 14, 17, 25, 48];

/// Approximate size of a node's `Lease` object, which its kubelet rewrites every
/// `NODE_LEASE_INTERVAL_S` seconds.
const NODE_LEASE_SIZE_BYTES: usize = 512;
const NODE_LEASE_INTERVAL_S: u32 = 10;
const NODE_CLIENT_COUNT: NonZeroU32 = NonZeroU32::new(8).expect("8 is not zero");

/// The page size of Kubernetes' clients.
const PAGE_KEY_COUNT: i64 = 500;
const PAGES_PER_SECOND: NonZeroU32 = NonZeroU32::new(10).expect("10 is not zero");

/// The parameters of the Kubernetes workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kubernetes {
    /// Number of watches, each on all objects and on a stream of its own.
    pub watchers: NonZeroU32,
    /// Number of nodes that renew their leases.
    pub nodes: NonZeroU32,
    /// Time between compactions. A compaction keeps only the history of the last interval.
    pub compact_interval: Duration,
}

/// The measurements of the requests that accompany the updates of objects.
pub(crate) struct Background {
    pub(crate) node_leases: Arc<Phase>,
    pub(crate) pages: Arc<Phase>,
    pub(crate) compactions: Arc<Phase>,
}

/// Keys that are updated by compare-and-swap.
pub(crate) struct Objects {
    prefix: &'static str,
    /// Each key's last known modification revision, or 0.
    revisions: Vec<AtomicI64>,
    /// Random bytes. Every value is a prefix of them.
    largest_value: Bytes,
    mean_size_bytes: usize,
}

impl Objects {
    pub(crate) fn of(config: &Config) -> Self {
        Self::new(OBJECT_PREFIX, config.key_count.get(), config.value_size, config.seed)
    }

    fn new(prefix: &'static str, count: u64, mean_size_bytes: usize, seed: u64) -> Self {
        let sixteenths = SIZE_SIXTEENTHS[SIZE_SIXTEENTHS.len() - 1];
        let mut value = vec![0; mean_size_bytes * sixteenths / 16];
        Prng::new(seed).fork("objects").fill(&mut value);
        let revisions = (0..count).map(|_| 0.into()).collect();
        Self { prefix, revisions, largest_value: value.into(), mean_size_bytes }
    }

    /// Returns the put of an object, whose size depends only on its number.
    pub(crate) fn put(&self, number: u64) -> PutRequest {
        let sixteenths = SIZE_SIXTEENTHS[index(number) % SIZE_SIXTEENTHS.len()];
        let value = self.largest_value.slice(..self.mean_size_bytes * sixteenths / 16);
        let key = format!("{}{number:010}", self.prefix).into();
        PutRequest { key, value, ..PutRequest::default() }
    }

    pub(crate) fn set_revision(&self, number: u64, revision: i64) {
        self.revisions[index(number)].store(revision, Ordering::Relaxed);
    }

    /// Updates an object if its revision is the known one. Returns the new revision, or `None` if
    /// the comparison failed, in which case the actual revision is stored for the next attempt.
    async fn update(&self, wire: &Wire, number: u64) -> Result<Option<i64>, String> {
        let put = self.put(number);
        let known = self.revisions[index(number)].load(Ordering::Relaxed);
        let compare = Compare {
            key: put.key.clone(),
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(known)),
            ..Compare::default()
        };
        let get = RangeRequest { key: put.key.clone(), ..RangeRequest::default() };
        let request = TxnRequest {
            compare: vec![compare],
            success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
            failure: vec![RequestOp { request: Some(Request::RequestRange(get)) }],
        };
        let txn: TxnResponse = wire.call("/etcdserverpb.KV/Txn", &request).await?;
        let revision = match txn.responses.first().and_then(|op| op.response.as_ref()) {
            Some(Response::ResponseRange(got)) => got.kvs.first().map_or(0, |kv| kv.mod_revision),
            _ => txn.header.unwrap_or_default().revision,
        };
        self.set_revision(number, revision);
        Ok(txn.succeeded.then_some(revision))
    }

    /// Picks a random object among those that `client` owns. Returns `None` if it owns none,
    /// because there are fewer objects than clients.
    fn draw(&self, prng: &mut Prng, client: usize, client_count: NonZeroU32) -> Option<u64> {
        let step = u64::from(client_count.get());
        let owned_count = (self.revisions.len().checked_sub(client)? as u64).div_ceil(step);
        (owned_count > 0).then(|| prng.below(owned_count) * step + client as u64)
    }
}

fn index(number: u64) -> usize {
    usize::try_from(number)
        .expect("an object number fits in `usize`, because all objects are tracked in memory")
}

/// Runs the workload on objects that [`Benchmark::prepare`] has written.
pub(crate) async fn run(
    benchmark: &Arc<Benchmark>,
    objects: &Arc<Objects>,
    workload: Kubernetes,
    progress: impl FnMut(Progress),
    stop: &CancellationToken,
) -> Result<Report> {
    let Config { clients, duration, rate, timeout, key_count, .. } = benchmark.config;
    ensure!(u64::from(clients.get()) <= key_count.get(), "--clients must not exceed --key-space");
    let count = workload.watchers;
    let watchers = Watchers::start(benchmark, count, count, OBJECT_PREFIX, true).await?;
    let background = Background::new(workload, duration);
    let tasks = background.spawn(benchmark, workload).await.context("starting the workload")?;
    let client = |number, wire, phase| {
        update_objects(Arc::clone(benchmark), Arc::clone(objects), number, wire, phase)
    };
    let measured = benchmark.measure(duration, rate, client, progress, stop).await;
    for phase in [&background.node_leases, &background.pages, &background.compactions] {
        phase.schedule.stop();
    }
    let (updates, _) = measured?;
    futures::future::join_all(tasks.into_iter().map(tokio::task::JoinSet::join_all)).await;
    let events = watchers.finish(updates.progress().succeeded, timeout).await;
    Ok(Report::of_requests(&benchmark.config, &updates, Some(events)).with(&background))
}

impl Background {
    fn new(workload: Kubernetes, duration: Duration) -> Self {
        let phase = |rate| Arc::new(Phase::new(Schedule::start(Instant::now(), duration, rate), 1));
        let renewals = NonZeroU32::new(workload.nodes.get().div_ceil(NODE_LEASE_INTERVAL_S));
        Self {
            node_leases: phase(renewals),
            pages: phase(Some(PAGES_PER_SECOND)),
            compactions: phase(None),
        }
    }

    /// Starts each kind of request on a connection of its own.
    async fn spawn(
        &self,
        benchmark: &Benchmark,
        workload: Kubernetes,
    ) -> Result<[tokio::task::JoinSet<Vec<()>>; 3]> {
        let Config { timeout, seed, .. } = benchmark.config;
        let open = || Pool::open(&benchmark.servers[..1], timeout);
        let nodes =
            Objects::new(NODE_PREFIX, workload.nodes.get().into(), NODE_LEASE_SIZE_BYTES, seed);
        let nodes = Arc::new(nodes);
        let one = NonZeroU32::MIN;
        let may_compact = benchmark.may_compact.load(Ordering::Relaxed);
        Ok([
            open().await?.spawn(NODE_CLIENT_COUNT, |number, wire| {
                renew_nodes(Arc::clone(&nodes), number, wire, Arc::clone(&self.node_leases))
            }),
            open().await?.spawn(one, |_, wire| list(wire, Arc::clone(&self.pages))),
            match may_compact {
                true => open().await?.spawn(one, |_, wire| {
                    compact(wire, Arc::clone(&self.compactions), workload.compact_interval)
                }),
                false => tokio::task::JoinSet::new(),
            },
        ])
    }
}

async fn update_objects(
    benchmark: Arc<Benchmark>,
    objects: Arc<Objects>,
    client: usize,
    wire: Arc<Wire>,
    phase: Arc<Phase>,
) {
    let mut prng = Prng::new(benchmark.config.seed).fork(&format!("client {client}"));
    while let Some(number) = objects.draw(&mut prng, client, benchmark.config.clients)
        && let Some(due) = phase.schedule.next().await
    {
        let updated = objects.update(&wire, number).await;
        let revision = updated.and_then(|revision| revision.ok_or_else(conflict));
        let result = revision.map(|revision| benchmark.ack_times.record(revision));
        phase.record(client, false, due, result).await;
    }
}

async fn renew_nodes(nodes: Arc<Objects>, client: usize, wire: Arc<Wire>, phase: Arc<Phase>) {
    let mut prng = Prng::new(client as u64);
    while let Some(number) = nodes.draw(&mut prng, client, NODE_CLIENT_COUNT)
        && let Some(due) = phase.schedule.next().await
    {
        let mut updated = nodes.update(&wire, number).await;
        // Retry once: if an earlier benchmark run wrote the key, its revision is unknown here, so
        // the first compare-and-swap fails.
        if updated == Ok(None) {
            updated = nodes.update(&wire, number).await;
        }
        let result = updated.and_then(|revision| revision.map(drop).ok_or_else(conflict));
        phase.record(0, false, due, result).await;
    }
}

fn conflict() -> String {
    "a comparison failed: another client wrote the key, or a response was lost".to_owned()
}

/// Lists all objects repeatedly. All pages of one list read the revision of its first page.
async fn list(wire: Arc<Wire>, phase: Arc<Phase>) {
    let first_page = RangeRequest {
        key: OBJECT_PREFIX.into(),
        range_end: prefix_end(OBJECT_PREFIX.as_bytes()),
        limit: PAGE_KEY_COUNT,
        ..RangeRequest::default()
    };
    let mut request = first_page.clone();
    while let Some(due) = phase.schedule.next().await {
        let mut page = wire.call::<RangeResponse>("/etcdserverpb.KV/Range", &request).await;
        // Like Kubernetes, start again when the list's revision has been compacted.
        if page.as_ref().is_err_and(|error| error.contains("has been compacted")) {
            request.clone_from(&first_page);
            page = wire.call("/etcdserverpb.KV/Range", &request).await;
        }
        let next = page.as_ref().ok().and_then(|page| next_page(&request, page));
        request = next.unwrap_or_else(|| first_page.clone());
        phase.record(0, true, due, page.map(drop)).await;
    }
}

fn next_page(request: &RangeRequest, page: &RangeResponse) -> Option<RangeRequest> {
    if !page.more {
        return None;
    }
    let last = page.kvs.last()?;
    let revision = if request.revision == 0 { page.header?.revision } else { request.revision };
    Some(RangeRequest { key: [&last.key[..], &[0]].concat().into(), revision, ..request.clone() })
}

/// Fails if the store holds a key outside the workload's prefix, or if that cannot be checked.
pub(crate) async fn check_no_other_keys(wire: Arc<Wire>) -> Result<(), String> {
    let unbounded = Bytes::from_static(b"\0");
    let prefix = Bytes::from(COMMON_PREFIX);
    let after = (prefix_end(&prefix), unbounded.clone());
    for (key, range_end) in [(unbounded, prefix), after] {
        let request = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
        let counted = wire.call::<RangeResponse>("/etcdserverpb.KV/Range", &request).await;
        if counted.map_err(|error| format!("cannot check for other keys: {error}"))?.count > 0 {
            return Err(format!("the store holds keys outside {COMMON_PREFIX}"));
        }
    }
    Ok(())
}

/// Repeatedly reads the current revision, waits for `interval`, and compacts up to that revision.
async fn compact(wire: Arc<Wire>, phase: Arc<Phase>, interval: Duration) {
    let get = RangeRequest { key: OBJECT_PREFIX.into(), ..RangeRequest::default() };
    let mut compacted = 0;
    loop {
        let got = wire.call::<RangeResponse>("/etcdserverpb.KV/Range", &get).await;
        let revision = got.map(|got| got.header.unwrap_or_default().revision);
        // Sleep for `interval`, but wake up if the benchmark stops. This schedule never issues
        // permits, so `acquire` returns only when stopping closes the semaphore.
        drop(tokio::time::timeout(interval, phase.schedule.due.acquire()).await);
        let Some(due) = phase.schedule.next().await else { return };
        let result = match revision {
            Ok(revision) if revision == compacted => continue,
            Ok(revision) => {
                compacted = revision;
                let request = CompactionRequest { revision, physical: false };
                wire.call::<()>("/etcdserverpb.KV/Compact", &request).await
            }
            Err(error) => Err(error),
        };
        phase.record(0, false, due, result).await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_object_belongs_to_exactly_one_client() {
        let objects = Objects::new("/", 10, 16, 1);
        let mut prng = Prng::new(1);
        let mut owned = |client, count| -> BTreeSet<u64> {
            let count = NonZeroU32::new(count).unwrap();
            (0..100).filter_map(|_| objects.draw(&mut prng, client, count)).collect()
        };
        assert_eq!(owned(0, 3), [0, 3, 6, 9].into());
        assert_eq!(owned(2, 3), [2, 5, 8].into());
        assert_eq!(owned(10, 12), [].into());
        assert_eq!(owned(11, 12), [].into());
    }

    #[test]
    fn mean_object_size_is_the_configured_size() {
        let objects = Objects::new("/", 8, 4096, 1);
        assert_eq!((0..8).map(|number| objects.put(number).value.len()).sum::<usize>(), 8 * 4096);
    }
}

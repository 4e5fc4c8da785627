//! Clients compete for a lock while requests are delayed and responses are lost. They give up,
//! retry with the same lease, call twice at once, and abandon calls. Two clients never hold the
//! lock at the same time.
//!
//! The state machine is the real one. Everything runs on one thread, and a delay is simulated by a
//! seeded random number of yields.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use kvraft_base::{Entry, EntryKind, Index, LeaseId, MemberId, MemoryTable, Prng, Term, Ticket};
use kvraft_kv::{Command, Kv, Origin, PutRequest, ResponseOp, VERSION_LEASES};
use kvraft_replica::policy::lock_queue::leader_request;
use parking_lot::Mutex;
use tokio::task::{JoinHandle, JoinSet, yield_now};

use super::*;

const SEED_COUNT: u64 = 200;
const CLIENT_COUNT: i64 = 3;
/// How many times each client acquires the lock.
const ROUND_COUNT: u32 = 4;

struct World {
    kv: Kv,
    prng: Prng,
    /// The lease of the client that has the lock.
    holder: Option<LeaseId>,
    /// Whether requests are neither delayed nor lost.
    is_reliable: bool,
    /// The number of keys in all ranges that were read, and not only counted.
    visited_count: i64,
}

/// A server of a cluster with random delays. The channel announces each change.
#[derive(Clone)]
struct Cluster(Arc<Mutex<World>>, SharedQueues, tokio::sync::watch::Sender<()>);

impl Cluster {
    fn new(seed: u64) -> Self {
        let world = World {
            kv: Kv::new(),
            prng: Prng::new(seed),
            holder: None,
            is_reliable: false,
            visited_count: 0,
        };
        let cluster = Self(Arc::new(Mutex::new(world)), Default::default(), Default::default());
        cluster.apply(Request::RaiseVersion { version: VERSION_LEASES }).unwrap();
        cluster
    }

    fn apply(&self, request: Request) -> Result<Response, Status> {
        let kv = &mut self.0.lock().kv;
        let index = kv.applied().index.next();
        let origin = Origin { member: MemberId(1), incarnation: 1, ticket: Ticket(index.0) };
        let command = Command::new(origin, 0, request).encode();
        let entry = Entry::new(Term(1), Index(index.0), EntryKind::Command, command);
        let applied = kv.apply(&MemoryTable::default(), &entry).unwrap().unwrap();
        self.2.send_replace(());
        applied.result.map_err(errors::refused)
    }

    /// Returns another server of the same cluster.
    fn peer(&self) -> Self {
        Self(Arc::clone(&self.0), SharedQueues::default(), self.2.clone())
    }

    fn range(&self, range: RangeRequest) -> RangeResponse {
        let answer = self.0.lock().kv.query(&MemoryTable::default(), &Query::Range(range));
        let Answer::Range(range) = answer.unwrap().unwrap() else { panic!("no range") };
        range
    }

    fn below(&self, bound: u64) -> u64 {
        self.0.lock().prng.below(bound)
    }

    /// One request in ten goes to a server that is temporarily partitioned.
    async fn pause(&self) {
        let bound = if self.below(10) == 0 { 300 } else { 10 };
        yield_times(self.below(bound)).await;
    }

    /// Runs `work` as a server call whose request or response may be lost.
    async fn ask<T>(&self, work: impl FnOnce(&Self) -> T) -> Result<T, Status> {
        if self.0.lock().is_reliable {
            return Ok(work(self));
        }
        self.pause().await;
        if self.below(20) == 0 {
            return Err(Status::unavailable("not done"));
        }
        let done = work(self);
        self.pause().await;
        if self.below(20) == 0 {
            return Err(Status::unavailable("no answer"));
        }
        Ok(done)
    }
}

fn get(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

fn acquire(lease: LeaseId) -> QueueCall {
    QueueCall::acquire(b"name", lease, Bytes::new())
}

async fn yield_times(count: u64) {
    for _ in 0..count {
        yield_now().await;
    }
}

impl Store for Cluster {
    async fn commit(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        let cluster = self.clone();
        // The request takes effect even if the caller stops waiting.
        let commit = async move { cluster.ask(|it| it.apply(Request::Txn(txn))).await };
        match tokio::spawn(commit).await.unwrap()?? {
            Response::Txn(done) => {
                if let Some(ResponseOp::Txn(nested)) = done.responses.last()
                    && let [ResponseOp::Range(range)] = &nested.responses[..]
                {
                    self.0.lock().visited_count +=
                        if range.kvs.is_empty() { 0 } else { range.count };
                }
                Ok(done)
            }
            other => panic!("{other:?}"),
        }
    }

    async fn read(&self, range: RangeRequest, _: bool) -> Result<RangeResponse, Status> {
        let range = self.ask(|it| it.range(range)).await?;
        self.0.lock().visited_count += range.count;
        Ok(range)
    }

    fn known_queues(&self) -> &Mutex<KnownQueues> {
        &self.1.0
    }

    async fn wait_for_event(&self, WatchRequest { key, .. }: WatchRequest) -> Result<(), Status> {
        let mut changes = self.2.subscribe();
        let is_reliable = self.0.lock().is_reliable;
        while is_reliable && self.range(get(&key)).count > 0 {
            changes.changed().await.unwrap();
        }
        self.pause().await;
        Ok(())
    }

    async fn wait_before_retry(&self) -> bool {
        self.pause().await;
        true
    }
}

/// Returns the first successful result within the client's timeout. Unless `aborts_others` is set,
/// the remaining calls keep running.
async fn first_of_calls<T: Send + 'static>(
    cluster: &Cluster,
    aborts_others: bool,
    calls: impl IntoIterator<Item = impl Future<Output = Option<T>> + Send + 'static>,
) -> Option<T> {
    let deadline = if cluster.below(2) == 0 { 40 } else { 400 };
    let deadline = yield_times(cluster.below(deadline));
    let mut calls: FuturesUnordered<_> = calls.into_iter().map(tokio::spawn).collect();
    let answer = async {
        while let Some(answer) = calls.next().await {
            if let Some(answer) = answer.unwrap() {
                return Some(answer);
            }
        }
        None
    };
    let answer = tokio::select! {
        biased;
        answer = answer => answer,
        () = deadline => None,
    };
    if aborts_others {
        calls.iter().for_each(JoinHandle::abort);
    }
    answer
}

async fn compete(cluster: Cluster, lease: LeaseId) {
    for _ in 0..ROUND_COUNT {
        let key = loop {
            let lock = |_| {
                let store = cluster.clone();
                async move {
                    let mut entered = enter(&store, acquire(lease)).await.ok()?;
                    entered.complete().await.ok()?.map(|_| entered.call.entry().0)
                }
            };
            let aborts_others = cluster.below(3) != 0;
            let count = 1 + cluster.below(2);
            if let Some(key) = first_of_calls(&cluster, aborts_others, (0..count).map(lock)).await {
                break key;
            }
        };
        let before = cluster.0.lock().holder.replace(lease);
        assert_eq!(before, None, "lease {lease} acquired a lock that is held");
        yield_times(cluster.below(100)).await;
        cluster.0.lock().holder = None;
        let unlock = || {
            let store = cluster.clone();
            let key = key.clone();
            async move { run(&store, QueueCall::unlock(key)).await.ok() }
        };
        while first_of_calls(&cluster, true, [unlock()]).await.is_none() {}
    }
    cluster.apply(Request::RevokeLease { lease }).unwrap();
}

#[tokio::test]
async fn locks_have_one_holder() {
    let test = async {
        for seed in 0..SEED_COUNT {
            println!("seed {seed}");
            let cluster = Cluster::new(seed);
            let mut clients = JoinSet::new();
            for lease in (1..=CLIENT_COUNT).map(LeaseId) {
                cluster.apply(Request::GrantLease { lease, ttl_s: 60 }).unwrap();
                // The first two clients share a server.
                let server = if lease.0 <= 2 { cluster.clone() } else { cluster.peer() };
                clients.spawn(compete(server, lease));
            }
            while let Some(ended) = clients.join_next().await {
                ended.unwrap();
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(300), test)
        .await
        .expect("every client acquires the lock");
}

/// Waiters on three servers get the lock in order. Scanning the queue for each would visit about
/// `WAITER_COUNT²` keys.
#[tokio::test]
async fn waiters_share_the_scans_of_their_queue() {
    const WAITER_COUNT: i64 = 300;
    let cluster = Cluster::new(1);
    cluster.0.lock().is_reliable = true;
    let servers = [(); 3].map(|()| cluster.peer());
    let mut waiters = Vec::new();
    for (lease, server) in (1..=WAITER_COUNT).map(LeaseId).zip(servers.iter().cycle()) {
        cluster.apply(Request::GrantLease { lease, ttl_s: 60 }).unwrap();
        let mut entered = enter(server, acquire(lease)).await.unwrap();
        waiters.push(tokio::spawn(async move {
            (entered.complete().await.unwrap(), entered.call.entry())
        }));
    }
    for waiter in waiters {
        let (won_at, (key, created)) = waiter.await.unwrap();
        let first =
            cluster.range(RangeRequest { revision: won_at.unwrap(), ..leader_request(b"name") });
        assert_eq!(first.kvs[0].key, key);
        run(&cluster, QueueCall::resign(key, created)).await.unwrap();
    }
    let visited_count = cluster.0.lock().visited_count;
    assert!(visited_count < 20 * WAITER_COUNT, "{visited_count} keys were visited");
}

/// A client that stops waiting leaves no key behind, even if delete requests are lost.
#[tokio::test]
async fn cancelled_waiter_does_not_block_the_queue() {
    for seed in 0..SEED_COUNT / 4 {
        let cluster = Cluster::new(seed);
        for lease in [1, 2].map(LeaseId) {
            cluster.apply(Request::GrantLease { lease, ttl_s: 60 }).unwrap();
        }
        let key = Bytes::from_static(b"name/1");
        let put = PutRequest { key, lease: LeaseId(1), ..PutRequest::default() };
        cluster.apply(Request::Put(put)).unwrap();
        let Ok(entered) = enter(&cluster, acquire(LeaseId(2))).await else { continue };
        drop(entered);
        // Longer than any request and its retries take.
        yield_times(10_000).await;
        let left = Query::Lease { lease: LeaseId(2) };
        let left = cluster.0.lock().kv.query(&MemoryTable::default(), &left).unwrap().unwrap();
        let Answer::Lease(left) = left else { panic!("{left:?}") };
        assert!(left.keys.is_empty(), "seed {seed}: {:?}", left.keys);
    }
}

/// Proclaiming without a lease keeps the key's lease. Otherwise the key would never expire, and no
/// other candidate could be elected.
#[tokio::test]
async fn queue_entry_keeps_its_lease() {
    let cluster = Cluster::new(1);
    cluster.apply(Request::GrantLease { lease: LeaseId(1), ttl_s: 60 }).unwrap();
    let key = Bytes::from_static(b"name/1");
    let put = PutRequest { key: key.clone(), lease: LeaseId(1), ..PutRequest::default() };
    let Response::Put(put) = cluster.apply(Request::Put(put)).unwrap() else { panic!() };
    let value = Bytes::from_static(b"new");
    let proclaim = || QueueCall::proclaim(key.clone(), put.revision, LeaseId::NONE, value.clone());
    while run(&cluster, proclaim()).await.is_err() {}
    let kept = cluster.0.lock().kv.query(&MemoryTable::default(), &Query::Range(get(&key)));
    let Answer::Range(kept) = kept.unwrap().unwrap() else { panic!() };
    assert_eq!((&kept.kvs[0].value, kept.kvs[0].lease), (&value, LeaseId(1)));
}

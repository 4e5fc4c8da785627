//! The lease benchmark: grants and keep-alives per second.

use std::{
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result};
use kvraft_client::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseRevokeRequest,
};
use tokio_util::sync::CancellationToken;

use crate::{
    Benchmark, Config, Progress, Report,
    phase::Phase,
    wire::{Call, Pool, Wire},
};

/// A lease's TTL is the benchmark's duration plus this margin. Leases are normally revoked sooner.
const TTL_MARGIN_S: u64 = 120;

/// Grants `count` leases, keeps them alive for the duration, and revokes them.
pub(crate) async fn run(
    benchmark: &Benchmark,
    count: NonZeroU32,
    progress: impl FnMut(Progress),
    stop: &CancellationToken,
) -> Result<Report> {
    let Config { clients, duration, rate, timeout, .. } = benchmark.config;
    let ttl = i64::try_from(duration.as_secs() + TTL_MARGIN_S).context("--duration")?;
    let remaining = Arc::new(AtomicI64::new(count.get().into()));
    let client = |number, wire, phase| grant(number, wire, phase, ttl, Arc::clone(&remaining));
    let (grants, ids) = benchmark.measure(Duration::MAX, None, client, drop, stop).await?;
    let client = |number: usize, wire, phase| keep_alive(number, wire, phase, ids[number].clone());
    let (keep_alives, _) = benchmark.measure(duration, rate, client, progress, stop).await?;
    // If revoking fails, the leases expire.
    if let Ok(pool) = Pool::open(&benchmark.servers, timeout).await {
        pool.spawn(clients, |number, wire| revoke(wire, ids[number].clone())).join_all().await;
    }
    Ok(Report::of_leases(&benchmark.config, &grants, &keep_alives))
}

/// Grants leases until `remaining` reaches zero, and returns their ids.
async fn grant(
    number: usize,
    wire: Arc<Wire>,
    phase: Arc<Phase>,
    ttl: i64,
    remaining: Arc<AtomicI64>,
) -> Vec<i64> {
    let request = LeaseGrantRequest { ttl, id: 0 };
    let mut ids = Vec::new();
    while let Some(due) = phase.schedule.next().await
        && remaining.fetch_sub(1, Ordering::Relaxed) > 0
    {
        let granted = wire.call("/etcdserverpb.Lease/LeaseGrant", &request).await;
        let result = granted.map(|lease: LeaseGrantResponse| ids.push(lease.id));
        phase.record(number, false, due, result).await;
    }
    ids
}

/// Renews the leases round-robin on one stream until the schedule ends.
async fn keep_alive(number: usize, wire: Arc<Wire>, phase: Arc<Phase>, ids: Vec<i64>) {
    let mut stream = None;
    for id in ids.into_iter().cycle() {
        let Some(due) = phase.schedule.next().await else { break };
        let renewed = wire.with_timeout(renew(&wire, stream.take(), id)).await;
        phase.record(number, false, due, renewed.map(|call| stream = Some(call))).await;
    }
}

/// Renews a lease, on a new stream if there is none. Returns the stream for reuse.
async fn renew(wire: &Wire, stream: Option<Call>, id: i64) -> Result<Call, String> {
    let request = LeaseKeepAliveRequest { id };
    let mut stream = match stream {
        Some(mut stream) => stream.send(&request).map(|()| stream)?,
        None => wire.stream("/etcdserverpb.Lease/LeaseKeepAlive", &request, 1).await?,
    };
    let response: LeaseKeepAliveResponse = stream.response().await?;
    if response.ttl > 0 { Ok(stream) } else { Err("the lease has expired".to_owned()) }
}

/// Revokes the leases. Stops at the first error, so that an unresponsive server costs only one
/// timeout.
async fn revoke(wire: Arc<Wire>, ids: Vec<i64>) -> Result<(), String> {
    for id in ids {
        wire.call::<()>("/etcdserverpb.Lease/LeaseRevoke", &LeaseRevokeRequest { id }).await?;
    }
    Ok(())
}

//! Server metrics, with etcd's names so that etcd's dashboards and alerts work.
//!
//! Invariants:
//! - every metric and label value exists from the start, because an alert on a missing series never
//!   fires;
//! - recording is an atomic addition, and never waits for a scrape.
//!
//! Metrics about etcd's internals are not provided.

mod calls;
mod client_versions;
mod histogram;
mod messages;
mod operations;
mod own;
mod page;
mod peers;
mod process;
mod text;
mod turns;
mod watch;

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use kvraft_base::MemberId;
use kvraft_store::Space;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::{InspectReader, InspectWriter};

pub(crate) use self::{
    calls::Call,
    histogram::Histogram,
    operations::{Operations, ReadTimer},
    page::page,
    turns::{ApplyStep, TurnObserver},
    watch::{PendingEvents, WatchCounts},
};
use self::{calls::Calls, peers::PeerMetrics, turns::TurnCounts};
use crate::{
    config::{MetricsDetail, ServerConfig},
    observe::activity::Activity,
};

/// The metrics of one server since it started.
pub(crate) struct Metrics {
    pub(crate) calls: Calls,
    pub(crate) activity: Activity,
    pub(crate) operations: Operations,
    turns: TurnCounts,
    pub(crate) watch: Arc<WatchCounts>,
    peers: PeerMetrics,
    heartbeat_interval: Duration,
    began: SystemTime,
    /// Its file system's free space limits the table's size.
    data_dir: PathBuf,
    /// The table's quota. 0 means unlimited.
    pub(crate) quota: u64,
    /// The leader's id, or 0.
    leader: AtomicU64,
    leader_changes: AtomicU64,
    proposals_pending: AtomicI64,
    proposals_failed: AtomicU64,
    journal_syncs: Histogram,
    checkpoints: Histogram,
    /// Latencies of failed ranges, then of successful ones.
    ranges: [Histogram; 2],
    watch_streams: AtomicI64,
    watchers: AtomicI64,
    health: [AtomicU64; 2],
    received_size_bytes: AtomicU64,
    sent_size_bytes: AtomicU64,
}

impl Metrics {
    pub(crate) fn new(config: &ServerConfig) -> Self {
        // As etcd: up to 8 seconds.
        let disk = || Histogram::doubling(Duration::from_millis(1), 14);
        Self {
            activity: Activity::new(),
            calls: Calls::new(config.metrics == MetricsDetail::Extensive),
            operations: Operations::new(),
            turns: TurnCounts::default(),
            watch: Arc::default(),
            peers: PeerMetrics::default(),
            heartbeat_interval: config.heartbeat_interval,
            began: SystemTime::now(),
            data_dir: config.data_dir.clone(),
            quota: config.limits.quota,
            leader: AtomicU64::new(0),
            leader_changes: AtomicU64::new(0),
            proposals_pending: AtomicI64::new(0),
            proposals_failed: AtomicU64::new(0),
            journal_syncs: disk(),
            checkpoints: disk(),
            // As etcd: up to 52 seconds.
            ranges: [(); 2].map(|()| Histogram::doubling(Duration::from_micros(100), 20)),
            watch_streams: AtomicI64::new(0),
            watchers: AtomicI64::new(0),
            health: Default::default(),
            received_size_bytes: AtomicU64::new(0),
            sent_size_bytes: AtomicU64::new(0),
        }
    }

    /// The free space on the data directory's disk.
    fn free_size_bytes(&self) -> u64 {
        crate::disk::free_bytes(&self.data_dir).unwrap_or(0)
    }

    /// The maximum size of the table's file, which etcd's alerts compare with its current size. The
    /// quota covers only bytes in use, and free pages are reused before the file grows.
    fn size_bytes_max(&self, space: Space) -> u64 {
        match self.quota {
            0 => space.size_bytes.saturating_add(self.free_size_bytes()),
            quota => quota.saturating_add(space.free_bytes()),
        }
    }

    /// Called only by the core, after every turn. As in etcd, the re-election of a lost leader
    /// counts as a change.
    pub(crate) fn on_leader(&self, leader: Option<MemberId>) {
        let leader = leader.map_or(0, |leader| leader.0);
        if self.leader.load(Ordering::Relaxed) != leader {
            self.leader.store(leader, Ordering::Relaxed);
            self.leader_changes.fetch_add(u64::from(leader != 0), Ordering::Relaxed);
        }
    }

    /// Records the latency of a journal write and sync.
    pub(crate) fn on_journal_synced(&self, took: Duration) {
        self.journal_syncs.count(took);
    }

    /// Records the latency of a checkpoint.
    pub(crate) fn on_checkpoint(&self, took: Duration) {
        self.checkpoints.count(took);
    }

    /// Records the latency of a successful or failed range request.
    pub(crate) fn on_range(&self, took: Duration, is_done: bool) {
        self.ranges[usize::from(is_done)].count(took);
    }

    pub(crate) fn count_health(&self, is_healthy: bool) {
        self.health[usize::from(is_healthy)].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a proposal as pending until the guard is dropped.
    pub(crate) fn proposal(&self) -> Proposal<'_> {
        self.proposals_pending.fetch_add(1, Ordering::Relaxed);
        Proposal { metrics: self, is_done: false }
    }

    /// Counts a watch stream until the guard is dropped.
    pub(crate) fn watch_stream(self: &Arc<Self>) -> WatchStreamCount {
        self.watch_streams.fetch_add(1, Ordering::Relaxed);
        WatchStreamCount { metrics: Arc::clone(self), watchers: 0 }
    }

    /// Counts the bytes on a client's connection.
    pub(crate) fn counted<S: AsyncRead + AsyncWrite>(
        self: &Arc<Self>,
        connection: S,
    ) -> impl AsyncRead + AsyncWrite + use<S> {
        let (receiving, sending) = (Arc::clone(self), Arc::clone(self));
        let connection = InspectReader::new(connection, move |bytes| {
            receiving.received_size_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        });
        InspectWriter::new(connection, move |bytes| {
            sending.sent_size_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        })
    }
}

/// The guard of a pending proposal.
pub(crate) struct Proposal<'a> {
    metrics: &'a Metrics,
    is_done: bool,
}

impl Proposal<'_> {
    /// Marks the proposal as applied, whatever its result.
    pub(crate) fn done(mut self) {
        self.is_done = true;
    }
}

impl Drop for Proposal<'_> {
    fn drop(&mut self) {
        self.metrics.proposals_pending.fetch_sub(1, Ordering::Relaxed);
        if !self.is_done {
            self.metrics.proposals_failed.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The watchers of one stream.
pub(crate) struct WatchStreamCount {
    metrics: Arc<Metrics>,
    watchers: i64,
}

impl WatchStreamCount {
    /// Updates the count from a response. A rejected watcher's response is both created and
    /// cancelled.
    pub(crate) fn on_response(&mut self, created: bool, canceled: bool) {
        let change = i64::from(created) - i64::from(canceled);
        if change != 0 {
            self.watchers += change;
            self.metrics.watchers.fetch_add(change, Ordering::Relaxed);
        }
    }
}

impl Drop for WatchStreamCount {
    fn drop(&mut self) {
        self.metrics.watchers.fetch_sub(self.watchers, Ordering::Relaxed);
        self.metrics.watch_streams.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn metrics() -> Arc<Metrics> {
        let address = ([127, 0, 0, 1], 0).into();
        Arc::new(Metrics::new(&ServerConfig::alone(PathBuf::new(), address, address)))
    }

    /// etcd's alerts fire when a cluster is unstable, and when puts are about to be rejected.
    #[test]
    fn alerts_fire_when_they_should() {
        let address = ([127, 0, 0, 1], 0).into();
        let mut config = ServerConfig::alone(PathBuf::new(), address, address);
        config.limits.quota = 100;
        let metrics = Metrics::new(&config);
        for (size_bytes, in_use_bytes, expected) in [(95, 50, 145), (200, 100, 200)] {
            let space = Space { size_bytes, in_use_bytes };
            assert_eq!(metrics.size_bytes_max(space), expected);
        }
        for leader in [None, Some(1), Some(1), None, Some(1), Some(2)] {
            metrics.on_leader(leader.map(MemberId));
        }
        assert_eq!(metrics.leader_changes.load(Ordering::Relaxed), 3);
    }
}

//! What a server counts, under etcd's names, so that etcd's dashboards and alerts work with it.
//!
//! Invariants:
//! - every name, and every value of its labels, is there from the start: an alert on something that
//!   was never seen would be silent;
//! - counting is an atomic addition, and nothing waits for whoever reads.
//!
//! What it lacks: numbers that are about etcd's insides.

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
    activity::Activity,
    config::{MetricsDetail, ServerConfig},
};

/// What one server has counted since it began.
pub(crate) struct Metrics {
    pub(crate) calls: Calls,
    pub(crate) activity: Activity,
    pub(crate) operations: Operations,
    turns: TurnCounts,
    pub(crate) watch: Arc<WatchCounts>,
    peers: PeerMetrics,
    heartbeat_interval: Duration,
    began: SystemTime,
    /// Whose file system says how large the table can become.
    data_dir: PathBuf,
    /// What the table may take; 0: as much as there is.
    pub(crate) quota: u64,
    /// Who leads; 0: nobody.
    leader: AtomicU64,
    leader_changes: AtomicU64,
    proposals_pending: AtomicI64,
    proposals_failed: AtomicU64,
    journal_syncs: Histogram,
    checkpoints: Histogram,
    /// Those that failed, then the others.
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

    /// What the disk of the data directory has left.
    fn free_size_bytes(&self) -> u64 {
        crate::disk::free_bytes(&self.data_dir).unwrap_or(0)
    }

    /// How large the table's file can become: etcd's alerts compare this with its size. The quota is
    /// for what is in use, and free pages of the file are used before it grows.
    fn size_bytes_max(&self, space: Space) -> u64 {
        match self.quota {
            0 => space.size_bytes.saturating_add(self.free_size_bytes()),
            quota => quota.saturating_add(space.free_bytes()),
        }
    }

    /// Said after every turn of the core, which alone does so. As in etcd, a leader that was lost and
    /// is elected again counts, too.
    pub(crate) fn on_leader(&self, leader: Option<MemberId>) {
        let leader = leader.map_or(0, |leader| leader.0);
        if self.leader.load(Ordering::Relaxed) != leader {
            self.leader.store(leader, Ordering::Relaxed);
            self.leader_changes.fetch_add(u64::from(leader != 0), Ordering::Relaxed);
        }
    }

    /// The journal has written, and synced that.
    pub(crate) fn on_journal_synced(&self, took: Duration) {
        self.journal_syncs.count(took);
    }

    /// The table holds another checkpoint.
    pub(crate) fn on_checkpoint(&self, took: Duration) {
        self.checkpoints.count(took);
    }

    /// A client's range was answered, or refused.
    pub(crate) fn on_range(&self, took: Duration, is_done: bool) {
        self.ranges[usize::from(is_done)].count(took);
    }

    pub(crate) fn count_health(&self, is_healthy: bool) {
        self.health[usize::from(is_healthy)].fetch_add(1, Ordering::Relaxed);
    }

    /// A command is on its way, until this is dropped.
    pub(crate) fn proposal(&self) -> Proposal<'_> {
        self.proposals_pending.fetch_add(1, Ordering::Relaxed);
        Proposal { metrics: self, is_done: false }
    }

    /// A client watches, until this is dropped.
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

/// A command on its way.
pub(crate) struct Proposal<'a> {
    metrics: &'a Metrics,
    is_done: bool,
}

impl Proposal<'_> {
    /// It was applied, whatever came of it.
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
    /// Hears what the client is told. A watcher that is refused is created and cancelled at once.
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

    /// etcd's alerts fire when a cluster is unstable, and when puts are about to be refused.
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

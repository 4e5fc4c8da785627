//! Server metrics, with etcd's names so that etcd's dashboards and alerts work.
//!
//! Invariants:
//! - every metric and label value exists from the start, because an alert on a missing series never
//!   fires;
//! - recording never waits for a scrape.
//!
//! Metrics about etcd's internals are not provided.

mod calls;
mod certificates;
mod client_versions;
mod histogram;
mod integrity;
mod messages;
mod operations;
mod peers;
mod process;
mod recent;
mod registry;
mod turns;
mod watch;

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use kvraft_base::MemberId;
use kvraft_net::tls::TlsSettings;
use kvraft_raft::Status;
use kvraft_store::Space;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::{InspectReader, InspectWriter};

pub(crate) use self::{
    calls::Call,
    histogram::Histogram,
    messages::MessageCounter,
    operations::{Operations, ReadTimer},
    recent::RecentLatency,
    registry::{Labels, Registry},
    turns::{ApplyStep, TurnObserver},
    watch::{PendingEvents, WatchCounts},
};
use self::{calls::Calls, integrity::Integrity, peers::PeerMetrics, turns::TurnCounts};
use crate::{
    config::{AuthToken, MetricsDetail, ServerConfig},
    observe::{activity::Activity, slow_requests::SlowRequests},
};

/// The metrics of one server since it started.
pub(crate) struct Metrics {
    /// The metrics that are updated as events happen. The others are computed per scrape.
    registry: Registry,
    pub(crate) calls: Calls,
    pub(crate) activity: Activity,
    pub(crate) operations: Operations,
    pub(crate) integrity: Integrity,
    pub(crate) slow_requests: SlowRequests,
    /// The waiting times of the requests that the scheduler queued.
    pub(crate) queue_times: Histogram,
    pub(crate) queue_rejections: Counter,
    turns: TurnCounts,
    pub(crate) watch: Arc<WatchCounts>,
    peers: PeerMetrics,
    heartbeat_interval: Duration,
    /// The start time, since the Unix epoch.
    started_at: Duration,
    /// The data directory, whose free disk space limits the table's size.
    data_dir: PathBuf,
    /// The table's quota. 0 means unlimited.
    pub(crate) quota: u64,
    /// The leader's id, or 0.
    leader: AtomicU64,
    leader_changes: Counter,
    pub(crate) member_replacements: Counter,
    proposals_pending: Gauge,
    proposals_failed: Counter,
    journal_syncs: Histogram,
    recent_journal_syncs: RecentLatency,
    checkpoints: Histogram,
    /// Latencies of failed ranges, then of successful ones.
    ranges: [Histogram; 2],
    watch_streams: Gauge,
    watchers: Gauge,
    /// Failed health checks, then successful ones.
    health: [Counter; 2],
    received_size_bytes: Counter,
    sent_size_bytes: Counter,
    client_tls: TlsSettings,
    peer_tls: TlsSettings,
}

impl Metrics {
    pub(crate) fn new(config: &ServerConfig) -> Self {
        let mut r = Registry::default();
        // etcd's buckets: up to 8 seconds for the disk, and up to 52 seconds for ranges.
        let disk = || Histogram::doubling(Duration::from_millis(1), 14);
        let ranges = [(); 2].map(|()| Histogram::doubling(Duration::from_micros(100), 20));
        let labels = [false, true].map(|success| vec![("success", success.to_string())]);
        let series = labels.into_iter().zip(ranges.clone());
        r.family("etcd_server_range_duration_seconds", "Latency of range requests", series);
        register_settings(&mut r, config);
        Self {
            activity: Activity::new(),
            calls: Calls::new(&mut r, config.metrics == MetricsDetail::Extensive),
            operations: Operations::new(&mut r),
            integrity: Integrity::new(&mut r),
            slow_requests: SlowRequests::new(&mut r, config.slow_request_time),
            queue_times: r.add(
                "kvraft_queue_duration_seconds",
                "Time that queued requests waited for their fair share",
                disk(),
            ),
            queue_rejections: r.create(
                "kvraft_queue_rejections_total",
                "Requests rejected because the queue had reached limits.waiting-size",
            ),
            turns: TurnCounts::new(&mut r),
            watch: Arc::new(WatchCounts::new(&mut r)),
            peers: PeerMetrics::default(),
            heartbeat_interval: config.heartbeat_interval,
            started_at: crate::os::wall_time(),
            data_dir: config.data_dir.clone(),
            quota: config.limits.quota,
            leader: AtomicU64::new(0),
            leader_changes: r.create("etcd_server_leader_changes_seen_total", "Leader changes"),
            member_replacements: r.create(
                "kvraft_member_replacements_total",
                "Members that this server replaced as the leader, for auto-rejoin",
            ),
            proposals_pending: r.create("etcd_server_proposals_pending", "Proposals in flight"),
            proposals_failed: r.create("etcd_server_proposals_failed_total", "Failed proposals"),
            journal_syncs: r.add(
                "etcd_disk_wal_fsync_duration_seconds",
                "Latency of journal writes, including the sync",
                disk(),
            ),
            recent_journal_syncs: RecentLatency::default(),
            checkpoints: r.add(
                "etcd_disk_backend_commit_duration_seconds",
                "Latency of table checkpoints",
                disk(),
            ),
            ranges,
            watch_streams: r.create("etcd_debugging_mvcc_watch_stream_total", "Open watch streams"),
            watchers: r.create("etcd_debugging_mvcc_watcher_total", "Active watchers"),
            health: [
                r.create("etcd_server_health_failures", "Failed health checks"),
                r.create("etcd_server_health_success", "Successful health checks"),
            ],
            received_size_bytes: r.create(
                "etcd_network_client_grpc_received_bytes_total",
                "Bytes received from clients",
            ),
            sent_size_bytes: r
                .create("etcd_network_client_grpc_sent_bytes_total", "Bytes sent to clients"),
            client_tls: config.client_tls.clone(),
            peer_tls: config.peer_tls.clone(),
            registry: r,
        }
    }

    /// Encodes all metrics, including those that the caller has computed for this scrape.
    pub(crate) fn encode(&self, mut scrape: Registry, raft: &Status) -> String {
        self.calls.versions.collect(&mut scrape);
        self.peers.collect(&mut scrape, raft);
        self.integrity.collect(&mut scrape, raft);
        certificates::collect(&mut scrape, &self.client_tls, &self.peer_tls);
        let help = "Median of the last 9 journal syncs; 0 with fewer than 5 in 5 minutes";
        let median = self.recent_journal_syncs.median_seconds(Instant::now());
        scrape.gauge("kvraft_recent_sync_seconds", help, median);
        process::collect(&mut scrape, self.started_at);
        self.registry.encode() + &scrape.encode()
    }

    /// The free space on the data directory's disk.
    pub(crate) fn free_size_bytes(&self) -> u64 {
        crate::disk::free_bytes(&self.data_dir).unwrap_or(0)
    }

    /// The size limit of the database file, which etcd's alerts compare with the current file size.
    /// Free pages are added to the quota, because it covers only bytes in use and free pages are
    /// reused before the file grows.
    pub(crate) fn size_bytes_max(&self, space: Space) -> u64 {
        match self.quota {
            0 => space.size_bytes.saturating_add(self.free_size_bytes()),
            quota => quota.saturating_add(space.free_bytes()),
        }
    }

    /// Counts leader changes. Only the driver calls this, after each batch of inputs. As in etcd,
    /// re-electing the same leader after a time without one counts as a change.
    pub(crate) fn on_leader(&self, leader: Option<MemberId>) {
        let leader = leader.map_or(0, |leader| leader.0);
        if self.leader.load(Ordering::Relaxed) != leader {
            self.leader.store(leader, Ordering::Relaxed);
            self.leader_changes.inc_by(u64::from(leader != 0));
        }
    }

    pub(crate) fn on_journal_synced(&self, took: Duration) {
        self.journal_syncs.observe(took);
        self.recent_journal_syncs.observe(took);
    }

    pub(crate) fn on_checkpoint(&self, took: Duration) {
        self.checkpoints.observe(took);
    }

    /// Records the latency of a successful or failed range request.
    pub(crate) fn on_range(&self, took: Duration, is_done: bool) {
        self.ranges[usize::from(is_done)].observe(took);
    }

    pub(crate) fn count_health(&self, is_healthy: bool) {
        self.health[usize::from(is_healthy)].inc();
    }

    /// Counts a proposal as pending until the guard is dropped.
    pub(crate) fn proposal(&self) -> Proposal<'_> {
        self.proposals_pending.inc();
        Proposal { metrics: self, is_done: false }
    }

    /// Counts a watch stream until the guard is dropped.
    pub(crate) fn watch_stream(self: &Arc<Self>) -> WatchStreamCount {
        self.watch_streams.inc();
        WatchStreamCount { metrics: Arc::clone(self), watchers: 0 }
    }

    /// Counts the bytes on a client's connection.
    pub(crate) fn count_traffic<S: AsyncRead + AsyncWrite>(
        self: &Arc<Self>,
        connection: S,
    ) -> impl AsyncRead + AsyncWrite + use<S> {
        let receiving = Arc::clone(self);
        let sending = Arc::clone(self);
        let connection = InspectReader::new(connection, move |bytes| {
            receiving.received_size_bytes.inc_by(bytes.len() as u64);
        });
        InspectWriter::new(connection, move |bytes| {
            sending.sent_size_bytes.inc_by(bytes.len() as u64);
        })
    }
}

/// Registers the settings that alerts and `kvraft status` depend on.
fn register_settings(r: &mut Registry, config: &ServerConfig) {
    let priority = u32::from(config.leader_priority);
    r.gauge("kvraft_leader_priority", "The leader-priority setting", priority);
    let interval = config.heartbeat_interval.as_secs_f64();
    r.gauge("kvraft_heartbeat_interval_seconds", "The heartbeat-interval setting", interval);
    let reserve = config.limits.disk_reserve as f64;
    r.gauge("kvraft_disk_reserve_bytes", "The limits.disk-reserve setting", reserve);
    let is_set = config.auto_compaction.is_some();
    r.flag("kvraft_auto_compaction_enabled", "1 if auto-compaction is set", is_set);
    let lifetime = match &config.auth_token {
        AuthToken::Simple => config.auth_token_ttl,
        AuthToken::Jwt(jwt) => jwt.time_to_live,
    };
    r.gauge(
        "kvraft_token_ttl_seconds",
        "Lifetime of authentication tokens",
        lifetime.as_secs_f64(),
    );
}

/// Builds labels whose values are member ids, in hexadecimal.
pub(crate) fn id_labels<const N: usize>(labels: [(&'static str, MemberId); N]) -> Labels {
    labels.map(|(name, id)| (name, format!("{:x}", id.0))).into()
}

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
        self.metrics.proposals_pending.dec();
        if !self.is_done {
            self.metrics.proposals_failed.inc();
        }
    }
}

/// The watchers of one stream.
pub(crate) struct WatchStreamCount {
    metrics: Arc<Metrics>,
    watchers: i64,
}

impl WatchStreamCount {
    /// Updates the count from a response. For a rejected watcher, both `created` and `canceled` are
    /// set.
    pub(crate) fn on_response(&mut self, created: bool, canceled: bool) {
        let change = i64::from(created) - i64::from(canceled);
        if change != 0 {
            self.watchers += change;
            self.metrics.watchers.inc_by(change);
        }
    }
}

impl Drop for WatchStreamCount {
    fn drop(&mut self) {
        self.metrics.watchers.dec_by(self.watchers);
        self.metrics.watch_streams.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn metrics() -> Arc<Metrics> {
        let address = ([127, 0, 0, 1], 0).into();
        Arc::new(Metrics::new(&ServerConfig::alone(PathBuf::new(), address, address)))
    }

    /// The size limit and the leader change count behave as in etcd, whose alerts use them to
    /// detect a nearly full quota and an unstable cluster.
    #[test]
    fn size_limit_and_leader_changes_match_etcd() {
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
        assert_eq!(metrics.leader_changes.get(), 3);
    }
}

//! Renders all metrics for Prometheus.

use std::{collections::BTreeMap, sync::atomic::Ordering};

use kvraft_base::MemberId;
use kvraft_kv::{Alarm, AlarmKind};
use kvraft_raft::RoleName;

use super::{Metrics, process, text::Text};
use crate::{
    api::grpc::ETCD_VERSION,
    peers::{PeerCounts, PeerNet},
    runtime::{driver::ServerStatus, edge::ServerEdge},
};

/// Renders the `/metrics` page.
pub(crate) fn page(edge: &ServerEdge) -> String {
    let (metrics, snapshot) = (&edge.metrics, edge.board.snapshot());
    let mut text = Text::default();
    metrics.write_server(&mut text, &snapshot);
    metrics.write_store(&mut text, &snapshot, edge);
    metrics.write_disk(&mut text);
    metrics.write_clients(&mut text);
    metrics.turns.write(&mut text);
    metrics.watch.write(&mut text);
    metrics.operations.write(&mut text);
    metrics.peers.write(&mut text, &snapshot.raft);
    write_limits(&mut text, &snapshot);
    if let Some(peers) = edge.peers.get() {
        write_peers(&mut text, snapshot.raft.id, peers);
    }
    metrics.write_own(&mut text, &snapshot, edge.peers.get());
    metrics.calls.write(&mut text);
    process::write(&mut text, metrics.began);
    text.finish()
}

impl Metrics {
    fn write_server(&self, text: &mut Text, snapshot: &ServerStatus) {
        let raft = &snapshot.raft;
        let is_learner = raft.membership.members.learner(raft.id).is_some();
        for (name, help, is_so) in [
            (
                "etcd_server_has_leader",
                "Whether or not a leader exists. 1 is existence, 0 is not.",
                raft.leader.is_some(),
            ),
            (
                "etcd_server_is_leader",
                "Whether or not this member is a leader. 1 if is, 0 otherwise.",
                raft.role == RoleName::Leader,
            ),
            (
                "etcd_server_is_learner",
                "Whether or not this member is a learner. 1 if is, 0 otherwise.",
                is_learner,
            ),
        ] {
            text.gauge(name, help, u8::from(is_so));
        }
        let changes = self.leader_changes.load(Ordering::Relaxed);
        let help = "The number of leader changes seen.";
        text.counter("etcd_server_leader_changes_seen_total", help, changes);
        let help = "The total number of consensus proposals committed.";
        text.gauge("etcd_server_proposals_committed_total", help, raft.commit.0);
        let help = "The total number of consensus proposals applied.";
        text.gauge("etcd_server_proposals_applied_total", help, raft.applied.0);
        let help = "The current number of pending proposals to commit.";
        let pending = self.proposals_pending.load(Ordering::Relaxed);
        text.gauge("etcd_server_proposals_pending", help, pending);
        let help = "The total number of failed proposals seen.";
        let failed = self.proposals_failed.load(Ordering::Relaxed);
        text.counter("etcd_server_proposals_failed_total", help, failed);
        let [failures, successes] = &self.health;
        for (name, help, count) in [
            ("etcd_server_health_failures", "The total number of failed health checks", failures),
            (
                "etcd_server_health_success",
                "The total number of successful health checks",
                successes,
            ),
        ] {
            text.counter(name, help, count.load(Ordering::Relaxed));
        }
        write_names(text, raft.id);
    }

    fn write_store(&self, text: &mut Text, snapshot: &ServerStatus, edge: &ServerEdge) {
        let space = edge.board.space();
        let help = "Total size of the underlying database physically allocated in bytes.";
        text.gauge("etcd_mvcc_db_total_size_in_bytes", help, space.size_bytes);
        // The name before etcd 3.4, which popular dashboards still use.
        text.gauge("etcd_debugging_mvcc_db_total_size_in_bytes", help, space.size_bytes);
        let help = "Total size of the underlying database logically in use in bytes.";
        text.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", help, space.in_use_bytes);
        let help = "Current backend storage quota size in bytes.";
        text.gauge("etcd_server_quota_backend_bytes", help, self.size_bytes_max(space));
        let done = snapshot.operation_counts;
        for (name, what, count) in [
            ("etcd_mvcc_put_total", "puts", done.puts),
            ("etcd_mvcc_delete_total", "deletes", done.deletes),
            ("etcd_mvcc_txn_total", "txns", done.txns),
            ("etcd_mvcc_range_total", "ranges", done.ranges),
        ] {
            text.counter(name, &format!("Total number of {what} seen by this member."), count);
        }
        text.counter("etcd_debugging_lease_granted_total", "Leases granted.", done.lease_grants);
        let help = "Number of changes of users and roles.";
        text.gauge("etcd_debugging_auth_revision", help, edge.board.auth_status().revision);
        let gauge = |count: &std::sync::atomic::AtomicI64| count.load(Ordering::Relaxed);
        let key_count = i64::try_from(snapshot.key_count).unwrap_or(i64::MAX);
        for (name, help, value) in [
            ("keys_total", "Total number of keys.", key_count),
            ("current_revision", "The current revision of store.", snapshot.revision),
            (
                "compact_revision",
                "The revision of the last compaction in store.",
                snapshot.compacted,
            ),
            ("watcher_total", "Total number of watchers.", gauge(&self.watchers)),
            ("watch_stream_total", "Total number of watch streams.", gauge(&self.watch_streams)),
        ] {
            text.gauge(&format!("etcd_debugging_mvcc_{name}"), help, value);
        }
    }

    fn write_disk(&self, text: &mut Text) {
        for (name, help, of) in [
            (
                "etcd_disk_wal_fsync_duration_seconds",
                "The latency distributions of fsync called by WAL.",
                &self.journal_syncs,
            ),
            (
                "etcd_disk_backend_commit_duration_seconds",
                "The latency distributions of commit called by backend.",
                &self.checkpoints,
            ),
        ] {
            text.head(name, "histogram", help);
            text.histogram(name, &[], of);
        }
    }

    fn write_clients(&self, text: &mut Text) {
        let received = self.received_size_bytes.load(Ordering::Relaxed);
        let help = "The total number of bytes received from grpc clients.";
        text.counter("etcd_network_client_grpc_received_bytes_total", help, received);
        let sent = self.sent_size_bytes.load(Ordering::Relaxed);
        let help = "The total number of bytes sent to grpc clients.";
        text.counter("etcd_network_client_grpc_sent_bytes_total", help, sent);
        let name = "etcd_server_range_duration_seconds";
        text.head(name, "histogram", "How long ranges take, from their arrival to their answer.");
        for (success, times) in ["false", "true"].iter().zip(&self.ranges) {
            text.histogram(name, &[("success", success)], times);
        }
    }
}

fn write_limits(text: &mut Text, status: &ServerStatus) {
    let help = "The cluster's limit on the size of a write request.";
    text.gauge("kvraft_max_request_bytes", help, status.limits.size_bytes_max);
    let help = "The cluster's limit on the operations in a transaction branch.";
    text.gauge("kvraft_max_txn_ops", help, status.limits.txn_ops_max);
    let name = "etcd_debugging_server_alarms";
    text.head(name, "gauge", "1 while an alarm of this type names this member.");
    let own = AlarmKind::ALL.map(|kind| (Alarm { member: status.raft.id, kind }, 0));
    let mut alarms = BTreeMap::from(own);
    alarms.extend(status.alarms().into_iter().map(|alarm| (alarm, 1)));
    for (Alarm { member, kind }, value) in alarms {
        let id = format!("{:x}", member.0);
        text.sample(name, &[("alarm_type", kind.name()), ("server_id", &id)], value);
    }
}

/// Writes the metrics whose information is only in labels.
fn write_names(text: &mut Text, me: MemberId) {
    let minor = ETCD_VERSION.rsplit_once('.').map_or(ETCD_VERSION, |(minor, _)| minor);
    for (name, help, label, value) in [
        (
            "etcd_server_id",
            "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.",
            "server_id",
            format!("{:x}", me.0),
        ),
        (
            "etcd_server_version",
            "Which version is running. 1 for 'server_version' label with current version.",
            "server_version",
            ETCD_VERSION.to_owned(),
        ),
        (
            "etcd_cluster_version",
            "Which version is running. 1 for 'cluster_version' label with current cluster version",
            "cluster_version",
            minor.to_owned(),
        ),
    ] {
        text.head(name, "gauge", help);
        text.sample(name, &[(label, &value)], 1);
    }
}

/// Selects one counter of a peer.
type PeerCount = fn(&PeerCounts) -> u64;

fn write_peers(text: &mut Text, me: MemberId, peers: &PeerNet) {
    let counts: BTreeMap<_, _> =
        peers.counts().into_iter().map(|(id, counts)| (format!("{:x}", id.0), counts)).collect();
    let me = format!("{:x}", me.0);
    let columns: [(&str, &str, &str, PeerCount); 4] = [
        ("sent_bytes_total", "The total number of bytes sent to peers.", "To", |it| it.bytes_sent),
        ("received_bytes_total", "The total number of bytes received from peers.", "From", |it| {
            it.bytes_received
        }),
        ("sent_failures_total", "The total number of send failures from peers.", "To", |it| {
            it.frames_dropped
        }),
        (
            "received_failures_total",
            "Frames from a peer that were invalid or found no room.",
            "From",
            |it| it.bad_frames + it.frames_refused,
        ),
    ];
    for (name, help, label, of) in columns {
        let name = format!("etcd_network_peer_{name}");
        text.head(&name, "counter", help);
        for (peer, counts) in &counts {
            text.sample(&name, &[(label, peer)], of(counts));
        }
    }
    let name = "etcd_network_active_peers";
    text.head(name, "gauge", "The current number of active peer connections.");
    for (peer, counts) in &counts {
        text.sample(name, &[("Local", &me), ("Remote", peer)], u8::from(counts.connected));
    }
    let name = "etcd_network_peer_round_trip_time_seconds";
    text.head(name, "histogram", "Round-Trip-Time histogram between peers");
    peers.each_round_trip(|peer, times| {
        text.histogram(name, &[("To", &format!("{:x}", peer.0))], times);
    });
}

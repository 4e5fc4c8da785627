//! The `/metrics` page, and the metrics that are computed from the server's status per scrape.
//!
//! Metrics that etcd lacks start with `kvraft_`. They use etcd's labels, so that queries can join
//! them with etcd's metrics.

use std::{collections::BTreeMap, sync::atomic::Ordering};

use kvraft_base::MemberId;
use kvraft_kv::{Alarm, AlarmKind, Versions};
use kvraft_raft::{RoleName, Status};
use prometheus_client::metrics::{counter::ConstCounter, gauge::ConstGauge};

use crate::{
    api::services::ETCD_VERSION,
    observe::{
        audit,
        metrics::{Registry, id_labels},
    },
    peers::{PeerCounts, PeerNet},
    runtime::{driver::ServerStatus, edge::ServerEdge},
};

/// Renders the `/metrics` page, including the metrics that are already in `scrape`.
pub(crate) fn page(edge: &ServerEdge, mut scrape: Registry) -> String {
    let status = edge.status_cache.snapshot();
    collect_identity(&mut scrape, status.raft.id);
    collect_versions(&mut scrape, &status, edge);
    collect_raft(&mut scrape, &status.raft);
    collect_store(&mut scrape, &status, edge);
    collect_health(&mut scrape, &status);
    collect_permissions(&mut scrape, edge);
    audit::collect(edge.audit.get().map(AsRef::as_ref), &mut scrape);
    edge.memory.collect(&mut scrape);
    if let Some(peers) = edge.peers.get() {
        collect_peers(&mut scrape, status.raft.id, peers);
    }
    edge.metrics.encode(scrape, &status.raft)
}

/// Adds the server id and version metrics. Their value is always 1, and a label holds the data.
fn collect_identity(r: &mut Registry, me: MemberId) {
    let minor = ETCD_VERSION.rsplit_once('.').map_or(ETCD_VERSION, |(minor, _)| minor);
    for (label, what, value) in [
        ("server_id", "this member's id, in hexadecimal", format!("{:x}", me.0)),
        ("server_version", "the etcd version whose API is served", ETCD_VERSION.to_owned()),
        ("cluster_version", "the major and minor version of that API", minor.to_owned()),
    ] {
        let series = [(vec![(label, value)], ConstGauge::new(1))];
        r.family(&format!("etcd_{label}"), &format!("Always 1. The label holds {what}"), series);
    }
}

fn collect_versions(r: &mut Registry, status: &ServerStatus, edge: &ServerEdge) {
    let help = "The cluster version that this member has applied";
    r.gauge("kvraft_cluster_version", help, u64::from(status.cluster_version));
    let help = "The setting hold-cluster-version, or 0 without a hold";
    let held = edge.version_hold.version().unwrap_or(0);
    r.gauge("kvraft_cluster_version_hold", help, u64::from(held));
    let help = "The newest cluster version that this build supports";
    r.gauge("kvraft_cluster_version_supported", help, u64::from(Versions::OF_BUILD.newest));
}

fn collect_raft(r: &mut Registry, raft: &Status) {
    let is_leader = raft.role == RoleName::Leader;
    let is_learner = raft.membership.members.learner(raft.id).is_some();
    r.flag("etcd_server_has_leader", "1 if this member knows a leader", raft.leader.is_some());
    r.flag("etcd_server_is_leader", "1 if this member is the leader", is_leader);
    r.flag("etcd_server_is_learner", "1 if this member is a learner", is_learner);
    let help = "1 if a part of the log was lost, until the other servers have repaired it";
    r.flag("kvraft_log_incomplete", help, raft.log_incomplete);
    r.gauge("etcd_server_proposals_committed_total", "The commit index", raft.commit.0);
    r.gauge("etcd_server_proposals_applied_total", "The applied index", raft.applied.0);
    let last = raft.last.index.0;
    let unsynced = last.saturating_sub(raft.durable.0);
    r.gauge("kvraft_unsynced_entries", "Log entries that are not yet durable", unsynced);
    let unapplied = raft.commit.0.saturating_sub(raft.applied.0);
    r.gauge("kvraft_unapplied_entries", "Committed entries that are not yet applied", unapplied);
    let retained = last.saturating_sub(raft.released.index.0);
    r.gauge("kvraft_journal_entries", "Entries in the journal", retained);
    let lag = raft.peers.iter().map(|peer| {
        (id_labels([("To", peer.id)]), ConstGauge::new(last.saturating_sub(peer.matched.0)))
    });
    r.family("kvraft_follower_behind_entries", "Replication lag, reported by the leader", lag);
}

fn collect_store(r: &mut Registry, status: &ServerStatus, edge: &ServerEdge) {
    let space = edge.status_cache.space();
    // The second name is from before etcd 3.4, and popular dashboards still use it.
    for name in ["etcd_mvcc_db_total_size_in_bytes", "etcd_debugging_mvcc_db_total_size_in_bytes"] {
        r.gauge(name, "Size of the table, including its record segments", space.size_bytes);
    }
    r.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Table bytes in use", space.in_use_bytes);
    let size_max = edge.metrics.size_bytes_max(space);
    let help = "Size that the table can reach within its quota or, without one, on its disk";
    r.gauge("etcd_server_quota_backend_bytes", help, size_max);
    let free = edge.metrics.free_size_bytes();
    r.gauge("kvraft_disk_free_bytes", "Free space on the data directory's disk", free);
    let counts = status.operation_counts;
    r.counter("etcd_mvcc_put_total", "Puts executed by this member", counts.puts);
    r.counter("etcd_mvcc_delete_total", "Deletes executed by this member", counts.deletes);
    r.counter("etcd_mvcc_txn_total", "Transactions executed by this member", counts.txns);
    r.counter("etcd_mvcc_range_total", "Ranges executed by this member", counts.ranges);
    r.counter("etcd_debugging_lease_granted_total", "Leases granted", counts.lease_grants);
    let auth_revision = edge.gate.get().applied_auth_status().revision;
    r.gauge("etcd_debugging_auth_revision", "Changes to users and roles", auth_revision);
    r.gauge("etcd_debugging_mvcc_keys_total", "Keys in the store", status.key_count);
    r.gauge("etcd_debugging_mvcc_current_revision", "The current revision", status.revision);
    r.gauge("etcd_debugging_mvcc_compact_revision", "The compacted revision", status.compacted);
    let help = "The cluster's limit on the size of a write request";
    r.gauge("kvraft_max_request_bytes", help, status.limits.size_bytes_max as u64);
    let help = "The cluster's limit on the operations in a transaction branch";
    r.gauge("kvraft_max_txn_ops", help, status.limits.txn_ops_max as u64);
}

fn collect_health(r: &mut Registry, status: &ServerStatus) {
    let me = status.raft.id;
    let help =
        "1 if this server is below its disk reserve, or its quota makes the cluster reject puts";
    let is_full = status.condition.is_disk_low || status.out_of_space.contains(&me);
    r.flag("kvraft_disk_nearly_full", help, is_full);
    let help = "1 if this server makes no progress. The log and /readyz name the cause";
    r.flag("kvraft_stalled", help, status.condition.stall.is_some());
    // This member's series exist even while it has no alarm.
    let mut alarms = BTreeMap::from(AlarmKind::ALL.map(|kind| (Alarm { member: me, kind }, 0)));
    alarms.extend(status.alarms().into_iter().map(|alarm| (alarm, 1)));
    let alarms = alarms.into_iter().map(|(Alarm { member, kind }, value)| {
        let id = ("server_id", format!("{:x}", member.0));
        (vec![("alarm_type", kind.name().to_owned()), id], ConstGauge::new(value))
    });
    r.family("etcd_debugging_server_alarms", "1 while this member has this alarm", alarms);
}

fn collect_permissions(r: &mut Registry, edge: &ServerEdge) {
    let status = edge.gate.auth_status();
    let help = "1 while this server cannot check permissions, and serves only probes and status";
    r.flag("kvraft_permissions_unknown", help, status.is_none());
    let is_disabled = status.is_some_and(|status| !status.enabled);
    let help = "1 if this server has a root password, but authentication is disabled";
    let has_password = edge.has_root_password.load(Ordering::Relaxed);
    r.flag("kvraft_root_password_ignored", help, has_password && is_disabled);
}

fn collect_peers(r: &mut Registry, me: MemberId, peers: &PeerNet) {
    let counts = peers.counts();
    let mut counter = |name, help, label, value: fn(&PeerCounts) -> u64| {
        let series = counts.iter().map(|(id, it)| (id_labels([(label, *id)]), value(it)));
        r.family(name, help, series.map(|(labels, value)| (labels, ConstCounter::new(value))));
    };
    counter("kvraft_peer_connects_total", "Connections made to a peer", "To", |it| it.connects);
    counter("etcd_network_peer_sent_bytes_total", "Bytes sent to a peer", "To", |it| it.bytes_sent);
    let help = "Bytes received from a peer";
    counter("etcd_network_peer_received_bytes_total", help, "From", |it| it.bytes_received);
    let help = "Frames for a peer that were dropped";
    counter("etcd_network_peer_sent_failures_total", help, "To", |it| it.frames_dropped);
    let help = "Frames from a peer that were invalid, or dropped because a queue was full";
    let failures = |it: &PeerCounts| it.bad_frames + it.frames_refused;
    counter("etcd_network_peer_received_failures_total", help, "From", failures);
    let active = counts.iter().map(|(id, it)| {
        (id_labels([("Local", me), ("Remote", *id)]), ConstGauge::new(u64::from(it.connected)))
    });
    r.family("etcd_network_active_peers", "1 while a peer is connected", active);
    let queued = counts.iter().map(|(id, it)| {
        let size_bytes = it.control_bytes_waiting + it.bulk_bytes_waiting;
        (id_labels([("To", *id)]), ConstGauge::new(size_bytes))
    });
    r.family("kvraft_peer_waiting_bytes", "Bytes queued for a peer", queued);
    let times = peers.round_trips().into_iter().map(|(id, it)| (id_labels([("To", id)]), it));
    r.family("etcd_network_peer_round_trip_time_seconds", "Round-trip time to a peer", times);
    let medians = peers.recent_round_trips().into_iter();
    let medians = medians.map(|(id, it)| (id_labels([("To", id)]), ConstGauge::new(it)));
    let help = "Median of the last 9 round trips to a peer; 0 with fewer than 5 in 5 minutes";
    r.family("kvraft_recent_round_trip_seconds", help, medians);
}

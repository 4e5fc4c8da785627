//! Tests that etcd's metrics reflect the cluster's activity.

use std::time::Duration;

use futures::stream;
use kvraft_proto::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, SnapshotRequest,
    alarm_request::AlarmAction, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient, watch_client::WatchClient,
};
use kvraft_server::ServerConfig;

use crate::{
    apply, bounded_test, channel, cluster_configs, http_get, leader_of, put_request, range_request,
    run, run_all, soon, start_single, stop_all, until, watch_request,
};

/// Returns the sum of the samples that start with `prefix`.
async fn sum(config: &ServerConfig, prefix: &str) -> u64 {
    let page = http_get(config.listen_client, "/metrics").await;
    let samples: Vec<_> = page.lines().filter(|line| line.starts_with(prefix)).collect();
    assert!(!samples.is_empty(), "{prefix} is missing");
    samples.iter().map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

async fn wait_for(config: &ServerConfig, prefix: &str, is_expected: impl Fn(u64) -> bool) {
    // Time out before the test does, so that the failure message names the metric.
    let reached = until(async || is_expected(sum(config, prefix).await));
    assert!(tokio::time::timeout(crate::TEST_TIME_MAX / 2, reached).await.is_ok(), "{prefix}");
}

fn put(size_bytes: usize) -> PutRequest {
    put_request("k", vec![7; size_bytes])
}

#[apply(bounded_test)]
async fn client_operations_are_counted() {
    let (server, config, _directory) = start_single(|_| {}).await;
    let mut kv = KvClient::new(channel(&config));
    let mut leases = LeaseClient::new(channel(&config));
    let mut maintenance = MaintenanceClient::new(channel(&config));

    leases.lease_grant(LeaseGrantRequest { id: 1, ttl: 1 }).await.unwrap();
    leases.lease_grant(LeaseGrantRequest { id: 2, ttl: 1000 }).await.unwrap();
    let renewals = stream::iter([LeaseKeepAliveRequest { id: 2 }; 3]);
    let mut renewed = leases.lease_keep_alive(renewals).await.unwrap().into_inner();
    while renewed.message().await.unwrap().is_some() {}
    leases.lease_revoke(LeaseRevokeRequest { id: 2 }).await.unwrap();

    for _ in 0..4 {
        kv.put(put(1000)).await.unwrap();
    }
    let create = watch_request("k", 1);
    let watch = WatchClient::new(channel(&config)).watch(stream::iter([create])).await;
    wait_for(&config, "etcd_debugging_mvcc_events_total", |count| count == 4).await;
    drop(watch);

    kv.compact(CompactionRequest { revision: 5, physical: true }).await.unwrap();
    maintenance.defragment(DefragmentRequest {}).await.unwrap();
    let mut backup = maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    while backup.message().await.unwrap().is_some() {}
    let action = AlarmAction::Activate.into();
    let alarm = AlarmType::Nospace.into();
    maintenance.alarm(AlarmRequest { action, alarm, member_id: 10 }).await.unwrap();

    for (prefix, expected) in [
        ("etcd_debugging_lease_granted_total", 2),
        ("etcd_debugging_lease_renewed_total", 3),
        ("etcd_debugging_lease_revoked_total", 2),
        ("etcd_debugging_server_lease_expired_total", 1),
        ("etcd_debugging_mvcc_db_compaction_keys_total", 3),
        ("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count", 1),
        ("etcd_debugging_mvcc_pending_events_total", 0),
        ("etcd_debugging_mvcc_slow_watcher_total", 0),
        ("etcd_disk_backend_defrag_duration_seconds_count", 1),
        ("etcd_disk_backend_snapshot_duration_seconds_count", 1),
        ("etcd_disk_defrag_inflight", 0),
        ("etcd_debugging_server_alarms{alarm_type=\"NOSPACE\",server_id=\"a\"}", 1),
        ("grpc_server_msg_received_total{grpc_method=\"LeaseKeepAlive\"", 3),
        ("grpc_server_msg_sent_total{grpc_method=\"LeaseKeepAlive\"", 3),
        ("grpc_server_msg_received_total{grpc_method=\"Put\"", 4),
        ("grpc_server_msg_sent_total{grpc_method=\"Put\"", 4),
    ] {
        wait_for(&config, prefix, |count| count == expected).await;
    }
    assert!(sum(&config, "etcd_disk_wal_write_bytes_total").await > 4000);
    server.stop().await;
}

#[apply(bounded_test)]
async fn lost_peers_snapshots_and_failed_reads_are_counted() {
    let directory = tempfile::tempdir().unwrap();
    let mut configs = cluster_configs(directory.path(), 3);
    for config in &mut configs {
        config.request_timeout = Some(Duration::from_secs(1));
        config.limits.retained_entries = 0;
        config.limits.journal_segment_size = 4 << 10;
        config.limits.checkpoint_size = 4 << 10;
        config.limits.log_window_size = 16 << 10;
    }
    let mut servers = run_all(&configs).await;
    let mut kv = KvClient::new(channel(&configs[0]));
    // Write through every member, so that all are connected and have data before one stops.
    for config in &configs {
        soon(async || KvClient::new(channel(config)).put(put(1)).await.ok()).await;
    }
    servers.pop().unwrap().stop().await;
    wait_for(&configs[0], "etcd_network_disconnected_peers_total", |count| count > 0).await;
    for _ in 0..50 {
        soon(async || kv.put(put(4 << 10)).await.ok()).await;
    }
    for config in &configs[..2] {
        wait_for(config, "kvraft_journal_entries", |count| count < 40).await;
    }

    servers.push(run(&configs[2]).await);
    wait_for(&configs[2], "etcd_network_snapshot_receive_success", |count| count > 0).await;
    let sent = async |at: usize| sum(&configs[at], "etcd_network_snapshot_send_success").await;
    until(async || sent(0).await + sent(1).await > 0).await;
    let leader = &configs[leader_of(&servers).await];
    wait_for(leader, "etcd_network_snapshot_send_inflights_total", |count| count == 0).await;

    stop_all(servers.split_off(1)).await;
    let failed = sum(&configs[0], "etcd_server_read_indexes_failed_total").await;
    kv.range(range_request("k")).await.unwrap_err();
    wait_for(&configs[0], "etcd_server_read_indexes_failed_total", |count| count > failed).await;
    servers.remove(0).stop().await;
}

//! Tests of a data directory that other programs change under a running server.

use std::{fs, path::Path, sync::Arc};

use kvraft_proto::etcdserverpb::{
    DefragmentRequest, kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use kvraft_replica::Fatal;
use kvraft_server::{FLIGHT_DIRECTORY, flight_files};

use crate::{
    apply, bounded_test, channel, cluster_configs, http_get, put_request, range_request, run,
    run_all, single_config, soon, start_single, stop_all, until,
};

#[apply(bounded_test)]
async fn server_stops_when_its_path_leads_elsewhere() {
    let directory = tempfile::tempdir().unwrap();
    let config = single_config(directory.path());
    let (sender, mut fatals) = tokio::sync::mpsc::unbounded_channel();
    let on_fatal = move |fatal: &Fatal| drop(sender.send(fatal.to_string()));
    let server = crate::try_start(config.clone(), Some(Arc::new(on_fatal))).await.unwrap();
    fs::rename(&config.data_dir, directory.path().join("hidden")).unwrap();
    fs::create_dir(&config.data_dir).unwrap();
    let fatal = fatals.recv().await.unwrap();
    assert!(fatal.contains("no longer leads to the directory"), "{fatal}");
    server.stop().await;
}

#[apply(bounded_test)]
async fn recording_continues_after_its_folder_is_deleted() {
    let (server, config, _directory) = start_single(|it| it.flight_recorder = 1 << 20).await;
    let flight = config.data_dir.join(FLIGHT_DIRECTORY);
    let newest = |path: &Path| flight_files(path).ok()?.last().map(|(number, _)| *number);
    let mut kv = KvClient::new(channel(&config));
    let first = soon(async || newest(&flight)).await;
    fs::remove_dir_all(&flight).unwrap();
    // Continue until the ring has also evicted the deleted file.
    until(async || {
        drop(kv.put(put_request("k", vec![7; 1000])).await);
        newest(&flight) > Some(first + 5)
    })
    .await;
    server.stop().await;
}

/// The start after the damage must raise the counter, since the process that found it has ended.
#[apply(bounded_test)]
async fn damage_found_at_a_start_is_counted() {
    let (server, config, _directory) = start_single(|_| {}).await;
    let mut kv = KvClient::new(channel(&config));
    soon(async || kv.put(put_request("k", "v")).await.ok()).await;
    server.stop().await;
    fs::write(config.data_dir.join("table"), vec![7; 8192]).unwrap();
    let server = run(&config).await;
    let page = http_get(config.listen_client, "/metrics").await;
    assert!(page.contains("kvraft_damage_found_total{part=\"table\"} 1"), "{page}");
    assert_eq!(soon(async || kv.range(range_request("k")).await.ok()).await.get_ref().count, 1);
    server.stop().await;
}

/// The table holds the users, so an empty one would make authentication look disabled.
#[apply(bounded_test)]
async fn server_without_its_table_permits_no_administration() {
    let directory = tempfile::tempdir().unwrap();
    let mut configs = cluster_configs(directory.path(), 2);
    let limits = &mut configs[0].limits;
    limits.retained_entries = 0;
    limits.journal_segment_size = 4 << 10;
    limits.checkpoint_size = 4 << 10;
    let servers = run_all(&configs).await;
    let config = &configs[0];
    let segments = fs::read_dir(config.data_dir.join("journal")).unwrap();
    let first = segments.map(|entry| entry.unwrap().path()).min().unwrap();
    let mut kv = KvClient::new(channel(config));
    let mut put_count = 0;
    until(async || {
        put_count += u32::from(kv.put(put_request("k", vec![7; 5_000])).await.is_ok());
        put_count > 10 && !first.exists()
    })
    .await;
    stop_all(servers).await;
    fs::remove_file(config.data_dir.join("table")).unwrap();
    let server = run(config).await;
    let refused = MaintenanceClient::new(channel(config)).defragment(DefragmentRequest {}).await;
    assert!(refused.unwrap_err().message().contains("has lost its state"));
    server.stop().await;
}

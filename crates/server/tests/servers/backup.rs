//! Tests `Maintenance.Snapshot`, as used by `etcdctl` and `kvraft backup`.

use std::os::unix::fs::FileExt as _;

use kvraft_backup::{EtcdFile, NewCluster, RestoreOptions, restore, verify};
use kvraft_base::{Disk as _, MemberId, Members};
use kvraft_proto::etcdserverpb::{
    HashKvRequest, SnapshotRequest, kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use kvraft_server::{RealDisk, Server, ServerConfig};
use kvraft_wait::soon;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;
use tonic::{Code, transport::Channel};

use super::{
    TEST_TIME_MAX, apply, bounded_test, channel, put_request, simulated_test, start_single,
};

type Maintenance = MaintenanceClient<Channel>;

async fn start(
    change: impl FnOnce(&mut ServerConfig),
) -> (Server, KvClient<Channel>, Maintenance, TempDir) {
    let (server, config, directory) = start_single(change).await;
    let channel = channel(&config);
    (server, KvClient::new(channel.clone()), MaintenanceClient::new(channel), directory)
}

async fn fill(kv: &mut KvClient<Channel>, size_mib: u32) {
    for _ in 0..size_mib {
        kv.put(put_request("large", vec![7; 1 << 20])).await.unwrap();
    }
}

/// The chunks match etcd's format, and the restored data has the server's hash.
#[apply(bounded_test)]
async fn snapshot_restores_to_the_same_hash() {
    // Make periodic checkpoints so rare that the test times out if the backup waits for one.
    let set = |config: &mut ServerConfig| config.limits.checkpoint_interval = 10 * TEST_TIME_MAX;
    let (server, mut kv, mut maintenance, directory) = start(set).await;
    for number in 0..100 {
        kv.put(put_request(&format!("k{number}"), vec![7; 1000])).await.unwrap();
    }
    let hash = maintenance.hash_kv(HashKvRequest { revision: 0 }).await.unwrap().into_inner().hash;
    let mut parts = maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    let mut blobs = Vec::new();
    while let Some(part) = parts.message().await.unwrap() {
        assert_eq!(part.version, "3.6.0");
        blobs.push((part.blob, part.remaining_bytes));
    }
    let (sum, remaining) = blobs.pop().unwrap();
    let bytes: Vec<u8> = blobs.iter().flat_map(|(blob, _)| blob.to_vec()).collect();
    assert_eq!((&sum[..], remaining), (&Sha256::digest(&bytes)[..], 0));
    assert_eq!(blobs[0].0.len(), 28 << 10);
    assert_eq!(blobs[0].1, (bytes.len() - (28 << 10)) as u64);
    let left = std::fs::read_dir(directory.path().join("data")).unwrap();
    let is_backup = |name: std::ffi::OsString| name.to_string_lossy().starts_with("backup");
    assert!(!left.into_iter().any(|entry| is_backup(entry.unwrap().file_name())));
    server.stop().await;

    std::fs::write(directory.path().join("saved"), [&bytes[..], &sum].concat()).unwrap();
    let saved = RealDisk::inspect(directory.path()).unwrap().open("saved").unwrap();
    let members = Members::new([MemberId(1)]).unwrap();
    let new = NewCluster { token: "new".into(), member: MemberId(1), members, directory: 1 };
    let disk = RealDisk::open(&directory.path().join("new")).unwrap();
    let file = EtcdFile::open(&*saved).unwrap();
    let restored = restore(&disk, &file, &new, RestoreOptions::default(), &mut |_| true).unwrap();
    assert_eq!(verify(&disk, &restored).unwrap().hash, hash);
}

/// Values are first read while the file is being sent, so damage must end the stream with an error.
#[apply(bounded_test)]
async fn damaged_record_fails_the_snapshot_before_its_checksum() {
    let (server, config, _directory) = start_single(|_| {}).await;
    let mut maintenance = MaintenanceClient::new(channel(&config));
    let mut kv = KvClient::new(channel(&config));
    // A download causes a checkpoint, which uses segments once the cluster version is stored.
    let path = soon(async || {
        fill(&mut kv, 1).await;
        let mut parts = maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
        while parts.message().await.unwrap().is_some() {}
        let segments = std::fs::read_dir(config.data_dir.join("records")).ok()?;
        let mut paths = segments.map(|segment| segment.unwrap().path());
        paths.find(|path| path.metadata().is_ok_and(|file| file.len() >= 4 << 20))
    })
    .await;
    let segment = std::fs::File::options().write(true).open(path).unwrap();
    segment.write_all_at(b"damage", 7 << 19).unwrap();

    let mut parts = maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    let mut received_count = 0;
    while let Ok(part) = parts.message().await {
        assert!(part.expect("the stream ends with an error").remaining_bytes > 0);
        received_count += 1;
    }
    assert!(received_count > 0);
    server.stop().await;
}

async fn assert_complete_snapshot(mut maintenance: Maintenance) {
    let mut parts = maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    let mut sum = Sha256::new();
    let mut last = Vec::new();
    while let Some(part) = parts.message().await.unwrap() {
        sum.update(std::mem::replace(&mut last, part.blob.to_vec()));
    }
    assert_eq!(last, sum.finalize()[..]);
}

/// Concurrent backups are all complete, although only two are sent at a time.
#[apply(bounded_test)]
async fn concurrent_snapshots_are_complete() {
    let (server, mut kv, maintenance, _directory) = start(|_| {}).await;
    fill(&mut kv, 3).await;
    let save = || assert_complete_snapshot(maintenance.clone());
    // Abandoned backups do not block the others.
    let abandoned = maintenance.clone().snapshot(SnapshotRequest {}).await.unwrap();
    let unread = maintenance.clone().snapshot(SnapshotRequest {}).await.unwrap();
    drop((abandoned, unread));
    futures::join!(save(), save(), save(), save());
    server.stop().await;
}

#[apply(simulated_test)]
async fn stalled_client_is_aborted_when_another_waits() {
    let (server, mut kv, _, _directory) = start(|_| {}).await;
    for key in ["a", "b"] {
        kv.put(put_request(key, vec![7; 1 << 20])).await.unwrap();
    }
    let endpoint = Channel::from_shared(format!("http://{}", server.local_addr())).unwrap();
    let endpoint = endpoint.initial_stream_window_size(64 << 10);
    let begin = async || {
        let mut maintenance = MaintenanceClient::new(endpoint.connect_lazy());
        let mut parts = maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
        tokio::time::timeout(TEST_TIME_MAX, parts.message()).await.unwrap().unwrap();
        parts
    };
    let stalled = [begin().await, begin().await, begin().await];
    let mut outcomes = Vec::new();
    for mut parts in stalled {
        outcomes.push(loop {
            match parts.message().await {
                Ok(Some(_)) => {}
                Ok(None) => break None,
                Err(status) => break Some(status.code()),
            }
        });
    }
    assert!(outcomes[..2].contains(&Some(Code::Unavailable)), "{outcomes:?}");
    assert_eq!(outcomes[2], None);
    server.stop().await;
}

/// A client that stops reading neither blocks shutdown nor keeps the data directory locked.
#[apply(bounded_test)]
async fn slow_snapshot_client_does_not_block_shutdown() {
    let (server, mut kv, mut maintenance, directory) = start(|_| {}).await;
    // Store more data than fits into the buffers between server and client, so that the download
    // stalls.
    fill(&mut kv, 8).await;
    let mut parts = maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    assert!(parts.message().await.unwrap().unwrap().remaining_bytes > 0);
    server.stop().await;
    RealDisk::open(&directory.path().join("data")).unwrap();
    drop(parts);
}

#[apply(bounded_test)]
async fn snapshot_needs_no_free_disk_space() {
    let reserve = |config: &mut ServerConfig| config.limits.disk_reserve = 1 << 60;
    let (server, _, maintenance, _directory) = start(reserve).await;
    assert_complete_snapshot(maintenance).await;
    server.stop().await;
}

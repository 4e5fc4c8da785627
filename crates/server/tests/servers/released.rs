//! Tests that data directories of released versions open without data loss.
//!
//! `testdata/released/VERSION.tar.gz` holds the directories of three servers after a SIGKILL, and
//! `hash.json`, the prior output of `etcdctl endpoint hashkv`.

use std::{fs::File, path::Path};

use flate2::read::GzDecoder;
use kvraft_proto::etcdserverpb::{
    HashKvRequest, kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use kvraft_server::ServerConfig;
use kvraft_wait::soon;

use super::{apply, bounded_test, connect, put_request, run_all, stop_all};

/// The expected hash of the data in `47c66c8.tar.gz`, at revision 88 after a compaction at revision
/// 50.
const HASH_47C66C8: u32 = 1_061_995_563;

#[apply(bounded_test)]
async fn format_1_opens_and_accepts_writes() {
    let directory = tempfile::tempdir().unwrap();
    unpack("47c66c8", directory.path());
    let configs = configs(&directory.path().join("released-1"));
    // Run twice, to check that this build can reopen its own writes.
    for round in 0..2 {
        let servers = run_all(&configs).await;
        for server in &servers {
            let mut client = MaintenanceClient::new(connect(server));
            let found = soon(async || client.hash_kv(HashKvRequest { revision: 88 }).await.ok());
            assert_eq!(found.await.get_ref().hash, HASH_47C66C8, "round {round}");
        }
        let put = KvClient::new(connect(&servers[0])).put(put_request("new", "value")).await;
        assert!(put.unwrap().into_inner().header.unwrap().revision > 88);

        stop_all(servers).await;
        for config in &configs {
            // The old table must be readable. Rebuilding it from the log would hide an
            // incompatibility here, and lose data where the log has been truncated.
            let damaged = config.data_dir.join("table.damaged");
            assert!(!damaged.exists(), "{}", damaged.display());
        }
    }
}

fn unpack(version: &str, into: &Path) {
    let path = format!("{}/../../testdata/released", env!("CARGO_MANIFEST_DIR"));
    let file = File::open(format!("{path}/{version}.tar.gz")).unwrap();
    tar::Archive::new(GzDecoder::new(file)).unpack(into).unwrap();
}

/// Loads the configurations stored with the data and replaces their addresses.
fn configs(cluster: &Path) -> Vec<ServerConfig> {
    let first = kvraft_ports::free_ports(6).unwrap();
    (1..=3)
        .map(|server| {
            let file = cluster.join(format!("server-{server}/server.toml"));
            let mut text = std::fs::read_to_string(&file).unwrap();
            text = text.replace("DATADIR", cluster.to_str().unwrap());
            for port in 0..6 {
                text = text.replace(&format!(":{}", 36_000 + port), &format!(":{}", first + port));
            }
            std::fs::write(&file, text).unwrap();
            ServerConfig::from_toml(&file).unwrap()
        })
        .collect()
}

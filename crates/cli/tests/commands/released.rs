//! Data written by release 3c798cb8 opens with the results that the release returned.
//!
//! `testdata/released/3c798cb8.tar.gz` holds three data directories as SIGKILL left them, a backup
//! and a continuous backup. Its README lists the expected results, which the constants repeat.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use kvraft_client::{
    Client, Error,
    proto::{etcdserverpb::RangeRequest, mvccpb::KeyValue},
};
use sha2::{Digest as _, Sha256};
use tokio::net::TcpSocket;

use crate::nodes::{KVRAFT, Node, Running, first_members, nodes, run, success, text};

const REVISION: i64 = 109;
const KEY_COUNT: usize = 32;
const KEYS_SHA256: &str = "47b56a053112bf0c52c5b2bd0924d60c6eb681dcce10f80ec98c4ee32430c449";
const KEYS_AT_70_SHA256: &str = "8ae751232c2cc47d1165a7244feb4dac9be7a1c068603fca35bbb9de52fc9c7c";
const HASH_KV: u32 = 4_089_305_214;
const CLUSTER_ID: u64 = 5_016_244_598_139_353_948;
const MEMBER_IDS: [u64; 3] =
    [1_539_128_472_313_231_952, 1_539_129_571_824_860_163, 1_539_130_671_336_488_374];
const LEASE_ID: i64 = 0x1463_d57e_f1a9_edcb;

/// The peer ports stored in the archived data directories. Servers started on those directories
/// still dial these ports, so the test binds them to keep other programs from listening there.
const STORED_PEER_PORTS: [u16; 3] = [26_111, 26_121, 26_131];

#[tokio::test(flavor = "multi_thread")]
async fn data_directories_keep_their_ids_and_contents() {
    let mut nodes = nodes("released-directories", 3);
    let released = unpack(&nodes[0]);
    for (number, node) in (1..).zip(&mut nodes) {
        node.name = format!("m{number}");
        node.data = released.join(&node.name);
    }
    let _reserved = STORED_PEER_PORTS.map(|port| nodes[0].wait_for(|| reserve(port)));
    let members = first_members(&nodes);

    let running: Vec<_> = nodes.iter().map(|node| start_as_etcd(node, &members)).collect();
    check_cluster(&nodes).await;
    drop(running);

    // Restart the servers, to check that the directories are still readable after this build has
    // written to them.
    for node in &mut nodes {
        node.start(&["--initial-cluster-token", "etcd-cluster", "--initial-cluster", &members]);
    }
    check_cluster(&nodes).await;
    nodes[0].wait(&["put", "app/new", "value", "--user", "app:app"], |output| output == "OK\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_and_continuous_backup_restore_completely() {
    let mut nodes = nodes("released-backups", 2);
    let released = unpack(&nodes[0]);
    for (node, source) in nodes.iter_mut().zip(["backup.db", "continuous"]) {
        restore(&released.join(source), &[], node);
        check_contents(node).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn continuous_backup_restores_an_earlier_revision() {
    let mut nodes = nodes("released-revision", 1);
    let node = &mut nodes[0];
    restore(&unpack(node).join("continuous"), &["--revision", "70"], node);
    let range = ready_client(node).range(all_keys(0)).await.unwrap();
    assert_eq!(range.header.unwrap().revision, 70);
    assert_eq!(digest(&range.kvs), KEYS_AT_70_SHA256);
}

/// Unpacks the archive beside the node's data directory.
fn unpack(node: &Node) -> PathBuf {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/released/3c798cb8.tar.gz");
    let folder = node.data.parent().unwrap();
    success(&Command::new("tar").args(["-xzf", path, "-C", text(folder)]).output().unwrap());
    folder.join("released-2")
}

/// Binds a port without listening. Fails while another program listens there.
fn reserve(port: u16) -> Result<TcpSocket, String> {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], port).into()).map_err(|error| format!("port {port}: {error}"))?;
    Ok(socket)
}

fn start_as_etcd(node: &Node, members: &str) -> Running {
    let (client, peer) = (format!("http://{}", node.client), format!("http://{}", node.peer));
    let mut command = Command::new(KVRAFT);
    command.args(["etcd", "--name", &node.name, "--data-dir", text(&node.data)]);
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    command.args(["--initial-cluster", &members.replace('=', "=http://")]);
    Running::start(&mut command, &node.data.with_extension("log"))
}

fn restore(source: &Path, flags: &[&str], node: &mut Node) {
    success(&run(&[&["restore", text(source), "--data-dir", text(&node.data)], flags].concat()));
    node.start(&[]);
}

/// Waits until the server answers linearizable reads, and returns a client for `root`.
fn ready_client(node: &Node) -> Client {
    node.wait(&["get", "x", "--user", "root:secret"], |_| true);
    Client::builder().endpoints([&node.client]).user("root", "secret").build().unwrap()
}

async fn check_cluster(nodes: &[Node]) {
    for node in nodes {
        check_contents(node).await;
        let list = ready_client(node).member_list().await.unwrap();
        assert_eq!(list.header.unwrap().cluster_id, CLUSTER_ID);
        let mut ids: Vec<_> = list.members.iter().map(|member| member.id).collect();
        ids.sort_unstable();
        assert_eq!(ids, MEMBER_IDS);
        // Check that the server read the old table file. If it had rebuilt the table instead, the
        // checks above would still pass.
        assert!(!node.data.join("table.damaged").exists());
    }
}

async fn check_contents(node: &Node) {
    let root = ready_client(node);
    let range = root.range(all_keys(0)).await.unwrap();
    assert_eq!((range.header.unwrap().revision, range.kvs.len()), (REVISION, KEY_COUNT));
    assert_eq!(digest(&range.kvs), KEYS_SHA256);
    assert_eq!(digest(&root.range(all_keys(70)).await.unwrap().kvs), KEYS_AT_70_SHA256);
    assert_refused(root.range(all_keys(29)).await, "compacted");
    root.range(all_keys(30)).await.unwrap();
    let endpoint = root.endpoints().next().unwrap().0;
    assert_eq!(root.hash_kv(endpoint, 0).await.unwrap().hash, HASH_KV);
    let lease = root.lease_time_to_live(LEASE_ID, true).await.unwrap();
    assert!(lease.ttl > 0 && lease.keys == ["app/leased"], "{lease:?}");

    let builder = || Client::builder().endpoints([&node.client]);
    let app = builder().user("app", "app").build().unwrap();
    assert_eq!(app.get("app/leased").await.unwrap().unwrap().lease, LEASE_ID);
    assert_refused(app.get("other").await, "permission denied");
    assert_refused(builder().build().unwrap().get("app/leased").await, "user name is empty");
}

fn assert_refused<T>(result: Result<T, Error>, reason: &str) {
    let Err(error) = result else { panic!("expected {reason:?}, but the request succeeded") };
    assert!(error.to_string().contains(reason), "{error}");
}

fn all_keys(revision: i64) -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() }
}

/// SHA-256 of etcdctl's JSON for these keys, formatted as Python's `json.dumps` does with sorted
/// field names. etcdctl omits empty values and lease 0.
fn digest(kvs: &[KeyValue]) -> String {
    let object = |kv: &KeyValue| {
        let fields = [
            Some(format!(r#""create_revision": {}"#, kv.create_revision)),
            Some(format!(r#""key": "{}""#, STANDARD.encode(&kv.key))),
            (kv.lease != 0).then(|| format!(r#""lease": {}"#, kv.lease)),
            Some(format!(r#""mod_revision": {}"#, kv.mod_revision)),
            (!kv.value.is_empty()).then(|| format!(r#""value": "{}""#, STANDARD.encode(&kv.value))),
            Some(format!(r#""version": {}"#, kv.version)),
        ];
        format!("{{{}}}", fields.into_iter().flatten().collect::<Vec<_>>().join(", "))
    };
    let json = format!("[{}]", kvs.iter().map(object).collect::<Vec<_>>().join(", "));
    Sha256::digest(json).iter().map(|byte| format!("{byte:02x}")).collect()
}

//! Data written by a release opens with the results that the release returned.
//!
//! `testdata/released/COMMIT.tar.gz` holds three data directories as SIGKILL left them, a backup
//! and continuous backups. Its README lists the expected results, which `RELEASES` repeats.

mod objects;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use kvraft_client::{
    Client, Error,
    proto::{etcdserverpb::RangeRequest, mvccpb::KeyValue},
};
use kvraft_launcher::Guard;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tokio::net::TcpSocket;

use self::objects::serve_objects;
use crate::{
    fixtures::fetch_metrics,
    nodes::{KVRAFT, Node, TEST_TIME_MAX, first_members, nodes, run, spawn, stderr, success, text},
    shell::repository_path,
};

/// An archive, and the results that its release returned.
struct Release {
    commit: &'static str,
    /// The folder in the archive.
    folder: &'static str,
    /// The newest revision, and the digest of its keys.
    newest: (i64, &'static str),
    key_count: usize,
    /// An earlier revision that the continuous backup covers, and the digest of its keys.
    earlier: (i64, &'static str),
    /// The oldest revision that is not compacted.
    oldest_revision: i64,
    hash_kv: u32,
    cluster_id: u64,
    member_ids: [u64; 3],
    /// Each lease, and its only key.
    leases: &'static [(i64, &'static str)],
    /// The users who may access only `app/`. Each one's password is its name.
    users: &'static [&'static str],
    /// The prefix, limit and usage of each quota. Backups do not contain quotas.
    quotas: &'static [(&'static str, u64, u64)],
    /// Whether the data directories have record segments and an index on disk.
    has_segments_and_index: bool,
    /// Whether the servers have etcd's ids, and keep their files in `member`.
    is_adopted: bool,
    /// Whether the folder `bucket` holds the objects of a continuous backup in S3.
    has_bucket: bool,
    /// Whether the servers' files are bound to their member.
    is_bound: bool,
    /// The revision at which `root` put `app/late`, if the folder `audit` holds the audit logs.
    audited_revision: Option<i64>,
    /// The peer ports stored in the data directories. Servers started on those directories still
    /// dial these ports, so the test binds them to keep other programs from listening there.
    stored_peer_ports: [u16; 3],
}

/// Each release lists the results that differ from those of the previous one.
const RELEASES: [Release; 7] =
    [AT_3C798CB8, AT_9BAAC237, AT_DB1D8C0E, AT_526A2295, AT_237FD985, AT_1EBA3144, AT_24B5B6A5];

const AT_3C798CB8: Release = Release {
    commit: "3c798cb8",
    folder: "released-2",
    newest: (109, "47b56a053112bf0c52c5b2bd0924d60c6eb681dcce10f80ec98c4ee32430c449"),
    key_count: 32,
    earlier: (70, "8ae751232c2cc47d1165a7244feb4dac9be7a1c068603fca35bbb9de52fc9c7c"),
    oldest_revision: 30,
    hash_kv: 4_089_305_214,
    cluster_id: 5_016_244_598_139_353_948,
    member_ids: [1_539_128_472_313_231_952, 1_539_129_571_824_860_163, 1_539_130_671_336_488_374],
    leases: &[(0x1463_d57e_f1a9_edcb, "app/leased")],
    users: &["app"],
    quotas: &[],
    has_segments_and_index: false,
    is_adopted: false,
    has_bucket: false,
    is_bound: false,
    audited_revision: None,
    stored_peer_ports: [26_111, 26_121, 26_131],
};

const AT_9BAAC237: Release = Release {
    commit: "9baac237",
    folder: "9baac237",
    newest: (357, "2b560764846085097f149f6c6da186b4838e9d303cbc460070daf7be6a1f364b"),
    key_count: 42,
    earlier: (355, "18fcc670ab8e14ef5f177f605b79a8e344efc0d9cef877701f5f2ae67e8ab7a3"),
    oldest_revision: 311,
    hash_kv: 2_062_874_243,
    cluster_id: 8_960_976_011_438_160_732,
    member_ids: [3_214_049_401_448_922_550, 3_214_050_500_960_549_891, 3_214_051_600_472_177_232],
    leases: &[(0x602a_a86d_f1aa_f4e6, "app/leased"), (0x218b_f16b_4d47_8349, "app/late")],
    users: &["app", "late"],
    quotas: &[("app/", 1 << 20, 70_895)],
    has_segments_and_index: true,
    stored_peer_ports: [26_311, 26_321, 26_331],
    ..AT_3C798CB8
};

const AT_DB1D8C0E: Release = Release {
    commit: "db1d8c0e",
    folder: "db1d8c0e",
    newest: (369, "fa92ffc076efbd5bcc25a7bfe53e3ec9ef3b42886cf925786cce69d91c3e1967"),
    key_count: 54,
    earlier: (367, "ff6e62a5f8d2ec5a5caa53351dc63d10dbde1259d0784e31e9824bf5447b2b4a"),
    hash_kv: 3_959_963_533,
    cluster_id: 9_123_934_634_526_737_397,
    member_ids: [1_542_348_930_948_302_458, 7_167_318_510_191_711_407, 12_622_557_642_458_510_956],
    leases: &[(0x366c_a2c3_3d61_2d2f, "app/leased"), (0x1dd4_cef9_3166_45cd, "app/late")],
    is_adopted: true,
    ..AT_9BAAC237
};

const AT_526A2295: Release = Release {
    commit: "526a2295",
    folder: "526a2295",
    newest: (370, "2d7bf3a4ab4329fec6a8e04db72f57e7512077acd49fb2447a113a4bd8f410d2"),
    key_count: 55,
    earlier: (368, "f3ff6ffd8e88781e9c5dd035a9f7ba277b7a13263cdbcce81eacdc8d314f1e51"),
    hash_kv: 879_852_181,
    leases: &[(0x366c_a2cd_4afb_7530, "app/leased"), (0x2cd1_0f45_cdb9_50bc, "app/late")],
    has_bucket: true,
    ..AT_DB1D8C0E
};

const AT_237FD985: Release = Release {
    commit: "237fd985",
    folder: "237fd985",
    newest: (370, "11e3198beeb65841a8d67f877cb455a59bcf1b023728ad0dfc87ddde7929b5cc"),
    earlier: (368, "26a2b81dff86f590c7532a6a4deaa1558b8eeb3af672860846b92e5f17c2c48a"),
    hash_kv: 571_414_794,
    leases: &[(0x366c_a2d2_a1ea_5e2d, "app/leased"), (0x2c90_1d28_8bea_4e6e, "app/late")],
    ..AT_526A2295
};

const AT_1EBA3144: Release = Release {
    commit: "1eba3144",
    folder: "1eba3144",
    newest: (370, "77be766811848517f5cb18051ad0c18bfd0ab425c67bcbf6c93683bebec7b1b6"),
    earlier: (368, "43116ceb6b60b38c08209590016b57fc0a9b4f23e931ea306ade106589af6e95"),
    hash_kv: 656_319_660,
    leases: &[(0x366c_a2d9_cd6b_d630, "app/leased"), (0x74be_9e7e_3aa7_55d1, "app/late")],
    is_bound: true,
    audited_revision: Some(369),
    ..AT_237FD985
};

const AT_24B5B6A5: Release = Release {
    commit: "24b5b6a5",
    folder: "24b5b6a5",
    newest: (370, "1d830f84d8a3aa5836feae55630db35fb83bdcf66df272b6698142aded914a22"),
    earlier: (368, "28bc56c44574ce6a36c292ee62f3d5eccb0686f0e651a5b08f7dd09cf6527ed7"),
    hash_kv: 959_257_457,
    leases: &[(0x366c_a2e6_179d_9f2e, "app/leased"), (0x652f_3a18_2023_7224, "app/late")],
    ..AT_1EBA3144
};

#[tokio::test(flavor = "multi_thread")]
async fn data_directories_keep_their_ids_and_contents() {
    for release in &RELEASES {
        let mut nodes = nodes(&format!("released-directories-{}", release.commit), 3);
        let released = unpack(release, &nodes[0]);
        for (number, node) in (1..).zip(&mut nodes) {
            node.name = format!("m{number}");
            node.data = released.join(&node.name);
            let records =
                node.data.join(if release.is_adopted { "member/records" } else { "records" });
            let has_segments = fs::read_dir(records).is_ok_and(|it| it.count() > 0);
            assert_eq!(has_segments, release.has_segments_and_index);
        }
        let reserved = release.stored_peer_ports.map(|port| nodes[0].wait_for(|| reserve(port)));
        if release.is_adopted {
            drop(reserved);
            // Names do not determine etcd's ids, so flags cannot give the peers new addresses.
            for (node, port) in nodes.iter_mut().zip(release.stored_peer_ports) {
                node.peer = format!("127.0.0.1:{port}");
            }
        }
        let members = first_members(&nodes);

        let running: Vec<_> = nodes.iter().map(|node| start_as_etcd(node, &members)).collect();
        check_cluster(release, &nodes).await;
        drop(running);

        // Restart the servers, to check that the directories are still readable after this build
        // has written to them.
        let flags = ["--initial-cluster-token", "etcd-cluster", "--initial-cluster", &members];
        for node in &mut nodes {
            node.start(if release.is_adopted { &[] } else { &flags });
        }
        check_cluster(release, &nodes).await;
        nodes[0].wait(&["put", "app/new", "value", "--user", "app:app"], |output| output == "OK\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_and_continuous_backup_restore_completely() {
    for release in &RELEASES {
        let mut nodes = nodes(&format!("released-backups-{}", release.commit), 2);
        let released = unpack(release, &nodes[0]);
        for (node, source) in nodes.iter_mut().zip(["backup.db", "continuous"]) {
            restore(&released.join(source), &[], node);
            check_contents(release, node).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn continuous_backup_restores_an_earlier_revision() {
    for release in &RELEASES {
        let mut nodes = nodes(&format!("released-revision-{}", release.commit), 1);
        let node = &mut nodes[0];
        let revision = release.earlier.0.to_string();
        restore(&unpack(release, node).join("continuous"), &["--revision", &revision], node);
        let range = ready_client(node).range(all_keys(0)).await.unwrap();
        assert_eq!((range.header.unwrap().revision, &*digest(&range.kvs)), release.earlier);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bucket_restores_completely_and_to_an_earlier_revision() {
    for release in RELEASES.iter().filter(|release| release.has_bucket) {
        let mut nodes = nodes(&format!("released-bucket-{}", release.commit), 2);
        let endpoint = serve_objects(unpack(release, &nodes[0]).join("bucket")).await;
        // A base has the revision `earlier`. The one before it needs the objects with changes.
        let revision = release.earlier.0 - 1;
        let revision_flag = format!("--revision={revision}");
        for (node, flags) in nodes.iter_mut().zip([None, Some(&revision_flag)]) {
            let mut command = Command::new(KVRAFT);
            command.args(["restore", "s3://backups/prod", "--data-dir", text(&node.data)]);
            command.arg("--keep-revisions");
            // Without keys and an endpoint, the command would contact a cloud.
            command.env_clear().env("AWS_ENDPOINT_URL", &endpoint);
            command.env("AWS_ACCESS_KEY_ID", "key").env("AWS_SECRET_ACCESS_KEY", "secret");
            success(&command.args(flags).output().unwrap());
            node.start(&[]);
        }
        check_contents(release, &nodes[0]).await;
        let expected = ready_client(&nodes[0]).range(all_keys(revision)).await.unwrap().kvs;
        let range = ready_client(&nodes[1]).range(all_keys(0)).await.unwrap();
        assert_eq!((range.header.unwrap().revision, range.kvs), (revision, expected));
    }
}

#[test]
fn bound_file_of_another_member_is_refused() {
    for release in RELEASES.iter().filter(|release| release.is_bound) {
        let mut nodes = nodes(&format!("released-binding-{}", release.commit), 1);
        let node = &mut nodes[0];
        let released = unpack(release, node);
        node.name = "m1".to_owned();
        node.data = released.join("m1");
        for file in ["table", "peers"] {
            let own = released.join("m1/member").join(file);
            let contents = fs::read(&own).unwrap();
            fs::copy(released.join("m2/member").join(file), &own).unwrap();
            node.start(&[]);
            let status = node.take_process().unwrap().wait_for_end(TEST_TIME_MAX).unwrap();
            assert!(!status.success());
            assert!(node.log().contains(&format!("{file}: belongs to")), "{}", node.log());
            fs::write(&own, contents).unwrap();
        }
    }
}

#[test]
fn audit_logs_are_searched_and_continued() {
    for release in &RELEASES {
        let Some(revision) = release.audited_revision else { continue };
        let mut nodes = nodes(&format!("released-audit-{}", release.commit), 1);
        let node = &mut nodes[0];
        let folder = unpack(release, node).join("audit");
        let logs = ["m1.log", "m2.log", "m3.log"].map(|name| folder.join(name));
        node.start(&[&format!("--set=audit-log={}", text(&logs[0]))]);
        node.put("app/late", "newer");
        node.take_process().unwrap().stop("TERM", TEST_TIME_MAX).unwrap();

        let mut who = vec!["who", "app/late", "-w", "json", "--from"];
        who.extend(logs.iter().map(|path| text(path)));
        let output = run(&who);
        assert!(!stderr(&output).contains("another format"), "{}", stderr(&output));
        let changes: Vec<Value> = serde_json::from_str(&success(&output)).unwrap();
        // The new cluster's change is the newest, although its revision is lower.
        assert_eq!(changes[0]["revision"], 2);
        assert_eq!(changes[1]["revision"], revision);
        assert_eq!(changes[1]["user"], "root");
    }
}

/// Unpacks the archive beside the node's data directory.
fn unpack(release: &Release, node: &Node) -> PathBuf {
    let path = repository_path(&format!("testdata/released/{}.tar.gz", release.commit));
    let folder = node.data.parent().unwrap();
    success(&Command::new("tar").args(["-xzf", text(&path), "-C", text(folder)]).output().unwrap());
    folder.join(release.folder)
}

/// Binds a port without listening. Fails while another program listens there.
fn reserve(port: u16) -> Result<TcpSocket, String> {
    assert!(kvraft_ports::STORED_PORTS.contains(&port), "other tests could be given {port}");
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], port).into()).map_err(|error| format!("port {port}: {error}"))?;
    Ok(socket)
}

fn start_as_etcd(node: &Node, members: &str) -> Guard {
    let client = format!("http://{}", node.client);
    let peer = format!("http://{}", node.peer);
    let mut command = Command::new(KVRAFT);
    command.args(["etcd", "--name", &node.name, "--data-dir", text(&node.data)]);
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    command.args(["--initial-cluster", &members.replace('=', "=http://")]);
    spawn(&mut command, &node.data.with_extension("log"))
}

fn restore(source: &Path, flags: &[&str], node: &mut Node) {
    success(&run(&[
        &["restore", text(source), "--keep-revisions", "--data-dir", text(&node.data)],
        flags,
    ]
    .concat()));
    node.start(&[]);
}

/// Waits until the server answers linearizable reads, and returns a client for `root`.
fn ready_client(node: &Node) -> Client {
    node.wait(&["get", "x", "--user", "root:secret"], |_| true);
    Client::builder().endpoints([&node.client]).user("root", "secret").build().unwrap()
}

async fn check_cluster(release: &Release, nodes: &[Node]) {
    for node in nodes {
        check_contents(release, node).await;
        let list = ready_client(node).member_list().await.unwrap();
        assert_eq!(list.header.unwrap().cluster_id, release.cluster_id);
        let mut ids: Vec<_> = list.members.iter().map(|member| member.id).collect();
        ids.sort_unstable();
        assert_eq!(ids, release.member_ids);
        let quotas = ready_client(node).quotas().await.unwrap();
        let quotas = quotas
            .iter()
            .map(|it| (str::from_utf8(&it.prefix).unwrap(), it.size_bytes_max, it.used_bytes));
        assert_eq!(quotas.collect::<Vec<_>>(), release.quotas);
        // Check that the server read the old table file. If it had rebuilt the table instead, the
        // checks above would still pass.
        for path in ["table.damaged", "member/table.damaged"] {
            assert!(!node.data.join(path).exists());
        }
        // A store this small has runs only if it has read them from the archive.
        let metrics = fetch_metrics(&node.client).unwrap();
        let runs = metrics.lines().find_map(|line| line.strip_prefix("kvraft_index_runs "));
        assert_eq!(runs.unwrap() != "0", release.has_segments_and_index);
    }
}

async fn check_contents(release: &Release, node: &Node) {
    let root = ready_client(node);
    let range = root.range(all_keys(0)).await.unwrap();
    assert_eq!(range.kvs.len(), release.key_count);
    assert_eq!((range.header.unwrap().revision, &*digest(&range.kvs)), release.newest);
    let (revision, expected) = release.earlier;
    assert_eq!(digest(&root.range(all_keys(revision)).await.unwrap().kvs), expected);
    assert_refused(root.range(all_keys(release.oldest_revision - 1)).await, "compacted");
    root.range(all_keys(release.oldest_revision)).await.unwrap();
    let endpoint = root.endpoints().next().unwrap().0;
    assert_eq!(root.hash_kv(endpoint, 0).await.unwrap().hash, release.hash_kv);
    for (id, key) in release.leases {
        let lease = root.lease_time_to_live(*id, true).await.unwrap();
        assert!(lease.ttl > 0 && lease.keys == [*key], "{lease:?}");
    }

    let builder = || Client::builder().endpoints([&node.client]);
    for name in release.users {
        let user = builder().user(*name, *name).build().unwrap();
        assert_eq!(user.get("app/leased").await.unwrap().unwrap().lease, release.leases[0].0);
        assert_refused(user.get("other").await, "permission denied");
    }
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

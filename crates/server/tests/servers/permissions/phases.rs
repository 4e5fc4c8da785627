//! Makes every call of `permissions.txt`, over gRPC and JSON, in every phase of a server's life.
//!
//! The callers are a client without a login, and the user `stranger`, who had the role `root` when
//! it got its token. Each gets the table's response, or an error that clients retry.

mod lagging;

use std::{fs, path::Path, time::Duration};

use futures::{StreamExt as _, stream};
use kvraft_base::MemberId;
use kvraft_proto::etcdserverpb::{
    MemberAddRequest, SnapshotRequest, cluster_client::ClusterClient, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use kvraft_server::{JoinInfo, MemberConfig, Server, ServerConfig};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{
    call, call_grpc, call_ok, encoded, link::Link, login, outcome, prepare, rows, try_watch,
};
use crate::{
    apply, bounded_test, cluster_configs, connect, free_address, http_get, put_request, run,
    run_majority, run_with, soon, stop_all, until, watch_request, with_token,
};

/// The size of the keys that precede `auth enable`, and a part of it.
const LOAD_SIZE_BYTES: usize = 8 << 20;
const PART_SIZE_BYTES: usize = 3 << 20;

/// The responses that a phase allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expect {
    /// Only status calls succeed.
    Unavailable,
    /// A call may also get the table's response.
    UnavailableOrChecked,
    /// Every call gets the table's response.
    Checked,
}

/// Returns the gRPC path of a call in the table.
fn grpc_path(name: &'static str) -> &'static str {
    let routes = include_str!("../../../src/api/transport/gateway/paths.rs");
    let route = routes.split_once(&format!("(\"{name}\", \""));
    route.map_or(name, |(_, rest)| rest.split_once('"').unwrap().0)
}

async fn assert_every_call(server: &Server, revoked_token: &str, expect: Expect) {
    let mut calls = Vec::new();
    for (name, body, columns) in rows() {
        for (token, expected) in [("", columns[0]), (revoked_token, columns[2])] {
            if expected == "-" {
                continue;
            }
            calls.push((name, grpc_path(name), body.clone(), token, expected));
            let has_gateway_path = !name.starts_with('/');
            if has_gateway_path {
                calls.push((name, name, body.clone(), token, expected));
            }
        }
    }
    assert!(calls.len() > 400, "the table has rows: {}", calls.len());
    let channel = &connect(server);
    let check = async |(name, path, body, token, expected): (&str, &str, Value, &str, &str)| {
        let found = outcome(&match path.starts_with('/') {
            true => call_grpc(channel.clone(), path, &body, token).await,
            false => call(server, path, &body, token).await,
        });
        let is_status = ["maintenance/status", "cluster/member/list"].contains(&name);
        let is_refused = ["name", "token", "denied"].contains(&found.as_str());
        let is_checked = found == expected || (expected == "any" && !is_refused);
        let is_unavailable = found.starts_with("14 ");
        let is_allowed = match expect {
            Expect::Checked => is_checked,
            _ if is_status && found == "ok" => true,
            Expect::Unavailable => is_unavailable || (is_status && is_checked),
            Expect::UnavailableOrChecked => is_unavailable || is_checked,
        };
        (!is_allowed).then(|| format!("{path} {body} with token {token:?}: {found}"))
    };
    let results: Vec<_> = stream::iter(calls).map(check).buffer_unordered(64).collect().await;
    let wrong: Vec<_> = results.into_iter().flatten().collect();
    assert!(wrong.is_empty(), "expected {expect:?}:\n{}", wrong.join("\n"));
}

async fn metric(server: &Server, name: &str) -> u64 {
    let page = http_get(server.local_addr(), "/metrics").await;
    let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap().parse().unwrap()
}

/// Makes the waits of a server without a leader short.
fn shorten_timeouts(config: &mut ServerConfig) {
    config.heartbeat_interval = Duration::from_millis(20);
    config.election_timeout = Duration::from_millis(150);
    config.request_timeout = Some(Duration::from_millis(500));
}

/// Writes a secret and more keys without a login.
async fn load(server: &Server) {
    call_ok(server, "kv/put", encoded(json!({ "key": "@secret" })), "").await;
    let mut kv = KvClient::new(connect(server));
    for number in 0..64 {
        let put = put_request(&format!("z{number}"), vec![7; LOAD_SIZE_BYTES / 64]);
        kv.put(put).await.unwrap();
    }
}

/// Enables authentication. Returns the tokens of `root` and of `stranger`, whose revocation is
/// the log's last entry.
async fn restrict(server: &Server) -> (String, String) {
    prepare(server).await;
    let root = login(server, "root").await;
    let grant = json!({ "user": "stranger", "role": "root" });
    call_ok(server, "auth/user/grant", grant, &root).await;
    let revoked = login(server, "stranger").await;
    call_ok(server, "auth/user/list", json!({}), &revoked).await;
    let revoke = json!({ "name": "stranger", "role": "root" });
    call_ok(server, "auth/user/revoke", revoke, &root).await;
    (root, revoked)
}

/// A sole voter, and the settings of a learner that reaches it only through `link`.
struct Scene {
    voter: Server,
    learner: ServerConfig,
    link: Link,
    _directory: TempDir,
}

impl Scene {
    /// With `releases_log`, servers keep no entries that are in their tables.
    async fn new(releases_log: bool) -> Self {
        Self::with(releases_log, |_, _| {}).await
    }

    /// Like `new`, with modified settings. `set` receives a directory for their files.
    async fn with(releases_log: bool, set: impl Fn(&mut ServerConfig, &Path)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let link = Link::open();
        let mut config = cluster_configs(directory.path(), 1).remove(0);
        config.members[0].peer = link.proxy(config.listen_peer).await;
        config.heartbeat_interval = Duration::from_millis(20);
        config.bcrypt_cost = 4;
        set(&mut config, directory.path());
        if releases_log {
            let limits = &mut config.limits;
            limits.retained_entries = 0;
            limits.journal_segment_size = 64 << 10;
            limits.checkpoint_size = 64 << 10;
        }
        let voter = run(&config).await;
        config.listen_client = free_address();
        config.listen_peer = free_address();
        config.data_dir = directory.path().join("learner");
        Self { voter, learner: config, link, _directory: directory }
    }

    async fn add_learner(&mut self, root: &str) {
        let peer = self.link.proxy(self.learner.listen_peer).await;
        let peer_ur_ls = vec![format!("http://{peer}")];
        let request = with_token(MemberAddRequest { peer_ur_ls, is_learner: true }, root);
        let added = ClusterClient::new(connect(&self.voter)).member_add(request).await;
        let added = added.unwrap().into_inner();
        let config = &mut self.learner;
        let id = MemberId(added.member.unwrap().id);
        let client = config.listen_client.to_string();
        config.members = vec![MemberConfig { id, name: "learner".to_owned(), peer, client }];
        config.member = id;
        config.join = Some(JoinInfo::from_list(&added.members).unwrap());
    }

    /// Starts the learner with short timeouts.
    async fn start_learner(&self) -> Server {
        let mut config = self.learner.clone();
        shorten_timeouts(&mut config);
        run(&config).await
    }

    /// Waits until the learner has applied the voter's whole log.
    async fn until_applied(&self, learner: &Server) {
        let applied = async |server| metric(server, "etcd_server_proposals_applied_total").await;
        until(async || {
            metric(learner, "kvraft_permissions_unknown").await == 0
                && applied(learner).await == applied(&self.voter).await
        })
        .await;
    }

    /// Replicates the load and the restrictions, and then stops and isolates the learner.
    async fn with_stopped_learner(releases_log: bool) -> (Self, String, String) {
        let mut scene = Self::new(releases_log).await;
        scene.add_learner("").await;
        let learner = run(&scene.learner).await;
        load(&scene.voter).await;
        scene.until_applied(&learner).await;
        let (root, revoked) = restrict(&scene.voter).await;
        scene.until_applied(&learner).await;
        // A backup waits for a checkpoint.
        let mut maintenance = MaintenanceClient::new(connect(&learner));
        let backup = maintenance.snapshot(with_token(SnapshotRequest {}, &root)).await;
        let mut backup = backup.unwrap().into_inner();
        while backup.message().await.unwrap().is_some() {}
        scene.link.allow(0);
        learner.stop().await;
        (scene, root, revoked)
    }

    /// Reconnects the learner, makes all calls while it catches up, and stops both servers.
    async fn finish(self, learner: Server, revoked: &str) {
        self.link.allow(usize::MAX);
        assert_every_call(&learner, revoked, Expect::UnavailableOrChecked).await;
        soon(async || {
            let range = encoded(json!({ "key": "@secret", "serializable": true }));
            (outcome(&call(&learner, "kv/range", &range, revoked).await) == "denied").then_some(())
        })
        .await;
        learner.stop().await;
        self.voter.stop().await;
    }
}

#[apply(bounded_test)]
async fn serving_voter_and_learner() {
    let (scene, _, revoked) = Scene::with_stopped_learner(false).await;
    scene.link.allow(usize::MAX);
    let learner = run(&scene.learner).await;
    assert_every_call(&scene.voter, &revoked, Expect::Checked).await;
    scene.until_applied(&learner).await;
    assert_every_call(&learner, &revoked, Expect::UnavailableOrChecked).await;
    stop_all([learner, scene.voter]).await;
}

#[apply(bounded_test)]
async fn first_start_with_a_root_password_and_no_quorum() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = cluster_configs(directory.path(), 3).remove(0);
    shorten_timeouts(&mut config);
    config.bcrypt_cost = 4;
    let file = directory.path().join("password");
    fs::write(&file, "root").unwrap();
    let server = run_with(&config, &[("root-password-file", file.to_str().unwrap())]).await;
    assert_every_call(&server, "of another cluster", Expect::Unavailable).await;
    for (probe, code) in [("/livez", 200), ("/health?serializable=true", 200), ("/readyz", 503)] {
        let response = http_get(server.local_addr(), probe).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {code}")), "{probe}: {response}");
    }
    call_ok(&server, "maintenance/status", json!({}), "").await;
    call_ok(&server, "cluster/member/list", json!({}), "").await;
    server.stop().await;
}

/// The member has applied the first keys when its peers become unreachable.
#[apply(bounded_test)]
async fn first_start_of_an_initial_member_that_is_late() {
    let directory = tempfile::tempdir().unwrap();
    let link = Link::open();
    let mut configs = cluster_configs(directory.path(), 3);
    for config in &mut configs {
        config.heartbeat_interval = Duration::from_millis(20);
        config.bcrypt_cost = 4;
    }
    let mut late = configs.pop().unwrap();
    shorten_timeouts(&mut late);
    let front = link.proxy(late.listen_peer).await;
    late.members[2].peer.clone_from(&front);
    for config in &mut configs {
        config.members[2].peer.clone_from(&front);
    }
    let others = run_majority(&configs).await;
    load(&others[0]).await;
    let (_, revoked) = restrict(&others[0]).await;
    link.allow(PART_SIZE_BYTES);
    let server = run(&late).await;
    until_secret_is_applied(&link, &server).await;
    assert_every_call(&server, &revoked, Expect::Unavailable).await;
    stop_all(others.into_iter().chain([server])).await;
}

/// An adopted learner starts like this too: empty, and waiting for a snapshot.
#[apply(bounded_test)]
async fn joining_before_and_during_a_snapshot() {
    let mut scene = Scene::new(true).await;
    load(&scene.voter).await;
    let (root, revoked) = restrict(&scene.voter).await;
    scene.add_learner(&root).await;
    scene.link.allow(0);
    let learner = scene.start_learner().await;
    assert_every_call(&learner, &revoked, Expect::Unavailable).await;
    scene.link.allow(PART_SIZE_BYTES);
    scene.link.exhausted().await;
    assert_every_call(&learner, &revoked, Expect::Unavailable).await;
    scene.finish(learner, &revoked).await;
}

#[apply(bounded_test)]
async fn joining_with_a_part_of_the_log_also_after_a_restart() {
    let mut scene = Scene::new(false).await;
    load(&scene.voter).await;
    let (root, revoked) = restrict(&scene.voter).await;
    scene.add_learner(&root).await;
    scene.link.allow(PART_SIZE_BYTES);
    let learner = scene.start_learner().await;
    until_secret_is_applied(&scene.link, &learner).await;
    assert_every_call(&learner, &revoked, Expect::Unavailable).await;
    learner.stop().await;
    let learner = scene.start_learner().await;
    assert_every_call(&learner, &revoked, Expect::Unavailable).await;
    scene.finish(learner, &revoked).await;
}

/// Lets entries pass until the learner has the first keys, but not `auth enable`.
async fn until_secret_is_applied(link: &Link, learner: &Server) {
    link.exhausted().await;
    until(async || metric(learner, "etcd_debugging_mvcc_keys_total").await > 0).await;
    assert_eq!(metric(learner, "etcd_debugging_auth_revision").await, 1);
}

#[apply(bounded_test)]
async fn restart_without_a_quorum_serves_the_operator() {
    let (scene, _, revoked) = Scene::with_stopped_learner(false).await;
    let mut config = scene.learner.clone();
    shorten_timeouts(&mut config);
    // A login waits for a leader for one second.
    config.request_timeout = Some(Duration::from_millis(1500));
    let learner = run(&config).await;
    until(async || metric(&learner, "kvraft_permissions_unknown").await == 0).await;
    let root = soon(async || {
        let body = json!({ "name": "root", "password": "root" });
        let response = call(&learner, "auth/authenticate", &body, "").await;
        response["token"].as_str().map(str::to_owned)
    })
    .await;
    for (path, body) in [
        ("kv/range", encoded(json!({ "key": "@secret", "serializable": true }))),
        ("cluster/member/list", json!({})),
        ("maintenance/status", json!({})),
        ("maintenance/alarm", json!({})),
        ("maintenance/snapshot", json!({})),
    ] {
        until(async || outcome(&call(&learner, path, &body, &root).await) == "ok").await;
    }
    assert_every_call(&learner, &revoked, Expect::UnavailableOrChecked).await;
    scene.finish(learner, &revoked).await;
}

/// The journal replays up to its commit index, which is before the revocation.
#[apply(bounded_test)]
async fn table_rebuilt_from_a_log_that_ends_with_a_revocation() {
    let (scene, _, revoked) = Scene::with_stopped_learner(false).await;
    fs::remove_file(scene.learner.data_dir.join("table")).unwrap();
    let learner = scene.start_learner().await;
    assert_every_call(&learner, &revoked, Expect::Unavailable).await;
    until(async || {
        let refused = outcome(&call(&learner, "maintenance/snapshot", &json!({}), "").await);
        refused.contains("a change to authentication that may be committed")
    })
    .await;
    scene.finish(learner, &revoked).await;
}

#[apply(bounded_test)]
async fn table_rebuilt_from_a_log_that_ends_with_auth_enable() {
    let mut scene = Scene::new(false).await;
    scene.add_learner("").await;
    let learner = run(&scene.learner).await;
    load(&scene.voter).await;
    scene.until_applied(&learner).await;
    prepare(&scene.voter).await;
    scene.until_applied(&learner).await;
    scene.link.allow(0);
    learner.stop().await;
    fs::remove_file(scene.learner.data_dir.join("table")).unwrap();
    let learner = scene.start_learner().await;
    let stranger = login(&scene.voter, "stranger").await;
    assert_every_call(&learner, &stranger, Expect::Unavailable).await;
    scene.finish(learner, &stranger).await;
}

#[apply(bounded_test)]
async fn lost_table_that_needs_a_snapshot() {
    let (scene, _, revoked) = Scene::with_stopped_learner(true).await;
    fs::remove_file(scene.learner.data_dir.join("table")).unwrap();
    let learner = scene.start_learner().await;
    assert_every_call(&learner, &revoked, Expect::Unavailable).await;
    scene.finish(learner, &revoked).await;
}

#[apply(bounded_test)]
async fn restart_with_a_damaged_record() {
    let (scene, _, revoked) = Scene::with_stopped_learner(true).await;
    damage_secret(&scene.learner.data_dir.join("records"));
    let learner = scene.start_learner().await;
    assert_every_call(&learner, &revoked, Expect::UnavailableOrChecked).await;
    scene.finish(learner, &revoked).await;
}

fn damage_secret(records: &Path) {
    let mut files = fs::read_dir(records).unwrap().map(|entry| entry.unwrap().path());
    let found = files.find_map(|path| {
        let bytes = fs::read(&path).unwrap();
        let at = bytes.windows(6).position(|it| it == b"secret")?;
        Some((path, bytes, at))
    });
    let (path, mut bytes, at) = found.unwrap();
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// The watch is legitimate when it is opened. The keys are written, and then restricted, while the
/// learner is cut off.
#[apply(bounded_test)]
async fn reconnected_follower_that_lags_sends_nothing_to_an_earlier_watch() {
    let mut scene = Scene::new(false).await;
    scene.add_learner("").await;
    let learner = scene.start_learner().await;
    let (_requests, mut responses) = soon(async || {
        scene.until_applied(&learner).await;
        let (requests, mut responses) = try_watch(&learner, "").await.ok()?;
        requests.send(watch_request("secret", 1)).unwrap();
        responses.message().await.ok()??.created.then_some((requests, responses))
    })
    .await;
    scene.link.allow(0);
    until(async || metric(&learner, "etcd_server_has_leader").await == 0).await;
    load(&scene.voter).await;
    let (_, revoked) = restrict(&scene.voter).await;
    scene.link.allow(PART_SIZE_BYTES);
    until_secret_is_applied(&scene.link, &learner).await;
    assert_every_call(&learner, &revoked, Expect::Unavailable).await;
    scene.link.allow(usize::MAX);
    assert_eq!(responses.message().await.unwrap_err().code(), tonic::Code::Unavailable);
    scene.finish(learner, &revoked).await;
}

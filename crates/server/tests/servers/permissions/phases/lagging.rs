//! Tests a learner that reaches its leader, but needs minutes to catch up.

use std::time::Duration;

use kvraft_proto::etcdserverpb::kv_client::KvClient;
use kvraft_server::Server;
use serde_json::json;

use super::{LOAD_SIZE_BYTES, Scene, metric, restrict};
use crate::{
    TEST_TIME_MAX, apply, connect,
    permissions::{call, call_ok, encoded, login, outcome, prepare, rows, use_jwt, watch},
    put_request, run, simulated_test, soon, stop_all, until, watch_request, with_token,
};

/// Writes more than the throttled link carries in five minutes.
async fn write_backlog(voter: &Server, token: &str) {
    let mut kv = KvClient::new(connect(voter));
    for number in 0..128 {
        let put = put_request(&format!("z{number}"), vec![7; LOAD_SIZE_BYTES / 64]);
        kv.put(with_token(put, token)).await.unwrap();
    }
}

/// Makes a call until its outcome is not `UNAVAILABLE`.
async fn decision(server: &Server, path: &str, body: &serde_json::Value, token: &str) -> String {
    soon(async || {
        Some(outcome(&call(server, path, body, token).await)).filter(|it| !it.starts_with("14 "))
    })
    .await
}

async fn login_when_available(server: &Server, user: &str) -> String {
    let body = json!({ "name": user, "password": user });
    soon(async || {
        call(server, "auth/authenticate", &body, "").await["token"].as_str().map(str::to_owned)
    })
    .await
}

async fn assert_lags_and_stop(scene: Scene, learner: Server) {
    let keys = async |server| metric(server, "etcd_debugging_mvcc_keys_total").await;
    assert!(keys(&learner).await < keys(&scene.voter).await, "the learner has caught up");
    stop_all([learner, scene.voter]).await;
}

/// Disconnects the learner until it has lost its leader, and throttles the link.
async fn cut_off(scene: &Scene, learner: &Server) {
    scene.link.allow(0);
    until(async || metric(learner, "etcd_server_has_leader").await == 0).await;
    scene.link.throttle();
}

#[apply(simulated_test)]
async fn reconnected_server_serves_keep_alives_watches_and_serializable_reads() {
    let mut scene = Scene::new(false).await;
    scene.add_learner("").await;
    let learner = run(&scene.learner).await;
    prepare(&scene.voter).await;
    scene.until_applied(&learner).await;
    let root = login(&scene.voter, "root").await;
    let user = login(&learner, "u").await;
    cut_off(&scene, &learner).await;
    let key = encoded(json!({ "key": "@a2", "serializable": true }));
    call_ok(&scene.voter, "kv/put", encoded(json!({ "key": "@a2" })), &root).await;
    write_backlog(&scene.voter, &root).await;
    scene.link.allow(usize::MAX);
    until(async || metric(&learner, "etcd_server_has_leader").await == 1).await;
    // The learner has not seen the token of `root` yet.
    for token in [&user, &root] {
        assert_eq!(decision(&learner, "lease/keepalive", &json!({ "ID": 78 }), token).await, "ok");
    }
    assert_eq!(decision(&learner, "kv/range", &key, &user).await, "ok");
    assert_eq!(decision(&learner, "kv/range", &key, "").await, "name");
    let (requests, mut responses) = watch(&learner, &user).await;
    requests.send(watch_request("a2", 1)).unwrap();
    assert!(responses.message().await.unwrap().unwrap().created);
    assert_eq!(responses.message().await.unwrap().unwrap().events.len(), 1);
    drop((requests, responses));
    assert_lags_and_stop(scene, learner).await;
}

/// `auth enable` keeps the auth revision, and follows the backlog in the log.
#[apply(simulated_test)]
async fn reconnected_server_that_misses_auth_enable_serves_no_keys() {
    let mut scene = Scene::new(false).await;
    scene.add_learner("").await;
    let learner = run(&scene.learner).await;
    prepare(&scene.voter).await;
    call_ok(&scene.voter, "auth/disable", json!({}), &login(&scene.voter, "root").await).await;
    scene.until_applied(&learner).await;
    cut_off(&scene, &learner).await;
    write_backlog(&scene.voter, "").await;
    call_ok(&scene.voter, "auth/enable", json!({}), "").await;
    scene.link.allow(usize::MAX);
    until(async || metric(&learner, "etcd_server_has_leader").await == 1).await;
    assert_eq!(decision(&learner, "lease/keepalive", &json!({ "ID": 78 }), "").await, "name");
    let key = encoded(json!({ "key": "@x", "serializable": true }));
    let refused = outcome(&call(&learner, "kv/range", &key, "").await);
    assert!(refused.starts_with("14 "), "{refused}");
    assert_lags_and_stop(scene, learner).await;
}

#[apply(simulated_test)]
async fn restarted_server_has_the_leader_check_simple_tokens() {
    check_lease_calls_after_a_restart(Scene::new(false).await).await;
}

#[apply(simulated_test)]
async fn restarted_server_that_needs_a_snapshot_has_the_leader_check_json_web_tokens() {
    let scene = Scene::with(true, |config, directory| use_jwt(config, directory, TEST_TIME_MAX));
    check_lease_calls_after_a_restart(scene.await).await;
}

/// The learner's own state has no users, and no leases.
async fn check_lease_calls_after_a_restart(mut scene: Scene) {
    scene.add_learner("").await;
    // Ends each wait for the gate soon, which must not end the wait for the leader.
    scene.learner.request_timeout = Some(Duration::from_secs(3));
    let learner = run(&scene.learner).await;
    scene.until_applied(&learner).await;
    learner.stop().await;
    write_backlog(&scene.voter, "").await;
    let (root, _) = restrict(&scene.voter).await;
    scene.link.throttle();
    let learner = run(&scene.learner).await;
    // Without a leader, the learner could rely on its own state.
    until(async || metric(&learner, "etcd_server_has_leader").await == 1).await;
    let mut tokens = vec![String::new(), "wrong".to_owned()];
    for user in ["stranger", "u", "root"] {
        tokens.push(login_when_available(&learner, user).await);
    }
    let keep_alives: Vec<_> = rows().filter(|(path, ..)| *path == "lease/keepalive").collect();
    assert!(!keep_alives.is_empty());
    for (path, body, columns) in keep_alives {
        for (token, expected) in tokens.iter().zip(columns) {
            assert_eq!(decision(&learner, path, &body, token).await, expected, "{body} {token}");
        }
    }
    let lease = json!({ "ID": 78 });
    let user = &tokens[3];
    assert_eq!(decision(&learner, "lease/timetolive", &lease, user).await, "ok");
    assert_eq!(decision(&learner, "lease/timetolive", &lease, "").await, "name");
    let guess = json!({ "name": "u", "password": "guess" });
    assert_eq!(decision(&learner, "auth/authenticate", &guess, "").await, "failed");
    let change = json!({ "name": "u", "password": "new" });
    call_ok(&scene.voter, "auth/user/changepw", change, &root).await;
    assert_eq!(decision(&learner, "lease/keepalive", &lease, user).await, "token");
    assert_eq!(metric(&learner, "kvraft_permissions_unknown").await, 1);
    assert_lags_and_stop(scene, learner).await;
}

//! Tests the audit log's coverage of `permissions.txt`, of cancelled calls, and its strict mode.

use std::{fs, path::PathBuf};

use super::*;
use crate::{run_with, send_http, single_config, until};

/// The calls that are logged only if they are denied. A new call must be logged, or listed here.
const UNAUDITED: &str = "lease/timetolive lease/leases lease/keepalive cluster/member/list \
    maintenance/status maintenance/hash maintenance/hashkv auth/status auth/user/list \
    auth/user/get auth/role/list auth/role/get /kvraft.v1.Activity/Top /kvraft.v1.Activity/Changes \
    /kvraft.v1.Activity/Queues /kvraft.v1.Quotas/List /kvraft.v1.Session/Open \
    /kvraft.v1.Session/Close";

/// Starts a server with an audit log, and returns the log's path.
async fn start_audited(reads: &str, is_strict: bool) -> (Server, PathBuf, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let config = ServerConfig { bcrypt_cost: 4, ..single_config(directory.path()) };
    let path = directory.path().join("audit.log");
    let options = [
        ("audit-log", path.to_str().unwrap()),
        ("audit-log-reads", reads),
        ("audit-log-strict", &is_strict.to_string()),
    ];
    (run_with(&config, &options).await, path, directory)
}

/// Waits until the log contains `last`, and returns its text.
async fn read_until(path: &Path, last: &str) -> String {
    let is_complete = |text: &String| text.contains(last) && text.ends_with('\n');
    soon(async || fs::read_to_string(path).ok().filter(is_complete)).await
}

fn parse(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// The decoded keys and range ends in a request, at any depth.
fn keys_of(body: &Value) -> Vec<String> {
    let of_field = |(name, value): (&String, &Value)| match name.as_str() {
        "key" | "range_end" | "prefix" => {
            let key = STANDARD.decode(value.as_str().unwrap()).unwrap();
            vec![key.escape_ascii().to_string()]
        }
        _ => keys_of(value),
    };
    match body {
        Value::Object(fields) => fields.iter().flat_map(of_field).collect(),
        Value::Array(values) => values.iter().flat_map(keys_of).collect(),
        _ => Vec::new(),
    }
}

#[apply(bounded_test)]
async fn every_call_is_logged_with_its_user_keys_and_outcome() {
    let (server, log, _directory) = start_audited("*", false).await;
    prepare(&server).await;
    let mut callers = vec![(None, String::new()), (None, "wrong".to_owned())];
    for user in ["stranger", "u", "root"] {
        callers.push((Some(user), login(&server, user).await));
    }
    let mut calls = Vec::new();
    for (path, body, columns) in rows() {
        for ((user, token), _) in callers.iter().zip(columns).filter(|(_, it)| *it != "-") {
            // The line of this denial separates those of two calls.
            call(&server, "auth/role/get", &json!({ "role": "next" }), "wrong").await;
            let response = match path.starts_with('/') {
                true => call_grpc(connect(&server), path, &body, token).await,
                false => call(&server, path, &body, token).await,
            };
            calls.push((path, body.clone(), *user, outcome(&response)));
        }
    }
    server.stop().await;
    let text = read_until(&log, "Audit/Stop").await;
    assert!(callers[1..].iter().all(|(_, token)| !text.contains(token.as_str())));
    let mut lines = parse(&text);
    lines.pop();
    let groups: Vec<_> = lines.split(|line| line["kvraft"]["role"] == "next").skip(1).collect();
    assert_eq!(groups.len(), calls.len());
    for ((path, body, user, found), lines) in calls.into_iter().zip(groups) {
        let context = format!("{path} {body} {user:?} {found}: {}", json!(lines));
        let found = found.trim_start_matches('?');
        let is_denied =
            ["token", "denied", "failed"].contains(&found) || (found == "name" && user.is_none());
        let is_unaudited = UNAUDITED.split(' ').any(|it| it == path)
            || (["kv/txn", "maintenance/alarm"].contains(&path) && body == json!({}));
        let is_probe = ["maintenance/status", "cluster/member/list"].contains(&path);
        // Lease 99 does not exist.
        let requests_keys = path == "lease/timetolive" && body["keys"] == true && body["ID"] != 99;
        let lists_keys = requests_keys && found == "ok";
        let has_line = !is_unaudited || lists_keys || (is_denied && !(is_probe && found == "name"));
        assert_eq!(lines.len(), usize::from(has_line), "{context}");
        let Some(line) = lines.first() else { continue };
        assert_eq!(line["event"]["outcome"] == "success", found == "ok", "{context}");
        assert_eq!(line["event"]["type"] == json!(["denied"]), is_denied, "{context}");
        assert_eq!(line["client"]["address"], "127.0.0.1", "{context}");
        if path == "auth/authenticate" {
            let existing = body["name"].as_str().filter(|name| *name == "u");
            assert_eq!(line["user"]["name"].as_str(), existing, "{context}");
        } else if is_denied || found == "ok" {
            assert_eq!(line["user"]["name"].as_str(), user, "{context}");
            assert_eq!(line["kvraft"]["auth"], user.map_or("none", |_| "token"), "{context}");
        }
        let logged = line["kvraft"]["keys"].as_array().unwrap();
        let is_logged =
            |key: &String| logged.iter().any(|it| it["key"] == *key || it["range_end"] == *key);
        assert!(is_unaudited || keys_of(&body).iter().all(is_logged), "{context}");
    }
}

#[apply(bounded_test)]
async fn log_has_changes_and_cancelled_calls_but_no_secrets() {
    let (server, log, _directory) = start_audited("", false).await;
    let member = json!({ "peerURLs": ["http://u:secret@127.0.0.1:1"] });
    call(&server, "cluster/member/add", &member, "").await;
    call(&server, "auth/authenticate", &json!({ "name": "secret", "password": "u" }), "").await;
    let call = async |path, body| call_ok(&server, path, encoded(body), "").await;
    call("auth/user/add", json!({ "name": "u", "password": "secret" })).await;
    call("auth/user/changepw", json!({ "name": "u", "password": "secret" })).await;
    let put = |key| json!({ "requestPut": { "key": key, "value": "@secret" } });
    let compare = json!({ "key": "@k", "target": "VALUE", "value": "@secret" });
    let nested = json!({ "compare": [compare], "success": [put("@no")], "failure": [put("@k")] });
    call("kv/txn", json!({ "success": [{ "requestTxn": nested }] })).await;
    for _ in 0..2 {
        call("lock/unlock", json!({ "key": "@k" })).await;
    }
    call("election/campaign", json!({ "name": "@e", "value": "@secret" })).await;
    let lock = encoded(json!({ "name": "@e" })).to_string();
    let waiting = send_http(server.local_addr(), "POST /v3/lock/lock", &lock).await;
    let queue = json!({ "key": "@e/", "range_end": "@e0" });
    until(async || call("kv/range", queue.clone()).await["count"] == "2").await;
    drop(waiting);
    let text = read_until(&log, r#""action":"Lock/Lock","outcome":"unknown""#).await;
    for absent in ["secret", &STANDARD.encode("secret"), "KV/Range"] {
        assert!(!text.contains(absent), "{text}");
    }
    assert!(text.contains(r#""revision":2,"keys":[{"op":"put","key":"k","changed":true}"#));
    assert!(text.contains(r#""revision":3,"keys":[{"op":"delete","key":"k","changed":true}"#));
    assert!(text.contains(r#""peer_urls":"(redacted)""#), "{text}");
    assert_eq!(text.matches("changed").count(), 2, "{text}");
    server.stop().await;
}

#[apply(bounded_test)]
async fn strict_mode_rejects_audited_requests_but_allows_freeing_space() {
    let (server, log, _directory) = start_audited("x", true).await;
    prepare(&server).await;
    read_until(&log, "AuthEnable").await;
    fs::remove_file(&log).unwrap();
    fs::create_dir(&log).unwrap();
    login(&server, "root").await;
    let has_metric = async |line| http_get(server.local_addr(), "/metrics").await.contains(line);
    until(async || has_metric("\nkvraft_audit_blocked 1\n").await).await;
    let root = login(&server, "root").await;
    for (path, body, expected) in [
        ("kv/put", json!({ "key": "@new" }), "audit log"),
        ("kv/range", json!({ "key": "@w", "range_end": "@y" }), "audit log"),
        ("watch", json!({ "create_request": { "key": "@x" } }), "audit log"),
        ("kv/deleterange", json!({ "key": "@x", "prev_kv": true }), "audit log"),
        ("maintenance/snapshot", json!({}), "audit log"),
        ("kv/range", json!({ "key": "@w", "range_end": "@x" }), "ok"),
        ("kv/deleterange", json!({ "key": "@x" }), "ok"),
        ("kv/compaction", json!({ "revision": 3 }), "ok"),
    ] {
        let found = outcome(&call(&server, path, &encoded(body), &root).await);
        assert!(found.contains(expected), "{path}: {found}");
    }
    assert!(has_metric("\nkvraft_audit_rejected_requests_total 5\n").await);
    fs::remove_dir(&log).unwrap();
    assert!(read_until(&log, "KV/Compact").await.contains("KV/DeleteRange"));
    until(async || has_metric("\nkvraft_audit_blocked 0\n").await).await;
    let put = encoded(json!({ "key": "@new", "prev_kv": true }));
    assert_eq!(call_ok(&server, "kv/put", put, &root).await["prev_kv"], Value::Null);
    server.stop().await;
}

#[apply(bounded_test)]
async fn malformed_reads_are_logged() {
    let (server, log, _directory) = start_audited("", false).await;
    for action in ["KV/Range", "KV/RangeStream", "KV/Txn"] {
        let mut client = Grpc::new(connect(&server));
        client.ready().await.unwrap();
        // Field 1 is a number here, but length-delimited in the expected messages.
        let request = Request::new(LeaseKeepAliveRequest { id: 1 });
        let path = format!("/etcdserverpb.{action}").parse().unwrap();
        let codec = ProstCodec::<_, ()>::default();
        assert!(client.unary(request, path, codec).await.is_err());
        read_until(&log, &format!(r#""action":"{action}""#)).await;
    }
    server.stop().await;
}

#[apply(bounded_test)]
async fn reads_state_what_they_reveal() {
    let (server, log, _directory) = start_audited("s", false).await;
    let call = async |path, body| call_ok(&server, path, encoded(body), "").await;
    call("lease/grant", json!({ "ID": 171, "TTL": 600 })).await;
    call("lease/timetolive", json!({ "ID": 171, "keys": true })).await;
    for key in ["@s", "@other"] {
        call("kv/put", json!({ "key": key, "lease": 171 })).await;
    }
    call("kv/range", json!({ "key": "@s", "revision": 2 })).await;
    call("kv/range", json!({ "key": "@s", "keys_only": true })).await;
    call("kv/range", json!({ "key": "@s", "count_only": true })).await;
    call("lease/timetolive", json!({ "ID": 171, "keys": true })).await;
    let compare = json!({ "key": "@s", "target": "VERSION", "version": 1 });
    let read = json!({ "requestRange": { "key": "@s" } });
    call("kv/txn", json!({ "compare": [compare], "failure": [read] })).await;
    call("watch", json!({ "create_request": { "key": "@s", "start_revision": 3 } })).await;
    let lines = parse(&read_until(&log, "Watch/Watch").await);
    let read = |reveals| json!({ "op": "read", "key": "s", "reveals": reveals });
    let read_with = |name: &str, value: Value| {
        let mut access = read("values");
        access[name] = value;
        access
    };
    let expected = [
        json!([{ "op": "put", "key": "s", "lease": "ab", "changed": true }]),
        json!([{ "op": "put", "key": "other", "lease": "ab", "changed": true }]),
        json!([read_with("revision", 2.into())]),
        json!([read("keys")]),
        json!([read("count")]),
        json!([read("keys")]),
        json!([read("comparison"), read_with("skipped", true.into())]),
        json!([read_with("revision", 3.into())]),
    ];
    assert!(lines[2..].iter().map(|line| &line["kvraft"]["keys"]).eq(&expected), "{lines:#?}");
    for line in &lines {
        assert!(line["ecs"]["version"].is_string() && line["event"]["category"][0].is_string());
        assert_eq!(line["event"]["kind"], "event");
    }
    assert_eq!(lines[1]["client"]["ip"], "127.0.0.1");
    server.stop().await;
}

#[apply(bounded_test)]
async fn transaction_that_is_nested_too_deeply_is_an_invalid_argument() {
    use kvraft_proto::etcdserverpb::{RequestOp, TxnRequest, kv_client::KvClient, request_op};
    let (server, log, _directory) = start_audited("", false).await;
    let nest = |txn, _| {
        let request = Some(request_op::Request::RequestTxn(txn));
        TxnRequest { success: vec![RequestOp { request }], ..TxnRequest::default() }
    };
    let mut client = KvClient::new(connect(&server));
    let status = client.txn((0..60).fold(TxnRequest::default(), nest)).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    read_until(&log, "nested too deeply").await;
    server.stop().await;
}

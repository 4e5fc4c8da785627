//! Tests authorization on real servers: the whole API against a table that matches etcd 3.7, and
//! the effects of permission changes.

mod audit;
mod link;
mod phases;

use std::{path::Path, sync::LazyLock, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures::{Stream, StreamExt as _, stream};
use kvraft_proto::DESCRIPTORS;
use kvraft_proto::etcdserverpb::{
    LeaseKeepAliveRequest, WatchRequest, WatchResponse, kv_client::KvClient,
    lease_client::LeaseClient, watch_client::WatchClient,
};
use kvraft_server::{AuthToken, JwtSettings, Server, ServerConfig};
use prost_reflect::{DescriptorPool, DynamicMessage};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tonic::{Code, Request, Status, Streaming, client::Grpc, transport::Channel};
use tonic_prost::ProstCodec;

use super::{
    TEST_TIME_MAX, apply, bounded_test, cluster_configs, connect, http_get, put_request,
    range_request, run, simulated_test, soon, stop_all, watch_request, with_token,
};

async fn start(count: u64) -> (Vec<Server>, TempDir) {
    start_with(count, |_, _| {}).await
}

/// Like `start`, with modified settings. `set` receives a directory for their files.
async fn start_with(count: u64, set: impl Fn(&mut ServerConfig, &Path)) -> (Vec<Server>, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let mut servers = Vec::new();
    for mut config in cluster_configs(directory.path(), count) {
        config.bcrypt_cost = 4;
        set(&mut config, directory.path());
        servers.push(run(&config).await);
    }
    (servers, directory)
}

/// Calls a method through the gateway. For a stream, reads only the first response.
async fn call(server: &Server, path: &str, body: &Value, token: &str) -> Value {
    let line = format!("POST /v3/{path}");
    let mut request = kvraft_http::Request::new(server.local_addr(), &line, &body.to_string());
    if !token.is_empty() {
        request = request.header("authorization", token);
    }
    if ["watch", "lease/keepalive", "maintenance/snapshot", "election/observe"].contains(&path) {
        request = request.until("\n");
    }
    match request.send().await {
        Err(kvraft_http::Error::NoResponse(_)) => {
            json!({ "code": 14, "message": "a stalled server closed the connection" })
        }
        response => response.unwrap().body.lines().next().unwrap().parse().unwrap(),
    }
}

/// Calls a method over gRPC. Returns the error or cancel reason in the gateway's format, or else an
/// empty object.
async fn call_grpc(channel: Channel, path: &str, body: &Value, token: &str) -> Value {
    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).unwrap());
    let (service, name) = path[1..].split_once('/').unwrap();
    let service = POOL.get_service_by_name(service);
    let method = service.unwrap().methods().find(|method| method.name() == name).unwrap();
    let message = DynamicMessage::deserialize(method.input(), body).unwrap();
    let request = if token.is_empty() { Request::new(message) } else { with_token(message, token) };
    let response = match name {
        "Watch" => first_response(channel, path, request).await.map(|it: Option<WatchResponse>| {
            let reason = it.filter(|it| it.canceled).map(|it| it.cancel_reason);
            json!({ "result": { "cancel_reason": reason } })
        }),
        _ => first_response::<()>(channel, path, request).await.map(|_| json!({})),
    };
    response.unwrap_or_else(|it| json!({ "code": it.code() as i32, "message": it.message() }))
}

async fn first_response<T: prost::Message + Default + 'static>(
    channel: Channel,
    path: &str,
    request: Request<DynamicMessage>,
) -> Result<Option<T>, Status> {
    let mut client = Grpc::new(channel);
    client.ready().await.unwrap();
    let path = path.parse().unwrap();
    let codec = ProstCodec::<_, T>::default();
    client.server_streaming(request, path, codec).await?.into_inner().message().await
}

/// The rows of the permission table: call, request and expected responses.
fn rows() -> impl Iterator<Item = (&'static str, Value, Vec<&'static str>)> {
    let lines = include_str!("../permissions.txt").lines();
    lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
        let mut columns = line.split(" | ");
        let path = columns.next().unwrap();
        let body = columns.next().unwrap();
        (path, encoded(serde_json::from_str(body).unwrap()), columns.collect())
    })
}

async fn call_ok(server: &Server, path: &str, body: Value, token: &str) -> Value {
    let response = call(server, path, &body, token).await;
    assert_eq!(outcome(&response), "ok", "{path} {body}: {response}");
    response
}

async fn login(server: &Server, user: &str) -> String {
    let body = json!({ "name": user, "password": user });
    call_ok(server, "auth/authenticate", body, "").await["token"].as_str().unwrap().to_owned()
}

/// Returns the permission table's name for this response.
fn outcome(response: &Value) -> String {
    let error = if response["error"].is_object() { &response["error"] } else { response };
    let reason = response["result"]["cancel_reason"].as_str();
    let (code, text) = match (error["code"].as_i64(), reason) {
        (Some(code), _) => (Some(code), error["message"].as_str().unwrap()),
        (None, Some(reason)) => (None, reason.rsplit("desc = ").next().unwrap()),
        (None, None) => return "ok".to_owned(),
    };
    for (name, known_code, known_text) in [
        ("name", 3, "etcdserver: user name is empty"),
        ("token", 16, "etcdserver: invalid auth token"),
        ("denied", 7, "etcdserver: permission denied"),
        ("failed", 3, "etcdserver: authentication failed, invalid user ID or password"),
    ] {
        match code {
            _ if text != known_text => {}
            None => return name.to_owned(),
            Some(code) if code == known_code => return name.to_owned(),
            Some(code) if code == i64::from(Code::Unknown as i32) => return format!("?{name}"),
            Some(_) => {}
        }
    }
    format!("{} {text}", code.unwrap_or_default())
}

/// Base64-encodes every string that starts with `@`.
fn encoded(value: Value) -> Value {
    match value {
        Value::String(text) => match text.strip_prefix('@') {
            Some(text) => STANDARD.encode(text).into(),
            None => text.into(),
        },
        Value::Array(values) => values.into_iter().map(encoded).collect(),
        Value::Object(fields) => {
            fields.into_iter().map(|(name, value)| (name, encoded(value))).collect()
        }
        other => other,
    }
}

/// Creates the users and keys that the table of expected permissions refers to.
async fn prepare(server: &Server) {
    let call = async |path, body| drop(call_ok(server, path, encoded(body), "").await);
    for user in ["root", "u", "stranger"] {
        call("auth/user/add", json!({ "name": user, "password": user })).await;
    }
    call("auth/user/grant", json!({ "user": "root", "role": "root" })).await;
    call("auth/role/add", json!({ "name": "r" })).await;
    call("auth/user/grant", json!({ "user": "u", "role": "r" })).await;
    for (kind, key, end) in [("READWRITE", "@a", "@b"), ("READ", "@c", ""), ("WRITE", "@d", "")] {
        let perm = json!({ "permType": kind, "key": key, "range_end": end });
        call("auth/role/grant", json!({ "name": "r", "perm": perm })).await;
    }
    for (lease, key) in [(77, "@x"), (78, "@a1"), (79, "@c"), (80, "@x0"), (81, "@x1"), (82, "")] {
        call("lease/grant", json!({ "ID": lease, "TTL": 6000 })).await;
        if !key.is_empty() {
            call("kv/put", json!({ "key": key, "lease": lease })).await;
        }
    }
    call("auth/enable", json!({})).await;
}

#[apply(bounded_test)]
async fn permissions_of_every_call_match_etcd() {
    let (servers, _directory) = start(1).await;
    let server = &servers[0];
    prepare(server).await;
    let mut tokens = vec![String::new(), "wrong".to_owned()];
    for user in ["stranger", "u", "root"] {
        tokens.push(login(server, user).await);
    }
    let mut wrong = Vec::new();
    let mut count = 0;
    for (path, body, columns) in rows() {
        for (column, expected) in columns.into_iter().enumerate().filter(|(_, it)| *it != "-") {
            let found = outcome(&match path.starts_with('/') {
                true => call_grpc(connect(server), path, &body, &tokens[column]).await,
                false => call(server, path, &body, &tokens[column]).await,
            });
            let is_refused = ["name", "token", "denied"].contains(&found.as_str());
            if found != expected && (expected != "any" || is_refused) {
                wrong.push(format!("column {column}, {found}: {path} {body}"));
            }
            count += 1;
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    // Probes need no credentials.
    let response = http_get(server.local_addr(), "/readyz").await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert!(count > 400, "the table has rows: {count}");
    stop_all(servers).await;
}

#[apply(bounded_test)]
async fn token_is_valid_on_every_server_until_password_changes() {
    let (servers, _directory) = start(3).await;
    prepare(&servers[0]).await;
    let user = login(&servers[1], "u").await;
    let root = login(&servers[2], "root").await;
    let mut clients: Vec<_> = servers.iter().map(|it| KvClient::new(connect(it))).collect();
    for client in &mut clients {
        client.range(with_token(range_request("a1"), &user)).await.unwrap();
        let refused = client.range(with_token(range_request("x"), &user)).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied);
        let stream = client.range_stream(with_token(range_request("x"), &user)).await;
        let refused = match stream {
            Ok(stream) => stream.into_inner().message().await.unwrap_err(),
            Err(refused) => refused,
        };
        assert_eq!(refused.code(), Code::PermissionDenied);
    }
    // Changes to unrelated roles do not affect the client.
    call_ok(&servers[0], "auth/role/add", json!({ "name": "other" }), &root).await;
    let put = put_request("a1", "");
    for client in &mut clients {
        client.put(with_token(put.clone(), &user)).await.unwrap();
    }
    let body = json!({ "name": "u", "password": "new" });
    call_ok(&servers[0], "auth/user/changepw", body, &root).await;
    for client in &mut clients {
        let refused = client.put(with_token(put.clone(), &user)).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated);
        client.range(with_token(range_request("x"), &root)).await.unwrap();
    }
    call_ok(&servers[1], "auth/disable", json!({}), &root).await;
    call_ok(&servers[1], "auth/enable", json!({}), "").await;
    let refused = clients[1].range(with_token(range_request("x"), &root)).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated, "disabling authentication revokes tokens");
    stop_all(servers).await;
}

/// A token kept in use at one server stays valid at another.
#[apply(simulated_test)]
async fn token_use_extends_its_life_on_every_server() {
    let time_to_live = Duration::from_secs(3);
    let (servers, _directory) =
        start_with(2, |config, _| config.auth_token_ttl = time_to_live).await;
    prepare(&servers[0]).await;
    let range = encoded(json!({ "key": "@a1" }));
    let user = login(&servers[0], "u").await;
    for _ in 0..6 {
        call_ok(&servers[0], "kv/range", range.clone(), &user).await;
        tokio::time::sleep(time_to_live / 4).await;
    }
    call_ok(&servers[1], "kv/range", range, &user).await;
    stop_all(servers).await;
}

pub(super) fn use_jwt(config: &mut ServerConfig, directory: &Path, time_to_live: Duration) {
    let key = directory.join("key");
    std::fs::write(&key, "secret").unwrap();
    let sign_method = "HS256".to_owned();
    let private_key = Some(key);
    config.auth_token =
        AuthToken::Jwt(JwtSettings { sign_method, public_key: None, private_key, time_to_live });
}

#[apply(bounded_test)]
async fn overlong_password_and_login_without_a_signing_key_are_rejected() {
    let (servers, _directory) = start_with(1, |config, directory| {
        let key = directory.join("key");
        std::fs::write(&key, rcgen::KeyPair::generate().unwrap().public_key_pem()).unwrap();
        let setting = format!("jwt,sign-method=ES256,pub-key={}", key.display());
        config.auth_token = setting.parse().unwrap();
    })
    .await;
    let user = |password: &str| json!({ "name": "u", "password": password });
    let response = call(&servers[0], "auth/user/add", &user(&"x".repeat(73)), "").await;
    assert_eq!(outcome(&response), "2 bcrypt: password length exceeds 72 bytes");
    prepare(&servers[0]).await;
    let response = call(&servers[0], "auth/authenticate", &user("u"), "").await;
    assert_eq!(outcome(&response), "2 auth: token signing attempted with verify-only key");
    stop_all(servers).await;
}

/// A password change invalidates a stolen `root` token.
#[apply(bounded_test)]
async fn password_change_invalidates_jwt() {
    let (servers, _directory) =
        start_with(1, |config, directory| use_jwt(config, directory, TEST_TIME_MAX)).await;
    let server = &servers[0];
    prepare(server).await;
    let stolen = login(server, "root").await;
    // A client cannot replace the token of an open stream, so that token stays valid after role
    // changes. Only the password change invalidates it.
    let (requests, mut responses) = watch(server, &stolen).await;
    let mut created = async || {
        requests.send(watch_request("a1", 0)).unwrap();
        responses.message().await.unwrap().unwrap()
    };
    assert_eq!(created().await.cancel_reason, "");
    for role in ["one", "two"] {
        call_ok(server, "auth/role/add", json!({ "name": role }), &stolen).await;
    }
    assert_eq!(created().await.cancel_reason, "");
    let body = json!({ "name": "root", "password": "root" });
    call_ok(server, "auth/user/changepw", body, &stolen).await;
    assert!(created().await.cancel_reason.ends_with("invalid auth token"));
    for (path, body) in [
        ("auth/role/add", json!({ "name": "three" })),
        ("maintenance/snapshot", json!({})),
        ("maintenance/status", json!({})),
    ] {
        assert_eq!(outcome(&call(server, path, &body, &stolen).await), "token", "{path}");
    }
    let new = login(server, "root").await;
    call_ok(server, "auth/role/add", json!({ "name": "three" }), &new).await;
    stop_all(servers).await;
}

#[apply(simulated_test)]
async fn expired_token_is_rejected_on_open_streams() {
    tokio::join!(outlive_a_token(true), outlive_a_token(false));
}

async fn outlive_a_token(is_jwt: bool) {
    let time_to_live = Duration::from_secs(1);
    let (mut servers, _directory) = start_with(1, |config, directory| match is_jwt {
        true => use_jwt(config, directory, time_to_live),
        false => config.auth_token_ttl = time_to_live,
    })
    .await;
    let server = servers.remove(0);
    prepare(&server).await;
    let mut leases = LeaseClient::new(connect(&server));
    let renewal = LeaseKeepAliveRequest { id: 78 };
    // On a busy machine the token may expire before its first use. In that case, log in again.
    let (token, creations, mut watching, renewals, mut renewed) = soon(async || {
        let token = login(&server, "u").await;
        let (creations, mut watching) = watch(&server, &token).await;
        creations.send(watch_request("a1", 0)).unwrap();
        let is_created = !watching.message().await.unwrap().unwrap().canceled;
        let (renewals, sent) = request_stream();
        renewals.send(renewal).unwrap();
        let renewed = leases.lease_keep_alive(with_token(sent, &token)).await;
        let mut renewed = renewed.ok()?.into_inner();
        renewed.message().await.ok()?;
        is_created.then_some((token, creations, watching, renewals, renewed))
    })
    .await;
    // Wait for the token to expire. Each use renews a simple token, so sleep for longer than its
    // TTL between polls.
    let read = encoded(json!({ "key": "@a1" }));
    loop {
        tokio::time::sleep(time_to_live * 5 / 4).await;
        if outcome(&call(&server, "kv/range", &read, &token).await) == "token" {
            break;
        }
    }
    creations.send(watch_request("c", 0)).unwrap();
    let rejection = watching.message().await.unwrap().unwrap();
    assert!(rejection.canceled && rejection.cancel_reason.ends_with("invalid auth token"));
    renewals.send(renewal).unwrap();
    assert_eq!(renewed.message().await.unwrap_err().code(), Code::Unauthenticated);
    // As in etcd, the existing watcher keeps receiving events after its token has expired.
    soon(async || {
        let token = login(&server, "u").await;
        (outcome(&call(&server, "kv/put", &read, &token).await) == "ok").then_some(())
    })
    .await;
    assert_eq!(watching.message().await.unwrap().unwrap().events.len(), 1);
    drop((creations, renewals));
    server.stop().await;
}

fn request_stream<T>() -> (UnboundedSender<T>, impl Stream<Item = T>) {
    let (requests, sent) = unbounded_channel();
    let sent = stream::unfold(sent, |mut sent: UnboundedReceiver<_>| async {
        let request = sent.recv().await?;
        Some((request, sent))
    });
    (requests, sent)
}

/// Opens a watch stream and returns its request sender and its responses.
async fn watch(
    server: &Server,
    token: &str,
) -> (UnboundedSender<WatchRequest>, Streaming<WatchResponse>) {
    try_watch(server, token).await.unwrap()
}

async fn try_watch(
    server: &Server,
    token: &str,
) -> Result<(UnboundedSender<WatchRequest>, Streaming<WatchResponse>), Status> {
    let (requests, sent) = request_stream();
    let responses = WatchClient::new(connect(server)).watch(with_token(sent, token)).await?;
    Ok((requests, responses.into_inner()))
}

/// A server without quorum still authenticates users, so an operator can inspect it and back it up.
#[apply(bounded_test)]
async fn authentication_works_without_quorum() {
    let (mut servers, _directory) = start(2).await;
    prepare(&servers[0]).await;
    let user = login(&servers[1], "u").await;
    servers.pop().unwrap().stop().await;
    let root = login(&servers[0], "root").await;
    call_ok(&servers[0], "maintenance/status", json!({}), &root).await;
    call_ok(&servers[0], "maintenance/snapshot", json!({}), &root).await;
    // The stopped server issued this token, and the remaining server has not seen it yet.
    let range = encoded(json!({ "key": "@a1", "serializable": true }));
    call_ok(&servers[0], "kv/range", range, &user).await;
    // As in etcd, the watch is created and receives events once there is a leader.
    let mut watch = WatchClient::new(connect(&servers[0]));
    let requests = stream::iter([watch_request("a1", 0)]).chain(stream::pending());
    let mut responses = watch.watch(with_token(requests, &user)).await.unwrap().into_inner();
    let created = responses.message().await.unwrap().unwrap();
    assert!(created.created && !created.canceled, "{created:?}");
    drop(responses);
    servers.pop().unwrap().stop().await;
}

#[apply(bounded_test)]
async fn revoked_permission_cancels_watch() {
    let (servers, _directory) = start(1).await;
    let server = &servers[0];
    prepare(server).await;
    let user = login(server, "u").await;
    let root = login(server, "root").await;
    let (requests, mut responses) = watch(server, &user).await;
    requests.send(watch_request("a1", 0)).unwrap();
    requests.send(watch_request("c", 0)).unwrap();
    for watch_id in [0, 1] {
        let created = responses.message().await.unwrap().unwrap();
        assert!(created.created && !created.canceled && created.watch_id == watch_id);
    }
    let put = async |key: &str| {
        let body = encoded(json!({ "key": format!("@{key}"), "value": "@1" }));
        call_ok(server, "kv/put", body, &root).await;
    };
    put("a1").await;
    let updates = responses.message().await.unwrap().unwrap();
    assert_eq!((updates.watch_id, updates.events.len()), (0, 1));
    let body = encoded(json!({ "role": "r", "key": "@a", "range_end": "@b" }));
    call_ok(server, "auth/role/revoke", body, &root).await;
    put("a1").await;
    put("c").await;
    let mut updates: Vec<WatchResponse> = Vec::new();
    while updates.len() < 2 {
        updates.push(responses.message().await.unwrap().unwrap());
    }
    updates.sort_by_key(|updates| updates.watch_id);
    let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    assert!(
        updates[0].canceled && updates[0].events.is_empty() && updates[0].cancel_reason == reason
    );
    assert_eq!(
        (updates[1].canceled, updates[1].events.len()),
        (false, 1),
        "the other watch continues"
    );
    drop(requests);
    stop_all(servers).await;
}

//! Tests the requests and responses of clients without gRPC: Patroni, APISIX, `curl`, probes and
//! Prometheus.

use std::net::SocketAddr;

use futures::{StreamExt as _, stream};
use kvraft_proto::etcdserverpb::{
    LeaseKeepAliveRequest, WatchRequest, kv_client::KvClient, lease_client::LeaseClient,
    watch_client::WatchClient,
};
use kvraft_server::{Server, ServerConfig};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    runtime::Runtime,
};
use tonic::codegen::http::Request;

use super::{
    apply, bounded_test, connect, free_address, put_request, read_all, send_http, simulated_test,
    start_single, until,
};

async fn start() -> (Server, TempDir) {
    start_with(|_| {}).await
}

async fn start_with(change: impl FnOnce(&mut ServerConfig)) -> (Server, TempDir) {
    let (server, _, directory) = start_single(change).await;
    until(async || fetch(&server, "GET /readyz", "").await.0 == 200).await;
    (server, directory)
}

async fn send(server: &Server, method_path: &str, body: &str) -> TcpStream {
    send_http(server.local_addr(), method_path, body).await
}

/// Sends a request and returns the response's status and body.
async fn fetch(server: &Server, method_path: &str, body: &str) -> (u16, String) {
    fetch_at(server.local_addr(), method_path, body).await
}

async fn fetch_at(address: SocketAddr, method_path: &str, body: &str) -> (u16, String) {
    let response = request(address, method_path, body).send().await.unwrap();
    (response.status.as_u16(), response.body)
}

/// Prepares a request for the host `x`, which some tests allow.
fn request(address: SocketAddr, method_path: &str, body: &str) -> kvraft_http::Request {
    kvraft_http::Request::new(address, method_path, body).header("host", "x")
}

/// Posts JSON and returns the status and the body without its `header` field.
pub(super) async fn call(server: &Server, path: &str, body: &Value) -> (u16, Value) {
    let (status, body) = fetch(server, &format!("POST {path}"), &body.to_string()).await;
    let mut body: Value = serde_json::from_str(&body).unwrap();
    let header = body.as_object_mut().unwrap().remove("header");
    assert!(
        header.is_none_or(|header| header["cluster_id"].is_string()),
        "64-bit numbers are encoded as strings"
    );
    (status, body)
}

/// Ids that come from etcd use all 64 bits.
#[apply(bounded_test)]
async fn members_with_the_highest_ids_are_added_and_removed() {
    let own = u64::MAX - 4097;
    let (server, _, _directory) = start_single(|config| {
        config.cluster.0 = u64::MAX;
        config.member.0 = own;
        config.members[0].id.0 = own;
    })
    .await;
    let learner = json!({ "peerURLs": [format!("http://{}", free_address())], "isLearner": true });
    for id in [u64::MAX - 1, u64::MAX] {
        let (_, added) = call(&server, "/v3/cluster/member/add", &learner).await;
        assert_eq!(added["member"]["ID"], id.to_string(), "{added}");
        let (_, left) = call(&server, "/v3/cluster/member/remove", &json!({ "ID": id })).await;
        assert_eq!(left["members"][0]["ID"], own.to_string(), "{left}");
    }
    let (_, refused) = call(&server, "/v3/cluster/member/add", &learner).await;
    assert!(refused.to_string().contains("member ids are exhausted"), "{refused}");
    server.stop().await;
}

#[apply(bounded_test)]
async fn json_encoding_matches_etcd() {
    let (server, _directory) = start().await;
    let refused = |code: i32, text: &str| json!({ "code": code, "error": text, "message": text });
    let pair = json!({ "key": "Zm9v", "create_revision": "2", "mod_revision": "2", "version": "1",
        "value": "YmFy", "lease": "7" });
    for (path, body, status, expected) in [
        ("lease/grant", json!({ "TTL": 60, "ID": "7" }), 200, json!({ "TTL": "60", "ID": "7" })),
        (
            "kv/put",
            json!({ "key": "Zm9v", "value": "YmFy", "lease": 7, "new": {} }),
            200,
            json!({}),
        ),
        ("kv/range", json!({ "key": "Zm9v" }), 200, json!({ "kvs": [pair], "count": "1" })),
        (
            "kv/txn",
            json!({
                "compare": [{ "key": "Zm9v", "target": "MOD", "result": 1, "mod_revision": "1" }],
                "success": [{ "requestRange": { "key": "Zm9v", "count_only": true } }],
            }),
            200,
            json!({ "succeeded": true, "responses": [
                { "response_range": { "header": { "revision": "2" }, "count": "1" } },
            ] }),
        ),
        ("kv/range", json!({}), 400, refused(3, "etcdserver: key is not provided")),
        (
            "lease/revoke",
            json!({ "ID": 8 }),
            404,
            refused(5, "etcdserver: requested lease not found"),
        ),
        (
            "auth/authenticate",
            json!({ "name": "root" }),
            400,
            refused(9, "etcdserver: authentication is not enabled"),
        ),
        ("kv/lease/revoke", json!({ "ID": 7 }), 200, json!({})),
        ("nothing", json!({}), 404, refused(5, "Not Found")),
    ] {
        let response = call(&server, &format!("/v3/{path}"), &body).await;
        assert_eq!(response, (status, expected), "{path} {body}");
    }
    for bad in ["{", "[]", "\u{0}", &"[".repeat(1000), r#"{"key":"!"}"#, r#"{"limit":"9e99"}"#] {
        assert_eq!(fetch(&server, "POST /v3/kv/range", bad).await.0, 400, "{bad}");
    }
    let large = format!(r#"{{"key":"{}"}}"#, "A".repeat(5 << 20));
    assert_eq!(fetch(&server, "POST /v3/kv/put", &large).await.0, 429);
    server.stop().await;
}

#[apply(bounded_test)]
async fn body_that_can_never_fit_does_not_invite_a_retry() {
    let (server, _directory) = start().await;
    let (status, body) = fetch(&server, "POST /v3/kv/put", &"[".repeat(100_000)).await;
    assert!(status == 400 && body.contains("limits.waiting-size"), "{status} {body}");
    server.stop().await;
}

#[apply(bounded_test)]
async fn watch_sends_one_chunk_per_message() {
    let (server, _directory) = start().await;
    let mut watch = send(&server, "POST /v3/watch", r#"{"create_request":{"key":"YQ=="}}"#).await;
    let mut received = String::new();
    for expected in [r#""created":true}}"#, r#""events":[{"kv":{"key":"YQ==","#, "server stopped"] {
        while !received.contains(expected) {
            let mut buffer = [0; 4096];
            let size = watch.read(&mut buffer).await.unwrap();
            assert!(size > 0, "the stream has ended: {received}");
            received.push_str(str::from_utf8(&buffer[..size]).unwrap());
        }
        if expected.contains("created") {
            call(&server, "/v3/kv/put", &json!({ "key": "YQ==" })).await;
        } else if expected.contains("events") {
            let (_, page) = fetch(&server, "GET /metrics", "").await;
            assert!(page.contains("\netcd_debugging_mvcc_watcher_total 1\n"), "{page}");
            assert!(page.contains("\netcd_mvcc_put_total 1\n"), "{page}");
            tokio::spawn(server.stop());
            break;
        }
    }
    watch.read_to_string(&mut received).await.unwrap();
    let (head, body) = received.split_once("\r\n\r\n").unwrap();
    assert!(head.contains("\r\nx-accel-buffering: no"), "{head}");
    // In the chunked body, lines with a chunk's size alternate with JSON messages, until size 0.
    let lines: Vec<_> = body.split("\r\n").collect();
    for chunk in lines.chunks(2).take_while(|chunk| chunk[0] != "0") {
        assert_eq!(usize::from_str_radix(chunk[0], 16).unwrap(), chunk[1].len());
        let message: Value = serde_json::from_str(chunk[1]).unwrap();
        assert!(message["result"].is_object() || message["error"]["message"].is_string());
    }
}

/// A polling client cannot end a stream itself, so it sets a timeout.
#[apply(simulated_test)]
async fn streams_end_at_the_client_timeout() {
    let (server, _directory) = start().await;
    for path in ["/v3/watch", "/v3/election/observe"] {
        let body = r#"{"create_request":{"key":"YQ=="}}"#;
        let request = request(server.local_addr(), &format!("POST {path}"), body);
        let received = request.header("grpc-timeout", "1S").send().await.unwrap().body;
        assert!(received.contains(r#""message":"context deadline exceeded""#), "{received}");
    }
    server.stop().await;
}

#[apply(bounded_test)]
async fn probes_and_metrics_are_served() {
    let (server, _directory) = start().await;
    let (_, version) = fetch(&server, "GET /version", "").await;
    let version: Value = serde_json::from_str(&version).unwrap();
    let parts = version["etcdserver"].as_str().unwrap().split('.').map(str::parse::<u32>);
    assert_eq!(parts.filter(Result::is_ok).count(), 3, "{version}");
    let minor = version["etcdserver"].as_str().unwrap().rsplit_once('.').unwrap().0;
    assert_eq!(version["etcdcluster"], format!("{minor}.0"));

    let healthy = r#"{"health":"true","reason":""}"#;
    for (method_path, status, expected) in [
        ("GET /health", 200, healthy),
        ("GET /health?serializable=true", 200, healthy),
        ("GET /livez", 200, "ok\n"),
        ("GET /readyz?verbose&exclude=serializable_read", 200, "[+]linearizable_read ok\n"),
        ("GET /readyz/non_learner", 200, "ok\n"),
        ("GET /readyz/nothing", 404, "gRPC"),
        ("GET /", 404, "gRPC"),
        ("POST /metrics", 200, "etcd_server_has_leader"),
        ("POST /health", 405, "Method Not Allowed"),
        ("GET /v3/kv/range", 501, "Method Not Allowed"),
    ] {
        let (actual, body) = fetch(&server, method_path, "").await;
        assert!(actual == status && body.contains(expected), "{method_path}: {actual} {body}");
    }
    // A client whose endpoint URL ends with a slash sends a double slash, and is redirected.
    let response =
        request(server.local_addr(), "POST //v3/kv/range?a=//b", "").send().await.unwrap();
    assert_eq!(response.status, 307);
    assert_eq!(response.headers["location"], "/v3/kv/range?a=//b");

    assert!(ends_with_headers(server.local_addr(), "HEAD", "/health").await);
    assert!(!ends_with_headers(server.local_addr(), "GET", "/health").await);

    let (_, page) = fetch(&server, "GET /metrics", "").await;
    for sample in [
        "etcd_server_has_leader 1",
        "etcd_server_leader_changes_seen_total 1",
        "etcd_server_proposals_failed_total 0",
        "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"} ",
        "etcd_disk_backend_commit_duration_seconds_bucket{le=\"8.192\"} ",
        "etcd_mvcc_db_total_size_in_bytes ",
        "grpc_server_started_total{grpc_method=\"Watch\",grpc_service=\"etcdserverpb.Watch\",\
         grpc_type=\"bidi_stream\"} 0",
        "grpc_server_handled_total{grpc_code=\"Unavailable\",grpc_method=\"Put\",\
         grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 0",
        "etcd_server_client_requests_total{client_api_version=\"unknown\",type=\"stream\"} 0",
        "etcd_server_range_duration_seconds_bucket{success=\"false\",le=\"0.0001\"} 0",
        "process_start_time_seconds ",
    ] {
        assert!(page.lines().any(|line| line.starts_with(sample)), "{sample} is not in {page}");
    }
    // Health probes perform reads, so the count of successful ranges is no longer 0.
    let none = "etcd_server_range_duration_seconds_count{success=\"true\"} 0\n";
    assert!(!page.contains(none), "{page}");
    server.stop().await;
}

/// HAProxy sends OPTIONS by default, and `nc -N` half-closes the connection right after the
/// request.
#[apply(bounded_test)]
async fn load_balancer_and_shell_probes_succeed_on_every_port() {
    let metrics = free_address();
    let (server, _directory) = start_with(|it| it.listen_metrics_plain = vec![metrics]).await;
    let probes = ["OPTIONS /", "OPTIONS *", "OPTIONS /health", "OPTIONS /v3/kv/range"];
    let probes = probes.into_iter().chain(["GET /health", "HEAD /readyz", "GET /metrics"]);
    let endings = ["HTTP/1.0\r\n\r\n", "HTTP/1.0\n\n", "HTTP/1.1\r\nHost: x\r\n\r\n"];
    for (probe, ending) in probes.flat_map(|probe| endings.map(|ending| (probe, ending))) {
        for address in [server.local_addr(), metrics] {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(format!("{probe} {ending}").as_bytes()).await.unwrap();
            stream.shutdown().await.unwrap();
            let response = read_all(stream).await;
            assert_eq!(response.split(' ').nth(1), Some("200"), "{probe} {ending:?}: {response}");
            let is_complete = !response.contains("# HELP") || response.contains("\nprocess_");
            assert!(is_complete, "{response}");
        }
    }
    assert!(!ends_with_headers(metrics, "GET", "/health").await);

    // A watcher that half-closes its connection counts as disconnected, and its stream ends.
    let mut watch = send(&server, "POST /v3/watch", r#"{"create_request":{"key":"YQ=="}}"#).await;
    watch.read_u8().await.unwrap();
    watch.shutdown().await.unwrap();
    drop(watch.read_to_end(&mut Vec::new()).await);
    server.stop().await;
}

/// Client disconnects and writes rejected for lack of space must not count as server failures in
/// the metrics, because operators alert on those.
#[apply(bounded_test)]
async fn client_errors_do_not_count_as_server_failures() {
    let (server, _directory) = start_with(|config| config.limits.disk_reserve = 1 << 60).await;
    let url = format!("http://{}", server.local_addr());
    let clients = Runtime::new().unwrap();
    let calls = async move {
        let mut client = WatchClient::connect(url.clone()).await.unwrap();
        let requests = stream::iter([WatchRequest::default()]).chain(stream::pending());
        client.watch(requests).await.unwrap();
        let mut client = LeaseClient::connect(url).await.unwrap();
        let requests = stream::iter([LeaseKeepAliveRequest { id: 1 }]).chain(stream::pending());
        client.lease_keep_alive(requests).await.unwrap();
    };
    clients.spawn(calls).await.unwrap();
    // Drops the clients' connections.
    clients.shutdown_background();
    assert_eq!(call(&server, "/v3/kv/put", &json!({ "key": "YQ==" })).await.0, 429);

    let ended = |method: &str, service: &str| {
        format!(
            "{{grpc_code=\"Canceled\",grpc_method=\"{method}\",grpc_service=\"etcdserverpb.{service}\",\
             grpc_type=\"bidi_stream\"}} 1\n"
        )
    };
    let expected = [ended("Watch", "Watch"), ended("LeaseKeepAlive", "Lease")];
    let mut page = String::new();
    while !expected.iter().all(|sample| page.contains(sample)) {
        let mut failed = page.lines().filter(|line| line.contains("grpc_code=\"Unknown\""));
        assert!(failed.all(|line| line.ends_with(" 0")), "{page}");
        page = fetch(&server, "GET /metrics", "").await.1;
    }
    assert!(page.contains("\netcd_server_proposals_failed_total 0\n"), "{page}");
    server.stop().await;
}

async fn ends_with_headers(address: SocketAddr, method: &str, path: &str) -> bool {
    let socket = TcpStream::connect(address).await.unwrap();
    let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
    let connection = tokio::spawn(connection);
    let request =
        Request::builder().method(method).uri(format!("http://x{path}")).body(()).unwrap();
    let (response, _) = client.send_request(request, true).unwrap();
    let response = response.await.unwrap();
    assert_eq!(response.status(), 200);
    connection.abort();
    response.body().is_end_stream()
}

/// Extra client addresses serve the full API. The metrics address serves probes and Prometheus, but
/// no keys.
#[apply(bounded_test)]
async fn extra_ports_serve_only_their_routes() {
    let clients = free_address();
    let metrics = free_address();
    let (server, _directory) = start_with(|config| {
        config.listen_client_also = vec![clients];
        config.listen_metrics_plain = vec![metrics];
        config.host_whitelist = vec!["x".to_owned()];
    })
    .await;
    for (path, of_clients, of_metrics) in [
        ("GET /metrics", 200, 200),
        ("GET /readyz", 200, 200),
        ("GET /version", 200, 200),
        ("POST /v3/maintenance/status", 200, 404),
    ] {
        assert_eq!(fetch_at(clients, path, "").await.0, of_clients, "{path}");
        assert_eq!(fetch_at(metrics, path, "").await.0, of_metrics, "{path}");
    }
    let foreign = request(clients, "GET /version", "").header("host", "evil");
    assert_eq!(foreign.send().await.unwrap().status, 421);
    server.stop().await;
}

#[apply(bounded_test)]
async fn web_pages_need_a_listed_origin_and_never_reach_the_peer_port() {
    let metrics = free_address();
    let (server, config, _directory) = start_single(|config| {
        config.listen_metrics = Some(metrics);
        config.cors = vec!["http://app.example".to_owned()];
    })
    .await;
    let clients = config.listen_client;
    let key = json!({ "key": "aw==" });
    for origin in ["http://page.example", "http://x", "null", "http://app.example"] {
        let stored = call(&server, "/v3/kv/range", &key).await;
        assert_eq!(stored, (200, json!({})), "before {origin}");
        let is_listed = origin == config.cors[0];
        for (address, line, body) in [
            (clients, "OPTIONS /v3/kv/put", ""),
            (clients, "POST /v3/kv/put", &key.to_string()),
            (metrics, "GET /version", ""),
        ] {
            let response =
                request(address, line, body).header("origin", origin).send().await.unwrap();
            assert_eq!(response.status, if is_listed { 200 } else { 403 }, "{origin} {line}");
            let allowed = response.headers.get("access-control-allow-origin");
            assert_eq!(allowed.is_some_and(|it| it == origin), is_listed, "{response:?}");
        }
        let upgrade = request(config.listen_peer, "GET /kvraft/peer", "")
            .header("origin", origin)
            .header("connection", "Upgrade")
            .header("upgrade", "websocket")
            .header("sec-websocket-version", "13")
            .header("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA==");
        assert_eq!(upgrade.send().await.unwrap().status, 403, "{origin}");
    }

    // A gRPC-Web proxy passes the page's origin on.
    let mut put = tonic::Request::new(put_request("k", "v"));
    put.metadata_mut().insert("origin", "http://page.example".parse().unwrap());
    let status = KvClient::new(connect(&server)).put(put).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::PermissionDenied, "{status}");
    assert_eq!(call(&server, "/v3/kv/range", &key).await.1["kvs"][0]["version"], "1");
    server.stop().await;
}

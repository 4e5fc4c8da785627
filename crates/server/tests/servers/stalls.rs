//! The streams, requests and probes of a stalled server.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, mpsc},
};

use futures::{StreamExt as _, stream};
use kvraft_proto::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, MemberRemoveRequest, PutRequest, RangeRequest,
        WatchCreateRequest, WatchRequest, cluster_client::ClusterClient, kv_client::KvClient,
        lease_client::LeaseClient, watch_client::WatchClient, watch_request::RequestUnion,
    },
    v3electionpb::{LeaderRequest, election_client::ElectionClient},
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use kvraft_replica::Fatal;
use kvraft_server::Server;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tonic::{Code, Status, Streaming};

use super::{TEST_TIME_MAX, channel, cluster_configs, run, soon};

async fn send_http(address: SocketAddr, line: &str, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head = format!("{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n");
    let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

async fn read_all(mut stream: TcpStream) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

async fn get(address: SocketAddr, path: &str) -> String {
    read_all(send_http(address, &format!("GET {path}"), "").await).await
}

async fn end_of<T>(mut responses: Streaming<T>) -> Status {
    loop {
        match responses.message().await {
            Ok(response) => assert!(response.is_some(), "the stream ends with an error"),
            Err(status) => return status,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn blocked_core_ends_all_streams_and_fails_readiness() {
    tokio::time::timeout(TEST_TIME_MAX, block_the_core()).await.unwrap();
}

/// The handler of fatal errors runs inside a turn. This one blocks, and a removal triggers it.
async fn block_the_core() {
    let directory = tempfile::tempdir().unwrap();
    let configs = cluster_configs(directory.path(), 3);
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let block =
        move |_: &Fatal| tokio::task::block_in_place(|| _ = released.lock().unwrap().recv());
    let others = [run(&configs[0]).await, run(&configs[1]).await];
    let server = Server::start_with(configs[2].clone(), Arc::new(block)).await.unwrap();
    let (address, connection) = (server.local_addr(), channel(&configs[2]));
    soon(async || get(address, "/readyz").await.starts_with("HTTP/1.1 200").then_some(())).await;

    let mut leases = LeaseClient::new(connection.clone());
    for id in [1, 2] {
        leases.lease_grant(LeaseGrantRequest { ttl: 3600, id }).await.unwrap();
    }
    let mut locks = LockClient::new(connection.clone());
    locks.lock(LockRequest { name: "lock".into(), lease: 1 }).await.unwrap();
    let second = LockRequest { name: "lock".into(), lease: 2 };
    let lock = tokio::spawn(async move { locks.lock(second).await.unwrap_err() });
    let mut kv = KvClient::new(connection.clone());
    let queued = RangeRequest { key: "lock/2".into(), ..RangeRequest::default() };
    while kv.range(queued.clone()).await.unwrap().into_inner().count == 0 {}
    let renewals = stream::iter([LeaseKeepAliveRequest { id: 1 }]).chain(stream::pending());
    let mut keep_alive = leases.lease_keep_alive(renewals).await.unwrap().into_inner();
    keep_alive.message().await.unwrap();
    let create = RequestUnion::CreateRequest(WatchCreateRequest::default());
    let creations = stream::iter([WatchRequest { request_union: Some(create) }]);
    let watch =
        WatchClient::new(connection.clone()).watch(creations.chain(stream::pending())).await;
    let mut watch = watch.unwrap().into_inner();
    watch.message().await.unwrap();
    let election = LeaderRequest { name: "lock".into() };
    let mut observe = ElectionClient::new(connection).observe(election).await.unwrap().into_inner();
    observe.message().await.unwrap();
    let mut json =
        send_http(address, "POST /v3/watch", r#"{"create_request":{"key":"aw=="}}"#).await;
    json.read_u8().await.unwrap();

    let mut cluster = ClusterClient::new(channel(&configs[0]));
    let remove = MemberRemoveRequest { id: configs[2].member.0 };
    while cluster.member_remove(remove).await.is_err_and(|it| it.code() != Code::NotFound) {
        tokio::task::yield_now().await;
    }
    let cause = "stalled: the core thread is blocked";
    let lock = lock.await.unwrap();
    for status in [end_of(watch).await, end_of(keep_alive).await, end_of(observe).await, lock] {
        assert!(status.code() == Code::Unavailable && status.message().contains(cause), "{status}");
    }
    assert!(read_all(json).await.contains(cause));
    let readiness = get(address, "/readyz").await;
    assert!(readiness.starts_with("HTTP/1.1 503") && readiness.contains(cause), "{readiness}");
    let rejection = kv.range(queued).await.unwrap_err();
    assert_eq!(rejection.message(), "there is no connection available");
    drop(release);
    for server in others.into_iter().chain([server]) {
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_follower_steps_aside_without_an_alarm() {
    tokio::time::timeout(TEST_TIME_MAX, fill_a_follower()).await.unwrap();
}

async fn fill_a_follower() {
    let directory = tempfile::tempdir().unwrap();
    let mut configs = cluster_configs(directory.path(), 3);
    configs[2].limits.disk_reserve = 1 << 60;
    let servers = [run(&configs[0]).await, run(&configs[1]).await, run(&configs[2]).await];
    let (healthy, full) = (servers[0].local_addr(), servers[2].local_addr());
    let cause = "stalled: the disk is nearly full";
    soon(async || get(full, "/readyz").await.contains(cause).then_some(())).await;
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    let mut kv = KvClient::new(channel(&configs[0]));
    soon(async || kv.put(put.clone()).await.ok()).await;
    soon(async || get(healthy, "/health").await.starts_with("HTTP/1.1 200").then_some(())).await;
    soon(async || get(full, "/health").await.contains("STALLED").then_some(())).await;
    for server in servers {
        server.stop().await;
    }
}

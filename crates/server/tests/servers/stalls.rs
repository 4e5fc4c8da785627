//! Tests how a stalled server handles streams, requests and health probes.

use std::{
    sync::{Arc, Mutex, mpsc},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use kvraft_proto::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, MemberRemoveRequest,
        cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
        watch_client::WatchClient,
    },
    v3electionpb::{LeaderRequest, election_client::ElectionClient},
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use kvraft_replica::Fatal;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status, Streaming, transport::Channel};

use super::{
    apply, bounded_test, channel, cluster_configs, http_get, put_request, range_request, read_all,
    redirects::{go_channel, go_request, keep_alive},
    run, run_all, send_http, simulated_test, soon, stop_all, until, watch_request,
};

async fn end_of<T>(mut responses: Streaming<T>) -> Status {
    loop {
        match responses.message().await {
            Ok(response) => assert!(response.is_some(), "the stream ends with an error"),
            Err(status) => return status,
        }
    }
}

/// A returning keep-alive stream must be held only briefly, and its client's requests for longer.
/// With a token, every second stream must be refused. Otherwise, the stream of a client with two
/// endpoints would not move before its leases expire.
async fn assert_keep_alive_stream_can_move(connection: Channel) {
    let mut leases = LeaseClient::new(connection.clone());
    for _ in 0..20 {
        let began = Instant::now();
        assert_eq!(keep_alive(&mut leases, 1, &[]).await.unwrap_err().code(), Code::Unavailable);
        assert!(began.elapsed() < Duration::from_millis(600), "{:?}", began.elapsed());
    }
    for is_refused in [true, false, true] {
        let error = keep_alive(&mut leases, 1, &[("token", "any")]).await.unwrap_err();
        assert_eq!(error.message() != "there is no connection available", is_refused, "{error}");
    }
    let began = Instant::now();
    KvClient::new(connection).put(go_request(put_request("k", ""))).await.unwrap_err();
    assert!(began.elapsed() > Duration::from_millis(500), "{:?}", began.elapsed());
}

/// Blocks the core thread of a server by giving it a fatal-error handler that blocks. The handler
/// runs on that thread when the server is removed from the cluster.
#[apply(simulated_test)]
async fn blocked_core_ends_only_the_calls_of_clients_that_retry_and_fails_readiness() {
    let directory = tempfile::tempdir().unwrap();
    let configs = cluster_configs(directory.path(), 3);
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let block =
        move |_: &Fatal| tokio::task::block_in_place(|| _ = released.lock().unwrap().recv());
    let others = [run(&configs[0]).await, run(&configs[1]).await];
    let server = crate::try_start(configs[2].clone(), Some(Arc::new(block))).await.unwrap();
    let address = server.local_addr();
    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    let connection = endpoint.user_agent("kvraft").unwrap().connect_lazy();
    until(async || http_get(address, "/readyz").await.starts_with("HTTP/1.1 200")).await;

    let mut leases = LeaseClient::new(connection.clone());
    for id in [1, 2] {
        leases.lease_grant(LeaseGrantRequest { ttl: 3600, id }).await.unwrap();
    }
    let mut locks = LockClient::new(connection.clone());
    locks.lock(LockRequest { name: "lock".into(), lease: 1 }).await.unwrap();
    let second = LockRequest { name: "lock".into(), lease: 2 };
    let lock = tokio::spawn(async move { locks.lock(second).await.unwrap_err() });
    let mut kv = KvClient::new(connection.clone());
    let queued = range_request("lock/2");
    while kv.range(queued.clone()).await.unwrap().into_inner().count == 0 {}
    let renewals = stream::iter([LeaseKeepAliveRequest { id: 1 }]).chain(stream::pending());
    let mut renewed = leases.lease_keep_alive(renewals).await.unwrap().into_inner();
    renewed.message().await.unwrap();
    let creations = stream::iter([watch_request("", 0)]);
    let watch =
        WatchClient::new(connection.clone()).watch(creations.chain(stream::pending())).await;
    let mut watch = watch.unwrap().into_inner();
    watch.message().await.unwrap();
    let election = LeaderRequest { name: "lock".into() };
    let mut observe = ElectionClient::new(connection).observe(election).await.unwrap().into_inner();
    observe.message().await.unwrap();
    let open_watch = async |connection| {
        let creations = stream::iter([watch_request("k", 1)]).chain(stream::pending());
        let opened = WatchClient::new(connection).watch(go_request(creations)).await;
        let mut responses = opened.unwrap().into_inner();
        responses.message().await.unwrap();
        responses
    };
    let go_watch = open_watch(go_channel(&configs[2])).await;
    let mut other_watch = open_watch(channel(&configs[2])).await;

    let mut cluster = ClusterClient::new(channel(&configs[0]));
    let remove = MemberRemoveRequest { id: configs[2].member.0 };
    while cluster.member_remove(remove).await.is_err_and(|it| it.code() != Code::NotFound) {
        tokio::task::yield_now().await;
    }
    let cause = "stalled: the core thread is blocked";
    let lock = lock.await.unwrap();
    for status in [end_of(watch).await, end_of(renewed).await, end_of(observe).await, lock] {
        assert!(status.code() == Code::Unavailable && status.message().contains(cause), "{status}");
    }
    assert!(end_of(go_watch).await.message().contains(cause));
    let readiness = http_get(address, "/readyz").await;
    assert!(readiness.starts_with("HTTP/1.1 503") && readiness.contains(cause), "{readiness}");
    for (mut kv, is_held) in [(kv, false), (KvClient::new(channel(&configs[2])), true)] {
        let began = Instant::now();
        let rejection = kv.range(queued.clone()).await.unwrap_err();
        assert_eq!(rejection.message(), "there is no connection available");
        assert_eq!(began.elapsed() >= configs[2].request_time_max(), is_held);
    }
    assert_keep_alive_stream_can_move(go_channel(&configs[2])).await;
    timeout(Duration::from_secs(1), other_watch.message()).await.unwrap_err();
    drop(release);
    stop_all(others.into_iter().chain([server])).await;
}

/// Runs in real time, because a simulation reports unlimited free space.
#[apply(bounded_test)]
async fn full_follower_redirects_without_an_alarm() {
    let directory = tempfile::tempdir().unwrap();
    let mut configs = cluster_configs(directory.path(), 3);
    configs[2].limits.disk_reserve = 1 << 60;
    let servers = run_all(&configs).await;
    let healthy = servers[0].local_addr();
    let full = servers[2].local_addr();
    let cause = "stalled: the disk is nearly full";
    until(async || http_get(full, "/readyz").await.contains(cause)).await;
    let put = put_request("k", "");
    let mut kv = KvClient::new(channel(&configs[0]));
    soon(async || kv.put(put.clone()).await.ok()).await;
    until(async || http_get(healthy, "/health").await.starts_with("HTTP/1.1 200")).await;
    until(async || http_get(full, "/health").await.contains("STALLED")).await;

    let creations = stream::iter([watch_request("k", 0)]).chain(stream::pending());
    let watch = WatchClient::new(channel(&configs[2])).watch(creations).await;
    assert!(end_of(watch.unwrap().into_inner()).await.message().contains(cause));
    let json_put = send_http(full, "POST /v3/kv/put", r#"{"key":"aw=="}"#).await;
    assert_eq!(read_all(json_put).await, "", "the connection is closed without a response");
    let grant = LeaseGrantRequest { ttl: 3600, id: 1 };
    LeaseClient::new(channel(&configs[0])).lease_grant(grant).await.unwrap();
    for _ in 0..10 {
        let renewal = send_http(full, "POST /v3/lease/keepalive", r#"{"ID":1}"#).await;
        assert!(read_all(renewal).await.contains(r#""TTL":"3600""#));
    }
    stop_all(servers).await;
}

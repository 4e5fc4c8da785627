//! Tests requests as etcd's clients actually send them. kvraft serves all that etcd serves, and
//! rejects the rest with etcd's messages.

mod limits;

use std::{net::SocketAddr, time::Duration};

use kvraft_proto::{
    METADATA_CLIENT, METADATA_OP,
    etcdserverpb::{
        AuthEnableRequest, AuthStatusRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
        AuthenticateRequest, CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
        LeaseLeasesRequest, LeaseStatus, LeaseTimeToLiveRequest, PutRequest, RangeRequest,
        auth_client::AuthClient, kv_client::KvClient, lease_client::LeaseClient,
        watch_client::WatchClient,
    },
    kvraft::v1::{OpenRequest, session_client::SessionClient},
    v3electionpb::{CampaignRequest, LeaderRequest, election_client::ElectionClient},
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use kvraft_server::{Retention, Server};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tonic::{
    Code, Request,
    codec::CompressionEncoding,
    transport::{Channel, Endpoint},
};
use tonic_health::{
    ServingStatus,
    pb::{HealthCheckRequest, health_client::HealthClient},
};

use super::{
    TEST_TIME_MAX, apply, bounded_test, channel, cluster_configs, connect, http_get,
    permissions::use_jwt, put_request, range_request, run, run_with, simulated_test, single_config,
    soon, stop_all, until, watch_request, with_token,
};

/// Starts only the first server of a cluster of `size`.
async fn start(size: u64) -> (Server, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    (run(&cluster_configs(directory.path(), size)[0]).await, directory)
}

fn require_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    request
}

fn put(value: &str) -> PutRequest {
    put_request("k", value)
}

#[apply(simulated_test)]
async fn require_leader_and_deadlines_are_respected_without_leader() {
    let (server, _directory) = start(2).await;
    let mut kv = KvClient::new(connect(&server));
    let range = RangeRequest { key: "k".into(), serializable: true, ..RangeRequest::default() };
    kv.range(range.clone()).await.unwrap();
    let refused = kv.range(require_leader(range)).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::Unavailable, "etcdserver: no leader"));

    // The overall health check passes, so that the server is not restarted. The KV service's check
    // fails, so that load balancers send requests elsewhere.
    let mut health = HealthClient::new(connect(&server));
    for (service, expected) in
        [("", ServingStatus::Serving), ("etcdserverpb.KV", ServingStatus::NotServing)]
    {
        let request = HealthCheckRequest { service: service.to_owned() };
        let status = health.check(request).await.unwrap().into_inner().status;
        assert_eq!(status, expected as i32, "{service:?}");
    }

    // Send a raw request to see the server's response to the deadline. tonic's client would report
    // its own timeout at the same moment.
    let message = b"\0\0\0\0\x06\x0a\x01k\x12\x01v";
    let fields = [("grpc-timeout", "100m")];
    let put = raw_request(1, "/etcdserverpb.KV/Put", "localhost", &fields, message);
    let response = raw_response(server.local_addr(), &put, 1).await;
    assert_eq!(response.kind, HEADERS);
    // The status must be `Unavailable`, because etcd's Go client retries a write if "deadline
    // exceeded" arrives before its own deadline.
    assert!(response.payload.windows(UNAVAILABLE.len()).any(|it| it == UNAVAILABLE));
    server.stop().await;
}

/// A server that has long been without a leader fails lease calls quickly, so that clients have
/// time to try another server before their leases expire.
#[apply(simulated_test)]
async fn lease_calls_fail_fast_after_long_leader_loss() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = cluster_configs(directory.path(), 2).remove(0);
    config.request_timeout = Some(config.election_timeout * 2);
    let server = run(&config).await;
    let mut kv = KvClient::new(channel(&config));
    let mut leases = LeaseClient::new(channel(&config));
    keep_alive_until_refused(&mut leases).await;
    // The keep-alive stream must fail before the put times out. If the machine stalls, both futures
    // may be ready, so poll the keep-alive first.
    tokio::select! {
        biased;
        () = keep_alive_until_refused(&mut leases) => {}
        _ = kv.put(put("v")) => panic!("the second stream waits as long as the first"),
    }
    // Streams end before the server falls back to its local permissions. Until it does, both calls
    // below would wait for that moment, and then time out together.
    let local_read = RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    while kv.range(local_read.clone()).await.is_err() {}
    let later_put = async {
        // This put serves as a timer: it times out later than a call that waits once for a leader,
        // but earlier than one that waits twice.
        tokio::time::sleep(config.election_timeout).await;
        kv.put(put("v")).await
    };
    tokio::select! {
        biased;
        result = leases.lease_time_to_live(LeaseTimeToLiveRequest { id: 7, keys: false }) => {
            assert_eq!(result.unwrap_err().message(), "etcdserver: no leader");
        }
        _ = later_put => panic!("the lease query waited for a leader twice"),
    }
    server.stop().await;
}

/// Holds a stream that requires a leader until the server ends it.
async fn keep_alive_until_refused(leases: &mut LeaseClient<Channel>) {
    let requests = require_leader(futures::stream::pending::<LeaseKeepAliveRequest>());
    let status = match leases.lease_keep_alive(requests).await {
        Ok(responses) => responses.into_inner().message().await.unwrap_err(),
        Err(status) => status,
    };
    assert_eq!(status.code(), Code::Unavailable);
}

/// As in etcd, the rejection replaces the response headers, so no timer precedes it.
#[apply(simulated_test)]
async fn new_streams_that_require_a_leader_are_rejected_without_one() {
    let directory = tempfile::tempdir().unwrap();
    let configs = cluster_configs(directory.path(), 2);
    let server = run(&configs[0]).await;
    let other = run(&configs[1]).await;
    let mut watches = WatchClient::new(connect(&server));
    let requests = || futures::stream::iter([watch_request("k", 1)]);
    let open = soon(async || {
        let mut responses = watches.watch(require_leader(requests())).await.ok()?.into_inner();
        responses.message().await.ok()??.created.then_some(responses)
    });
    let mut open = open.await;
    other.stop().await;
    let renewals = require_leader(futures::stream::pending::<LeaseKeepAliveRequest>());
    let election = require_leader(LeaderRequest { name: "e".into() });
    for status in [
        open.message().await.unwrap_err(),
        watches.watch(require_leader(requests())).await.unwrap_err(),
        LeaseClient::new(connect(&server)).lease_keep_alive(renewals).await.unwrap_err(),
        ElectionClient::new(connect(&server)).observe(election).await.unwrap_err(),
    ] {
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: no leader"));
    }
    server.stop().await;
}

/// etcd's clients cancel a watch after "no leader", which a starting etcd never sends.
#[apply(simulated_test)]
async fn server_that_never_had_a_leader_rejects_a_watch_with_a_retryable_error() {
    let (server, _directory) = start(2).await;
    keep_alive_until_refused(&mut LeaseClient::new(connect(&server))).await;
    let requests = require_leader(futures::stream::iter([watch_request("k", 1)]));
    let status = WatchClient::new(connect(&server)).watch(requests).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(status.message(), "kvraft: no leader is currently known");
    server.stop().await;
}

#[apply(simulated_test)]
async fn readiness_probe_does_not_wait_for_an_overdue_leader() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = cluster_configs(directory.path(), 2).remove(0);
    // A probe that waits for its own timeout fails the test.
    config.request_timeout = Some(TEST_TIME_MAX * 2);
    let server = run(&config).await;
    let response = http_get(server.local_addr(), "/readyz").await;
    assert!(response.contains("linearizable_read failed: etcdserver: no leader"), "{response}");
    server.stop().await;
}

/// An operator who repairs a broken cluster needs to see its leases.
#[apply(bounded_test)]
async fn leases_are_listed_without_a_leader() {
    let directory = tempfile::tempdir().unwrap();
    let mut configs = cluster_configs(directory.path(), 2);
    // Set a timeout longer than the test's, so that the test fails if the request waits for a
    // leader.
    configs[0].request_timeout = Some(TEST_TIME_MAX * 2);
    let server = run(&configs[0]).await;
    let other = run(&configs[1]).await;
    let mut leases = LeaseClient::new(channel(&configs[0]));
    leases.lease_grant(LeaseGrantRequest { ttl: 6000, id: 7 }).await.unwrap();
    other.stop().await;
    let listed = leases.lease_leases(LeaseLeasesRequest {}).await.unwrap().into_inner();
    assert_eq!(listed.leases, [LeaseStatus { id: 7 }]);
    server.stop().await;
}

/// Keep-alives that pile up without a leader must not block the connection. etcd's client resends
/// the keep-alives of all leases every half second until they are answered.
#[apply(bounded_test)]
async fn many_keep_alives_may_wait_for_a_leader() {
    let (server, _directory) = start(2).await;
    let mut sent = raw_request(1, "/etcdserverpb.Lease/LeaseKeepAlive", "localhost", &[], &[]);
    sent.truncate(sent.len() - 9);
    let message = [&[0, 0, 0, 0, 10, 8][..], &[0xff; 8], &[0x7f]].concat();
    let frame = [&[0, 0, 15, DATA, 0, 0, 0, 0, 1], &message[..]].concat();
    sent.extend(frame.repeat(60_000));
    sent.extend(status_request(3, "localhost"));
    assert_eq!(raw_response(server.local_addr(), &sent, 3).await.kind, HEADERS);
    server.stop().await;
}

#[apply(bounded_test)]
async fn health_watch_reports_shutdown() {
    let (server, _directory) = start(1).await;
    let mut health = HealthClient::new(connect(&server));
    let mut responses = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    let status = ServingStatus::Serving as i32;
    assert_eq!(responses.message().await.unwrap().unwrap().status, status);
    tokio::spawn(server.stop());
    let status = ServingStatus::NotServing as i32;
    assert_eq!(responses.message().await.unwrap().unwrap().status, status);
    // An aborted stream would return an error here.
    assert_eq!(responses.message().await.unwrap(), None);
}

#[apply(bounded_test)]
async fn keep_alive_succeeds_while_request_queue_is_full() {
    let (server, directory) = start(1).await;
    let mut leases = LeaseClient::new(connect(&server));
    leases.lease_grant(LeaseGrantRequest { ttl: 6000, id: 7 }).await.unwrap();
    KvClient::new(connect(&server)).put(put("v")).await.unwrap();
    let token = log_in(&server).await;
    server.stop().await;

    let mut config = cluster_configs(directory.path(), 1).remove(0);
    config.limits.waiting_size = 1;
    config.auto_compaction = Some(Retention::Time(Duration::from_secs(1)));
    let server = run(&config).await;
    let channel = connect(&server);
    let refused = KvClient::new(channel.clone()).put(put("v")).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: too many requests");
    // Send bodies that never end, to check that the server rejects a request while it is arriving.
    for path in ["/etcdserverpb.KV/Put", "/etcdserverpb.Auth/Authenticate"] {
        let mut sent = raw_request(1, path, "localhost", &[], &[]);
        sent.truncate(sent.len() - 9);
        for part in [[0; 0x0a00]; 2] {
            sent.extend([0, 0x0a, 0, DATA, 0, 0, 0, 0, 1]);
            sent.extend(part);
        }
        assert_eq!(raw_response(server.local_addr(), &sent, 1).await.kind, HEADERS, "{path}");
    }
    let mut connection = TcpStream::connect(server.local_addr()).await.unwrap();
    let head = "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 9999\r\n\r\n";
    connection.write_all(&[head.as_bytes(), &[b' '; 5000]].concat()).await.unwrap();
    let mut response = [0; 12];
    connection.read_exact(&mut response).await.unwrap();
    assert_eq!(&response, b"HTTP/1.1 400", "this request exceeds the whole budget");
    // The keep-alive succeeds, although the restarted server must first look up the token's user.
    let requests = with_token(futures::stream::iter([LeaseKeepAliveRequest { id: 7 }]), &token);
    let responses = LeaseClient::new(channel).lease_keep_alive(requests).await;
    let response = responses.unwrap().into_inner().message().await.unwrap().unwrap();
    assert_eq!((response.id, response.ttl), (7, 6000));
    // The full request queue does not block the server's own auto-compaction either.
    let compacted = "\netcd_debugging_mvcc_compact_revision 2\n";
    until(async || http_get(server.local_addr(), "/metrics").await.contains(compacted)).await;
    server.stop().await;
}

/// etcd rounds the remaining time down, so it never reports the whole TTL.
#[apply(simulated_test)]
async fn remaining_time_just_after_a_renewal_is_below_the_ttl() {
    let directory = tempfile::tempdir().unwrap();
    let config = single_config(directory.path());
    let server = run(&config).await;
    let mut leases = LeaseClient::new(channel(&config));
    leases.lease_grant(LeaseGrantRequest { ttl: 90, id: 7 }).await.unwrap();
    let renewals = futures::stream::repeat(LeaseKeepAliveRequest { id: 7 });
    let mut renewals = leases.lease_keep_alive(renewals).await.unwrap().into_inner();
    let renewing = tokio::spawn(async move { while let Ok(Some(_)) = renewals.message().await {} });
    for _ in 0..10 {
        let time = leases.lease_time_to_live(LeaseTimeToLiveRequest { id: 7, keys: false }).await;
        assert_eq!(time.unwrap().into_inner().ttl, 89);
    }
    renewing.abort();
    server.stop().await;
}

/// Writes wait instead of failing with "too many requests", which etcd's clients do not retry.
#[apply(bounded_test)]
async fn writes_wait_under_backpressure() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = single_config(directory.path());
    // The leader accepts one write at a time.
    config.limits.uncommitted_size = 1;
    config.request_timeout = Some(TEST_TIME_MAX);
    let server = run(&config).await;
    let kv = KvClient::new(channel(&config));
    let puts = [10, 1_000_000].repeat(5).into_iter().map(|size| {
        let mut kv = kv.clone();
        async move { kv.put(put(&"v".repeat(size))).await }
    });
    futures::future::try_join_all(puts).await.unwrap();
    server.stop().await;
}

/// After any change to users, a JSON Web Token is rejected for new key requests. A range stream
/// that is already running continues, because its client cannot supply a new token.
#[apply(bounded_test)]
async fn a_long_range_outlives_its_token() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = single_config(directory.path());
    use_jwt(&mut config, directory.path(), TEST_TIME_MAX);
    let server = run(&config).await;
    // Store much more than the server sends before the client reads, so that the stream is still
    // running when the token becomes invalid.
    let mut kv = KvClient::new(connect(&server));
    for number in 10..70 {
        kv.put(put_request(&format!("k{number}"), "v".repeat(300_000))).await.unwrap();
    }
    let all = RangeRequest { range_end: "l".into(), ..range_request("k") };
    let range = |token: &str| with_token(all.clone(), token);
    // While authentication is off, any token is accepted.
    let mut parts = kv.range_stream(range("old")).await.unwrap().into_inner();
    while parts.message().await.unwrap().is_some() {}
    let token = log_in(&server).await;
    let mut parts = kv.range_stream(range(&token)).await.unwrap().into_inner();
    let mut count = 0;
    while let Some(part) = parts.message().await.unwrap() {
        if count == 0 {
            let name = "alice".to_owned();
            let user = AuthUserAddRequest { name, password: "a".to_owned(), ..Default::default() };
            let user = with_token(user, &token);
            AuthClient::new(connect(&server)).user_add(user).await.unwrap();
        }
        count += part.range_response.unwrap().kvs.len();
    }
    assert_eq!(count, 60);
    server.stop().await;
}

/// Turns authentication on, and returns a token.
async fn log_in(server: &Server) -> String {
    let mut auth = AuthClient::new(connect(server));
    let name = "root".to_owned();
    let password = "r".to_owned();
    let user =
        AuthUserAddRequest { name: name.clone(), password: password.clone(), ..Default::default() };
    auth.user_add(user).await.unwrap();
    let grant = AuthUserGrantRoleRequest { user: name.clone(), role: name.clone() };
    auth.user_grant_role(grant).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    auth.authenticate(AuthenticateRequest { name, password }).await.unwrap().into_inner().token
}

fn in_session<T>(message: T, client: u64, op: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(METADATA_CLIENT, client.into());
    request.metadata_mut().insert(METADATA_OP, op.parse().unwrap());
    request
}

#[apply(simulated_test)]
async fn invalid_operation_numbers_and_unknown_services_are_named() {
    let (server, _directory) = start(1).await;
    let opened = SessionClient::new(connect(&server)).open(OpenRequest { ttl_ms: 0 }).await;
    let client = opened.unwrap().into_inner().client_id;
    let mut kv = KvClient::new(connect(&server));
    kv.put(in_session(put("v"), client, "1")).await.unwrap();
    let compaction = CompactionRequest { revision: 2, physical: false };
    for (op, text) in [("1", "for a different request: put"), ("0x2", "not a decimal number")] {
        let status = kv.compact(in_session(compaction, client, op)).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
        assert!(status.message().ends_with(text), "{status}");
    }
    let mut grpc = tonic::client::Grpc::new(connect(&server));
    grpc.ready().await.unwrap();
    let path = "/kvraft.v9.Future/Call".parse().unwrap();
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    let status = grpc.unary(Request::new(()), path, codec).await.unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented);
    assert!(status.message().contains("the Future service is not served"), "{status}");
    server.stop().await;
}

#[apply(simulated_test)]
async fn request_fails_while_another_member_lacks_its_cluster_version() {
    let directory = tempfile::tempdir().unwrap();
    let configs = cluster_configs(directory.path(), 2);
    let older = run_with(&configs[0], &[("hold-cluster-version", "4")]).await;
    let server = crate::try_start(configs[1].clone(), None).await.unwrap();
    let refused = AuthClient::new(connect(&server)).auth_enable(AuthEnableRequest {}).await;
    assert_eq!(refused.unwrap_err().message(), "etcdserver: not capable");
    stop_all([older, server]).await;
}

#[apply(bounded_test)]
async fn unusual_requests_are_served() {
    let (server, _directory) = start(1).await;
    until(async || server.is_leader()).await;
    let mut plain = KvClient::new(connect(&server));
    let mut compressed = KvClient::new(connect(&server)).send_compressed(CompressionEncoding::Gzip);
    let value = "value ".repeat(20_000);
    compressed.put(put(&value)).await.unwrap();
    let range = range_request("k");
    let found = plain.range(range).await.unwrap().into_inner().kvs;
    assert_eq!(found[0].value, value);

    plain.put(with_token(put("v"), &"t".repeat(100_000))).await.unwrap();

    for client in [&mut plain, &mut compressed] {
        let refused = client.put(put(&"x".repeat(3 << 20))).await.unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
        assert!(refused.message().contains("larger than max"), "{refused}");
    }

    let address = server.local_addr();
    let lists = ["#initially=[127.0.0.1:1;127.0.0.1:2]", "127.0.0.1:1,127.0.0.1:2"];
    for authority in ["", "http://127.0.0.1:1", "[::1]:1"].into_iter().chain(lists) {
        let response = raw_response(address, &status_request(1, authority), 1).await;
        assert_eq!(response.kind, HEADERS, "{authority:?}");
    }
    let url = format!("http://{address}");
    let by_ipv6 = Endpoint::new(url).unwrap().origin("http://[::1]:1".parse().unwrap());
    KvClient::new(by_ipv6.connect_lazy()).put(put("v")).await.unwrap();
    compress_everything(connect(&server)).await;
    put_in_pieces(address, &mut plain).await;
    cancel_many(address).await;
    server.stop().await;
}

/// Calls several services with gzip, because etcd's Go client compresses either all calls or none.
async fn compress_everything(channel: Channel) {
    let gzip = CompressionEncoding::Gzip;
    let mut leases = LeaseClient::new(channel.clone()).send_compressed(gzip);
    leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 7 }).await.unwrap();
    let mut locks = LockClient::new(channel.clone()).send_compressed(gzip);
    locks.lock(LockRequest { name: "lock".into(), lease: 7 }).await.unwrap();
    let mut elections = ElectionClient::new(channel.clone()).send_compressed(gzip);
    let campaign = CampaignRequest { name: "vote".into(), lease: 7, value: "me".into() };
    elections.campaign(campaign).await.unwrap();
    let mut auth = AuthClient::new(channel.clone()).send_compressed(gzip);
    auth.auth_status(AuthStatusRequest {}).await.unwrap();
    let mut watches = WatchClient::new(channel).send_compressed(gzip);
    let create = watch_request("k", 0);
    let mut responses = watches.watch(futures::stream::iter([create])).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
}

/// A put is applied exactly once however its message is split into frames, even if the
/// end-of-stream flag comes in a separate frame. A truncated message is not applied.
async fn put_in_pieces(address: SocketAddr, kv: &mut KvClient<Channel>) {
    let message = b"\0\0\0\0\x08\x0a\x01p\x12\x03abc";
    let range = range_request("p");
    for (version, size) in (1..).zip([1, 4, 6, 13]) {
        for message in [&message[..], &message[..12]] {
            let mut sent = raw_request(1, "/etcdserverpb.KV/Put", "localhost", &[], &[]);
            let end = sent.split_off(sent.len() - 9);
            for piece in message.chunks(size) {
                sent.extend([0, 0, u8::try_from(piece.len()).unwrap(), DATA, 0, 0, 0, 0, 1]);
                sent.extend(piece);
            }
            sent.extend(end);
            assert_eq!(raw_response(address, &sent, 1).await.kind, HEADERS);
            let found = kv.range(range.clone()).await.unwrap().into_inner().kvs;
            assert_eq!((&found[0].value[..], found[0].version), (&b"abc"[..], version));
        }
    }
}

/// Cancels a thousand requests at once, as a proxy might. The next request on that connection is
/// served.
async fn cancel_many(address: SocketAddr) {
    let mut sent = Vec::new();
    for stream in (1..2001).step_by(2) {
        sent.extend(status_request(stream, "localhost"));
        sent.extend([0, 0, 4, RST_STREAM, 0]);
        sent.extend(stream.to_be_bytes());
        sent.extend(CANCEL.to_be_bytes());
    }
    sent.extend(status_request(2001, "localhost"));
    assert_eq!(raw_response(address, &sent, 2001).await.kind, HEADERS);
}

fn status_request(stream: u32, authority: &str) -> Vec<u8> {
    raw_request(stream, "/etcdserverpb.Maintenance/Status", authority, &[], &[0; 5])
}

/// Encodes a request as raw HTTP/2 frames, which allows an authority that the library would not
/// send.
fn raw_request(
    stream: u32,
    path: &str,
    authority: &str,
    fields: &[(&str, &str)],
    message: &[u8],
) -> Vec<u8> {
    let text = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let mut block = [b"\x83\x86\x44", &text(path)[..], b"\x41", &text(authority)].concat();
    block.extend(b"\x5f\x10application/grpc\x40\x02te\x08trailers");
    for (name, value) in fields {
        block.extend([&[0x40], &text(name)[..], &text(value)].concat());
    }
    let frame = |kind, flags, payload: &[u8]| {
        let head = [0, 0, u8::try_from(payload.len()).unwrap(), kind, flags];
        [&head, &stream.to_be_bytes()[..], payload].concat()
    };
    [frame(HEADERS, END_HEADERS, &block), frame(DATA, END_STREAM, message)].concat()
}

struct Frame {
    kind: u8,
    stream: u32,
    payload: Vec<u8>,
}

async fn read_frame(connection: &mut TcpStream) -> Frame {
    let mut head = [0; 9];
    connection.read_exact(&mut head).await.unwrap();
    let [_, high, low, kind, _, stream @ ..] = head;
    let mut payload = vec![0; usize::from(high) << 8 | usize::from(low)];
    connection.read_exact(&mut payload).await.unwrap();
    Frame { kind, stream: u32::from_be_bytes(stream), payload }
}

/// Returns the first response frame on `stream`, or the frame that ends the connection.
async fn raw_response(address: SocketAddr, sent: &[u8], stream: u32) -> Frame {
    let mut connection = TcpStream::connect(address).await.unwrap();
    connection.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    // Wait for the server's settings and window update, because the initial flow-control window is
    // too small for large requests.
    while read_frame(&mut connection).await.kind != WINDOW_UPDATE {}
    connection.write_all(&[b"\0\0\0\x04\x01\0\0\0\0", sent].concat()).await.unwrap();
    loop {
        let frame = read_frame(&mut connection).await;
        if frame.kind == GO_AWAY || (frame.stream == stream && frame.kind != WINDOW_UPDATE) {
            return frame;
        }
    }
}

/// Frames of HTTP/2 (RFC 9113 §6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const GO_AWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const CANCEL: u32 = 8;

/// `grpc-status: 14`, Huffman-coded (RFC 7541 §5.2).
const UNAVAILABLE: &[u8] = b"\x9a\xca\xc8\xb2\x12\x34\xda\x8f\x82\x0b\x5f";

#[apply(simulated_test)]
async fn replicated_reads_succeed_under_a_corruption_alarm() {
    use kvraft_proto::etcdserverpb::{
        AlarmRequest, AlarmType, alarm_request::AlarmAction, maintenance_client::MaintenanceClient,
    };
    let directory = tempfile::tempdir().unwrap();
    let config = single_config(directory.path());
    let server = run_with(&config, &[("replicate-reads", "true")]).await;
    let mut kv = KvClient::new(connect(&server));
    kv.put(put_request("k", "")).await.unwrap();
    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: config.member.0,
        alarm: AlarmType::Corrupt.into(),
    };
    MaintenanceClient::new(connect(&server)).alarm(alarm).await.unwrap();
    kv.put(put_request("k", "")).await.unwrap_err();
    assert_eq!(kv.range(range_request("k")).await.unwrap().into_inner().count, 1);
    server.stop().await;
}

//! Tests which clients an unavailable server redirects to other members, and when.

use std::{fs, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use kvraft_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseTimeToLiveRequest, MemberRemoveRequest, RangeRequest, WatchResponse,
    cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
    watch_client::WatchClient,
};
use kvraft_proto::v3lockpb::{LockRequest, lock_client::LockClient};
use kvraft_server::{Server, ServerConfig};
use tempfile::TempDir;
use tokio::{
    net::{TcpSocket, TcpStream},
    time::{Instant, sleep, timeout},
};
use tonic::{Code, Request, Status, Streaming, codegen::http, transport::Channel};

use super::{
    apply, bounded_test, channel, cluster_configs, http_get,
    proxy::{Cut, make_cuttable},
    put_request, range_request, run, run_all, run_with, simulated_test, soon, start_cluster,
    stop_all, until, watch_request,
};

const REDIRECT: &str = "there is no connection available";

/// Connects with the user agent of etcd's Go client.
pub(super) fn go_channel(config: &ServerConfig) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{}", config.listen_client)).unwrap();
    endpoint.user_agent("grpc-go/1.80.0").unwrap().connect_lazy()
}

pub(super) fn go_request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("client-api-version", "3.7".parse().unwrap());
    request
}

/// Starts three servers, and writes the revisions 2 to 4 through the first.
async fn start() -> (Vec<Server>, Vec<ServerConfig>, TempDir) {
    let (servers, configs, directory) = start_cluster(3).await;
    for _ in 0..3 {
        KvClient::new(channel(&configs[0])).put(put_request("other", "")).await.unwrap();
    }
    (servers, configs, directory)
}

/// Opens a stream with a watcher of `key` for each of the start revisions.
async fn watch(connection: Channel, key: &str, starts: &[i64]) -> Streaming<WatchResponse> {
    let requests: Vec<_> = starts.iter().map(|start| watch_request(key, *start)).collect();
    let requests = stream::iter(requests).chain(stream::pending());
    let response = WatchClient::new(connection).watch(go_request(requests)).await;
    let mut responses = response.unwrap().into_inner();
    for _ in starts {
        assert!(responses.message().await.unwrap().unwrap().created);
    }
    responses
}

#[apply(simulated_test)]
async fn only_go_clients_are_redirected_and_their_requests_have_no_effect() {
    let (mut servers, configs, _directory) = start().await;
    stop_all(servers.split_off(1)).await;
    sleep(Duration::from_secs(4)).await;

    let mut go = KvClient::new(go_channel(&configs[0]));
    let refusal = go.put(go_request(put_request("k", ""))).await.unwrap_err();
    assert_eq!(refusal.message(), REDIRECT);
    assert_eq!(go.range(go_request(range_request("k"))).await.unwrap_err().message(), REDIRECT);
    let mut leases = LeaseClient::new(go_channel(&configs[0]));
    let grant = go_request(LeaseGrantRequest { ttl: 60, id: 0 });
    assert_eq!(leases.lease_grant(grant).await.unwrap_err().message(), REDIRECT);

    let time_to_live = go_request(LeaseTimeToLiveRequest { id: 1, keys: false });
    let began = Instant::now();
    assert_eq!(leases.lease_time_to_live(time_to_live).await.unwrap_err().message(), REDIRECT);
    assert!(began.elapsed() < configs[0].request_time_max());
    let renewal = stream::iter([LeaseKeepAliveRequest { id: 1 }]).chain(stream::pending());
    let mut renewals = leases.lease_keep_alive(go_request(renewal)).await.unwrap().into_inner();
    assert!(renewals.message().await.unwrap_err().message().contains("use another endpoint"));
    let lock = go_request(LockRequest { name: "lock".into(), lease: 1 });
    let refusal = LockClient::new(go_channel(&configs[0])).lock(lock).await.unwrap_err();
    assert_eq!(refusal.message(), REDIRECT);

    let serializable = RangeRequest { serializable: true, ..range_request("other") };
    assert_eq!(go.range(go_request(serializable)).await.unwrap().into_inner().count, 1);
    let mut with_leader = go_request(put_request("k", ""));
    with_leader.metadata_mut().insert("hasleader", "true".parse().unwrap());
    assert_eq!(go.put(with_leader).await.unwrap_err().message(), "etcdserver: no leader");
    let mut other = KvClient::new(channel(&configs[0]));
    let began = Instant::now();
    let failure = other.put(put_request("k", "")).await.unwrap_err();
    assert_eq!(failure.message(), "etcdserver: no leader");
    assert!(began.elapsed() >= configs[0].request_time_max());

    servers.push(run(&configs[1]).await);
    assert_eq!(other.range(range_request("k")).await.unwrap().into_inner().count, 0);
    stop_all(servers).await;
}

#[apply(simulated_test)]
async fn keep_alive_stream_that_is_used_again_gets_etcds_error() {
    let (mut servers, configs, _directory) = start().await;
    let mut leases = LeaseClient::new(go_channel(&configs[0]));
    leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 1 }).await.unwrap();
    let (sender, requests) = futures::channel::mpsc::unbounded();
    let renew = || sender.unbounded_send(LeaseKeepAliveRequest { id: 1 }).unwrap();
    renew();
    let mut renewals = leases.lease_keep_alive(go_request(requests)).await.unwrap().into_inner();
    assert_eq!(renewals.message().await.unwrap().unwrap().ttl, 60);

    stop_all(servers.split_off(1)).await;
    renew();
    assert_eq!(renewals.message().await.unwrap_err().message(), "etcdserver: no leader");
    stop_all(servers).await;
}

/// Logins use the same fallback. A wrong redirect occurs only if the core thread rejects the
/// linearizable read before the fallback runs, so the test repeats the call.
#[apply(bounded_test)]
async fn lease_list_of_a_cut_off_member_is_never_redirected() {
    let (mut servers, configs, _directory) = start().await;
    stop_all(servers.split_off(1)).await;
    let mut go = KvClient::new(go_channel(&configs[0]));
    assert_eq!(go.range(go_request(range_request("k"))).await.unwrap_err().message(), REDIRECT);
    // This client is never redirected, so its call returns once the fallback is active.
    let mut leases = LeaseClient::new(channel(&configs[0]));
    leases.lease_leases(LeaseLeasesRequest {}).await.unwrap();

    let mut leases = LeaseClient::new(go_channel(&configs[0]));
    for _ in 0..2000 {
        leases.lease_leases(go_request(LeaseLeasesRequest {})).await.unwrap();
    }
    stop_all(servers).await;
}

/// Opens a stream as the Go client's `KeepAlive` does, with further metadata.
pub(super) async fn keep_alive(
    leases: &mut LeaseClient<Channel>,
    id: i64,
    metadata: &[(&'static str, &str)],
) -> Result<Streaming<LeaseKeepAliveResponse>, Status> {
    let requests = stream::iter([LeaseKeepAliveRequest { id }]).chain(stream::pending());
    let mut request = go_request(requests);
    for (name, value) in [("hasleader", "true")].iter().chain(metadata) {
        request.metadata_mut().insert(*name, value.parse().unwrap());
    }
    Ok(leases.lease_keep_alive(request).await?.into_inner())
}

#[apply(simulated_test)]
async fn keep_alive_stream_is_redirected_early_only_with_a_short_lease() {
    let (mut servers, configs, _directory) = start().await;
    let mut leases = LeaseClient::new(go_channel(&configs[0]));
    let mut streams = Vec::new();
    for (id, ttl) in [(1, 5), (2, 60), (3, 0)] {
        // The last lease does not exist, so its renewal reports a TTL of 0.
        if ttl > 0 {
            leases.lease_grant(LeaseGrantRequest { ttl, id }).await.unwrap();
        }
        let mut renewals = keep_alive(&mut leases, id, &[]).await.unwrap();
        assert_eq!(renewals.message().await.unwrap().unwrap().ttl, ttl);
        streams.push(renewals);
    }

    stop_all(servers.split_off(1)).await;
    let ending = streams[0].message().await.unwrap_err();
    let moved_at = Instant::now();
    assert!(ending.message().ends_with("use another endpoint"), "{ending}");
    for renewals in &mut streams[1..] {
        assert_eq!(renewals.message().await.unwrap_err().message(), "etcdserver: no leader");
    }
    assert!(moved_at.elapsed() > configs[0].election_timeout);
    stop_all(servers).await;
}

#[apply(simulated_test)]
async fn keep_alive_stream_with_a_token_is_not_redirected_early() {
    let (mut servers, configs, _directory) = start().await;
    let mut leases = LeaseClient::new(go_channel(&configs[0]));
    leases.lease_grant(LeaseGrantRequest { ttl: 5, id: 1 }).await.unwrap();
    let mut renewals = keep_alive(&mut leases, 1, &[("token", "any")]).await.unwrap();
    assert_eq!(renewals.message().await.unwrap().unwrap().ttl, 5);

    stop_all(servers.split_off(1)).await;
    assert_eq!(renewals.message().await.unwrap_err().message(), "etcdserver: no leader");
    stop_all(servers).await;
}

/// "No leader" closes the sessions that require a leader, which must outlast a slow election.
#[apply(simulated_test)]
async fn reopened_keep_alive_stream_is_redirected_until_other_streams_end() {
    let (mut servers, configs, _directory) = start().await;
    let mut leases = LeaseClient::new(go_channel(&configs[0]));
    leases.lease_grant(LeaseGrantRequest { ttl: 5, id: 1 }).await.unwrap();
    let mut renewals = keep_alive(&mut leases, 1, &[]).await.unwrap();
    renewals.message().await.unwrap();
    stop_all(servers.split_off(1)).await;
    renewals.message().await.unwrap_err();
    let moved_at = Instant::now();

    for metadata in [("grpc-timeout", "5S"), ("token", "any")] {
        let refusal = keep_alive(&mut leases, 1, &[metadata]).await.unwrap_err();
        assert_eq!(refusal.message(), "etcdserver: no leader", "{metadata:?}");
    }
    let refusal = loop {
        let began = Instant::now();
        let refusal = match keep_alive(&mut leases, 1, &[]).await {
            Ok(mut renewals) => renewals.message().await.unwrap_err(),
            Err(refusal) => refusal,
        };
        if !refusal.message().ends_with("use another endpoint") {
            break refusal;
        }
        assert!(began.elapsed() * 500 > configs[0].request_time_max(), "the refusal is held");
    };
    assert_eq!(refusal.message(), "etcdserver: no leader");
    assert!(moved_at.elapsed() > configs[0].election_timeout);
    stop_all(servers).await;
}

/// Whether the stream ends, without any response before.
async fn is_redirected(mut responses: Streaming<WatchResponse>) -> bool {
    let Ok(next) = timeout(Duration::from_secs(5), responses.message()).await else { return false };
    assert_eq!(next.unwrap_err().code(), Code::Unavailable);
    true
}

#[apply(simulated_test)]
async fn only_the_watches_of_go_clients_end() {
    let (mut servers, configs, _directory) = start().await;
    let go = watch(go_channel(&configs[0]), "k", &[0, 2, 5, 100]).await;
    let other = watch(channel(&configs[0]), "k", &[0]).await;
    stop_all(servers.split_off(1)).await;
    assert!(is_redirected(go).await);
    assert!(!is_redirected(other).await);
    stop_all(servers).await;
}

/// The client would resume at the revision of the creation, and get the put from before it.
#[apply(simulated_test)]
async fn watch_stays_if_its_key_has_changed_just_before_its_creation() {
    let (mut servers, configs, _directory) = start().await;
    let mut with_event = watch(go_channel(&configs[0]), "other", &[0]).await;
    KvClient::new(channel(&configs[0])).put(put_request("other", "")).await.unwrap();
    assert_eq!(with_event.message().await.unwrap().unwrap().events.len(), 1);
    let without_event = watch(go_channel(&configs[0]), "other", &[0]).await;
    stop_all(servers.split_off(1)).await;
    assert!(is_redirected(with_event).await);
    assert!(!is_redirected(without_event).await);
    stop_all(servers).await;
}

/// Opens watch streams, as a client with one endpoint does, until a watcher is created. Asserts
/// that this takes less than 0.5 s, and returns the number of redirects.
async fn count_redirects_of_new_watch(watches: &mut WatchClient<Channel>) -> u32 {
    let began = Instant::now();
    for redirect_count in 0..100 {
        let requests = stream::iter([watch_request("k", 0)]).chain(stream::pending());
        match watches.watch(go_request(requests)).await {
            Ok(responses) => {
                assert!(responses.into_inner().message().await.unwrap().unwrap().created);
                assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
                return redirect_count;
            }
            Err(error) => assert_eq!(error.code(), Code::Unavailable),
        }
    }
    panic!("the watcher is never created");
}

/// Starts three servers, and waits until the first is cut off by a partition.
async fn start_partitioned() -> (Vec<Server>, Vec<ServerConfig>, TempDir, Cut) {
    let directory = tempfile::tempdir().unwrap();
    let partition = Cut::new(false);
    let mut configs = cluster_configs(directory.path(), 3);
    make_cuttable(&mut configs, 0, &partition).await;
    let servers = run_all(&configs).await;
    KvClient::new(channel(&configs[0])).put(put_request("k", "")).await.unwrap();
    partition.send_replace(true);
    sleep(Duration::from_secs(4)).await;
    (servers, configs, directory, partition)
}

#[apply(simulated_test)]
async fn new_watch_on_a_partitioned_member_is_redirected_until_it_keeps_returning() {
    let (servers, configs, _directory, _partition) = start_partitioned().await;
    let mut watches = WatchClient::new(go_channel(&configs[0]));
    for _ in 0..3 {
        assert!(count_redirects_of_new_watch(&mut watches).await >= 12);
    }
    stop_all(servers).await;
}

const REQUEST_DELAY: Duration = Duration::from_millis(300);

/// Returns a streaming request that sends `message` after [`REQUEST_DELAY`]. It has a token, so a
/// cut-off member alternates between refusing and redirecting such streams.
fn delayed_request<T>(message: T) -> Request<impl Stream<Item = T>> {
    let first = stream::once(sleep(REQUEST_DELAY).map(|()| message));
    let mut request = go_request(first.chain(stream::pending()));
    request.metadata_mut().insert("token", "any".parse().unwrap());
    request
}

/// If a stream ends before its first request, the Go client can get `io.EOF` and does not retry.
#[apply(simulated_test)]
async fn new_stream_is_refused_or_redirected_only_after_its_first_request() {
    let (servers, configs, _directory, _partition) = start_partitioned().await;
    let mut watches = WatchClient::new(go_channel(&configs[0]));
    for ending in ["refusal", "redirect"] {
        let began = Instant::now();
        watches.watch(delayed_request(watch_request("k", 0))).await.unwrap_err();
        assert!(began.elapsed() >= REQUEST_DELAY, "{ending} after {:?}", began.elapsed());
    }

    let mut leases = LeaseClient::new(go_channel(&configs[0]));
    let began = Instant::now();
    leases.lease_keep_alive(delayed_request(LeaseKeepAliveRequest { id: 1 })).await.unwrap_err();
    assert!(began.elapsed() >= REQUEST_DELAY, "refusal after {:?}", began.elapsed());
    stop_all(servers).await;
}

/// A starting member rejects the stream with an error that the client must see in order to retry.
#[apply(simulated_test)]
async fn stream_that_requires_a_leader_is_rejected_only_after_its_first_request() {
    let (servers, configs, _directory) = start().await;
    stop_all(servers).await;
    let server = run(&configs[0]).await;
    sleep(Duration::from_secs(4)).await;
    let mut request = delayed_request(watch_request("k", 0));
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    let began = Instant::now();
    let error = WatchClient::new(go_channel(&configs[0])).watch(request).await.unwrap_err();
    assert_eq!(error.message(), "kvraft: no leader is currently known");
    assert!(began.elapsed() >= REQUEST_DELAY, "rejection after {:?}", began.elapsed());
    stop_all([server]).await;
}

/// A member that looks available can still end a stream, as it does once it is removed.
#[apply(simulated_test)]
async fn available_member_also_waits_for_the_first_request_of_a_go_client() {
    let (servers, configs, _directory) = start().await;
    for (connection, waits) in [(go_channel(&configs[0]), true), (channel(&configs[0]), false)] {
        let began = Instant::now();
        let request = delayed_request(watch_request("k", 0));
        let mut responses = WatchClient::new(connection).watch(request).await.unwrap().into_inner();
        assert_eq!(began.elapsed() >= REQUEST_DELAY, waits);
        assert!(responses.message().await.unwrap().unwrap().created);
    }
    stop_all(servers).await;
}

#[apply(simulated_test)]
async fn new_watch_is_created_at_once_if_the_other_members_are_down() {
    let (mut servers, configs, _directory) = start().await;
    stop_all(servers.split_off(1)).await;
    sleep(Duration::from_secs(4)).await;
    let mut watches = WatchClient::new(go_channel(&configs[0]));
    assert_eq!(count_redirects_of_new_watch(&mut watches).await, 0);
    stop_all(servers).await;
}

/// A restarted server waits for a leader before it creates a watcher without a start revision.
#[apply(simulated_test)]
async fn watch_is_redirected_while_its_watcher_waits_for_a_leader() {
    let (servers, configs, _directory) = start().await;
    stop_all(servers).await;
    let server = run(&configs[0]).await;
    let began = Instant::now();
    let requests = stream::iter([watch_request("k", 0)]).chain(stream::pending());
    let responses = WatchClient::new(go_channel(&configs[0])).watch(go_request(requests)).await;
    assert!(is_redirected(responses.unwrap().into_inner()).await);
    assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
    stop_all([server]).await;
}

/// A restarted server creates a watcher without a start revision only once it has caught up.
#[apply(simulated_test)]
async fn watch_stays_while_a_further_watcher_waits_for_a_leader() {
    let (servers, configs, _directory) = start().await;
    stop_all(servers).await;
    let first = run(&configs[0]).await;
    let (sender, requests) = futures::channel::mpsc::unbounded();
    sender.unbounded_send(watch_request("k", 2)).unwrap();
    let mut watches = WatchClient::new(channel(&configs[0]));
    let mut responses = watches.watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    sender.unbounded_send(watch_request("k", 0)).unwrap();
    sleep(3 * configs[0].request_time_max()).await;
    let second = run(&configs[1]).await;
    assert!(responses.message().await.unwrap().unwrap().created);
    stop_all([first, second]).await;
}

#[apply(simulated_test)]
async fn watch_stays_if_the_revision_after_its_last_event_is_compacted() {
    let (mut servers, configs, _directory) = start().await;
    let mut kv = KvClient::new(channel(&configs[0]));
    for key in ["k", "k", "other", "other"] {
        kv.put(put_request(key, "")).await.unwrap();
    }
    let mut idle = watch(go_channel(&configs[0]), "k", &[2]).await;
    assert_eq!(idle.message().await.unwrap().unwrap().events.len(), 2);
    let mut busy = watch(go_channel(&configs[0]), "other", &[2]).await;
    assert_eq!(busy.message().await.unwrap().unwrap().events.len(), 5);
    kv.compact(CompactionRequest { revision: 8, physical: false }).await.unwrap();
    stop_all(servers.split_off(1)).await;
    assert!(is_redirected(busy).await);
    assert!(!is_redirected(idle).await);
    stop_all(servers).await;
}

#[apply(simulated_test)]
async fn every_other_new_watch_stream_with_a_token_is_refused() {
    let (mut servers, configs, _directory) = start().await;
    stop_all(servers.split_off(1)).await;
    sleep(Duration::from_secs(4)).await;
    let mut watches = WatchClient::new(go_channel(&configs[0]));
    for is_refused in [true, false, true] {
        let mut request = go_request(stream::pending());
        request.metadata_mut().insert("token", "any".parse().unwrap());
        assert_eq!(watches.watch(request).await.is_err(), is_refused);
    }
    stop_all(servers).await;
}

#[apply(simulated_test)]
async fn redirect_is_held_only_on_the_connection_of_a_rejected_keep_alive_stream() {
    let (mut servers, configs, _directory) = start().await;
    stop_all(servers.split_off(1)).await;
    sleep(Duration::from_secs(6)).await;
    let searching = go_channel(&configs[0]);
    keep_alive(&mut LeaseClient::new(searching.clone()), 1, &[]).await.unwrap_err();
    for (channel, key, is_held) in [(go_channel(&configs[0]), "a", false), (searching, "b", true)] {
        let began = Instant::now();
        let put = go_request(put_request(key, ""));
        assert_eq!(KvClient::new(channel).put(put).await.unwrap_err().message(), REDIRECT);
        assert_eq!(began.elapsed() > Duration::from_millis(500), is_held, "{key}");
    }
    stop_all(servers).await;
}

#[apply(simulated_test)]
async fn returning_write_uses_few_attempts_and_is_served_once_there_is_a_leader() {
    let (mut servers, configs, _directory) = start().await;
    stop_all(servers.split_off(1)).await;
    sleep(Duration::from_secs(4)).await;
    let writing = async {
        let mut attempt_count = 1;
        // A new connection must not make the request look new.
        let put = async || {
            KvClient::new(go_channel(&configs[0])).put(go_request(put_request("k", ""))).await
        };
        while let Err(refusal) = put().await {
            assert_eq!(refusal.message(), REDIRECT);
            attempt_count += 1;
        }
        attempt_count
    };
    let repairing = async {
        sleep(Duration::from_secs(40)).await;
        run(&configs[1]).await
    };
    let (attempt_count, server) = tokio::join!(writing, repairing);
    assert!(attempt_count <= 22, "{attempt_count}");
    let found = KvClient::new(channel(&configs[0])).range(range_request("k")).await.unwrap();
    assert_eq!(found.get_ref().kvs[0].version, 1);
    stop_all(servers.into_iter().chain([server])).await;
}

/// Repeats a get on one connection, as the Go client does. Returns whether a `GOAWAY` arrives.
async fn is_asked_to_reconnect(config: &ServerConfig) -> bool {
    let socket = TcpStream::connect(config.listen_client).await.unwrap();
    let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    for _ in 0..15 {
        let request = http::Request::post("http://service/etcdserverpb.KV/Range")
            .header("content-type", "application/grpc")
            .header("user-agent", "grpc-go/1.80.0")
            .header("client-api-version", "3.7");
        let Ok((response, mut body)) = client.send_request(request.body(()).unwrap(), false) else {
            return true;
        };
        body.send_data(Bytes::from_static(b"\0\0\0\0\x03\x0a\x01k"), true).unwrap();
        let response = response.await.expect("a held call outlasts the GOAWAY");
        assert_eq!(Status::from_header_map(response.headers()).unwrap().message(), REDIRECT);
    }
    false
}

/// Whether a member with a full disk asks its client to reconnect while its peers are healthy.
/// Needs real time, because a simulation reports unlimited free space.
async fn is_asked_to_reconnect_behind(load_balancer: Option<SocketAddr>) -> bool {
    let directory = tempfile::tempdir().unwrap();
    let mut configs = cluster_configs(directory.path(), 3);
    configs[2].limits.disk_reserve = 1 << 60;
    configs[2].load_balancer = load_balancer.map(|address| address.to_string());
    // Shortens the holds of a call that is never asked to reconnect.
    configs[2].request_timeout = Some(Duration::from_secs(1));
    let servers = run_all(&configs).await;
    until(async || http_get(servers[2].local_addr(), "/health").await.contains("STALLED")).await;
    until(async || http_get(servers[0].local_addr(), "/health").await.contains(" 200 ")).await;
    let is_asked = is_asked_to_reconnect(&configs[2]).await;
    stop_all(servers).await;
    is_asked
}

#[apply(bounded_test)]
async fn returning_client_must_reconnect_beside_a_healthy_quorum() {
    assert!(is_asked_to_reconnect_behind(None).await);
}

#[apply(bounded_test)]
async fn returning_client_must_reconnect_only_if_the_load_balancer_accepts_connections() {
    // A bound socket refuses connections until it listens.
    let balancer = TcpSocket::new_v4().unwrap();
    balancer.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = balancer.local_addr().ok();
    assert!(!is_asked_to_reconnect_behind(address).await);
    let _listener = balancer.listen(16).unwrap();
    assert!(is_asked_to_reconnect_behind(address).await);
}

/// A load balancer would have no ready member for the new connection.
#[apply(simulated_test)]
async fn returning_client_keeps_its_connection_if_the_other_members_are_down() {
    let (mut servers, configs, _directory) = start().await;
    stop_all(servers.split_off(1)).await;
    assert!(!is_asked_to_reconnect(&configs[0]).await);
    stop_all(servers).await;
}

#[apply(simulated_test)]
async fn removed_member_redirects_the_writes_of_go_clients() {
    let (mut servers, configs, _directory) = start().await;
    servers.pop().unwrap().stop().await;
    servers.push(crate::try_start(configs[2].clone(), Some(Arc::new(|_| {}))).await.unwrap());
    let mut other = KvClient::new(channel(&configs[2]));
    soon(async || other.put(put_request("other", "")).await.ok()).await;
    let mut cluster = ClusterClient::new(channel(&configs[0]));
    let remove = MemberRemoveRequest { id: configs[2].member.0 };
    soon(async || cluster.member_remove(remove).await.ok()).await;
    let is_stopped = |status: Status| status.message() == "etcdserver: server stopped";
    until(async || other.range(range_request("k")).await.is_err_and(is_stopped)).await;
    let put = KvClient::new(go_channel(&configs[2])).put(go_request(put_request("k", ""))).await;
    assert_eq!(put.unwrap_err().message(), REDIRECT);
    stop_all(servers).await;
}

#[apply(bounded_test)]
async fn blocked_audit_log_redirects_until_all_logs_are_blocked() {
    let directory = tempfile::tempdir().unwrap();
    let configs = cluster_configs(directory.path(), 2);
    let logs = ["first.log", "second.log"].map(|name| directory.path().join(name));
    let start = async |at: usize| {
        run_with(&configs[at], &[("audit-log", logs[at].to_str().unwrap())]).await
    };
    let servers = futures::future::join_all([start(0), start(1)]).await;
    let put = async |at: usize, key| {
        KvClient::new(go_channel(&configs[at])).put(go_request(put_request(key, ""))).await
    };
    let readiness = async || http_get(servers[0].local_addr(), "/readyz").await;
    let block = async |at: usize| {
        soon(async || put(at, "before").await.ok()).await;
        fs::remove_file(&logs[at]).unwrap();
        fs::create_dir(&logs[at]).unwrap();
        soon(async || put(at, "blocked").await.err()).await
    };

    assert_eq!(block(0).await.message(), REDIRECT);
    until(async || readiness().await.contains("cannot write its audit log")).await;

    assert!(block(1).await.message().contains("audit log"));
    until(async || readiness().await.starts_with("HTTP/1.1 200")).await;
    assert!(put(0, "after").await.unwrap_err().message().contains("audit log"));
    stop_all(servers).await;
}

#[apply(simulated_test)]
async fn peers_that_are_down_do_not_delay_readiness() {
    let directory = tempfile::tempdir().unwrap();
    let configs = cluster_configs(directory.path(), 3);
    let server = run(&configs[0]).await;
    server.wait_until_accepted(|reason| panic!("{reason}")).await;
    server.stop().await;
}

#[apply(simulated_test)]
async fn server_that_its_peers_reject_is_not_ready() {
    let (mut servers, mut configs, _directory) = start().await;
    servers.remove(0).stop().await;
    // Peers reject a server whose settings for lease reads differ.
    configs[0].lease_reads = true;
    let server = run(&configs[0]).await;
    let mut reasons = Vec::new();
    let accepted = server.wait_until_accepted(|reason| reasons.push(reason.to_owned()));
    timeout(Duration::from_secs(5), accepted).await.unwrap_err();
    assert!(reasons[0].contains("the settings must match"), "{reasons:?}");
    server.stop().await;

    configs[0].lease_reads = false;
    servers.push(run(&configs[0]).await);
    servers[2].wait_until_accepted(|_| {}).await;
    stop_all(servers).await;
}

#[apply(simulated_test)]
async fn server_with_tls_among_peers_without_is_not_ready() {
    let (mut servers, mut configs, _directory) = start().await;
    servers.remove(0).stop().await;
    configs[0].peer_tls.self_signed = true;
    let server = run(&configs[0]).await;
    timeout(Duration::from_secs(5), server.wait_until_accepted(|_| {})).await.unwrap_err();
    servers.push(server);
    stop_all(servers).await;
}

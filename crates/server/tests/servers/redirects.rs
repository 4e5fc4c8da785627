//! Tests which clients a server without a leader sends to other members, and when.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use kvraft_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseTimeToLiveRequest, RangeRequest, WatchResponse, kv_client::KvClient,
    lease_client::LeaseClient, watch_client::WatchClient,
};
use kvraft_proto::v3lockpb::{LockRequest, lock_client::LockClient};
use kvraft_server::{Server, ServerConfig};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Status, Streaming, transport::Channel};

use super::{
    apply, channel, put_request, range_request, run, simulated_test, start_cluster, stop_all,
    watch_request,
};

const REDIRECT: &str = "there is no connection available";

/// Connects with the user agent of etcd's Go client.
fn go_channel(config: &ServerConfig) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{}", config.listen_client)).unwrap();
    endpoint.user_agent("grpc-go/1.80.0").unwrap().connect_lazy()
}

fn go_request<T>(message: T) -> Request<T> {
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

async fn watch(connection: Channel) -> Streaming<WatchResponse> {
    let requests = stream::iter([watch_request("k", 0)]).chain(stream::pending());
    let response = WatchClient::new(connection).watch(go_request(requests)).await;
    let mut responses = response.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    responses
}

#[apply(simulated_test)]
async fn only_go_clients_are_sent_away_and_their_requests_have_no_effect() {
    let (mut servers, configs, _directory) = start().await;
    stop_all(servers.split_off(1)).await;
    sleep(Duration::from_secs(4)).await;

    let mut go = KvClient::new(go_channel(&configs[0]));
    let began = Instant::now();
    let refusal = go.put(go_request(put_request("k", ""))).await.unwrap_err();
    assert_eq!(refusal.message(), REDIRECT);
    assert!(began.elapsed() * 100 > configs[0].request_time_max(), "the refusal is held");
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
    let failure = other.put(put_request("k", "")).await.unwrap_err();
    assert_eq!(failure.message(), "etcdserver: no leader");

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

/// Opens a stream as the Go client's `KeepAlive` does, with further metadata.
async fn keep_alive(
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
async fn keep_alive_stream_is_moved_early_only_with_a_short_lease() {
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
async fn keep_alive_stream_with_a_token_is_not_moved_early() {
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
async fn moved_keep_alive_stream_is_redirected_until_other_streams_end() {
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
        let refusal = keep_alive(&mut leases, 1, &[]).await.unwrap_err();
        if refusal.message() != REDIRECT {
            break refusal;
        }
        assert!(began.elapsed() * 500 > configs[0].request_time_max(), "the refusal is held");
    };
    assert_eq!(refusal.message(), "etcdserver: no leader");
    assert!(moved_at.elapsed() > configs[0].election_timeout);
    stop_all(servers).await;
}

#[apply(simulated_test)]
async fn only_the_watches_of_go_clients_end() {
    let (mut servers, configs, _directory) = start().await;
    let mut go = watch(go_channel(&configs[0])).await;
    let mut other = watch(channel(&configs[0])).await;
    stop_all(servers.split_off(1)).await;
    let progress = go.message().await.unwrap().unwrap();
    assert_eq!((progress.watch_id, progress.header.unwrap().revision), (0, 4));
    assert_eq!(go.message().await.unwrap_err().message(), REDIRECT);
    timeout(Duration::from_secs(3), other.message()).await.unwrap_err();
    stop_all(servers).await;
}

/// Without the notification, the client would resume from a compacted revision.
#[apply(simulated_test)]
async fn idle_watch_gets_the_current_revision_before_it_ends() {
    let (mut servers, configs, _directory) = start().await;
    let mut responses = watch(go_channel(&configs[0])).await;
    let mut kv = KvClient::new(channel(&configs[0]));
    for _ in 0..3 {
        kv.put(put_request("other", "")).await.unwrap();
    }
    kv.compact(CompactionRequest { revision: 7, physical: false }).await.unwrap();
    stop_all(servers.split_off(1)).await;
    let progress = responses.message().await.unwrap().unwrap();
    assert_eq!((progress.watch_id, progress.header.unwrap().revision), (0, 7));
    assert_eq!(responses.message().await.unwrap_err().message(), REDIRECT);
    stop_all(servers).await;
}

#[apply(simulated_test)]
async fn watcher_that_starts_in_the_future_gets_no_revision_and_holds_up_no_other() {
    let (mut servers, configs, _directory) = start().await;
    let starts = [0, 5, 2, 100];
    let requests = stream::iter(starts.map(|start| watch_request("k", start)));
    let requests = go_request(requests.chain(stream::pending()));
    let response = WatchClient::new(go_channel(&configs[0])).watch(requests).await;
    let mut responses = response.unwrap().into_inner();
    for _ in starts {
        assert!(responses.message().await.unwrap().unwrap().created);
    }
    stop_all(servers.split_off(1)).await;
    let mut notified = Vec::new();
    for _ in 0..2 {
        let progress = responses.message().await.unwrap().unwrap();
        notified.push((progress.watch_id, progress.header.unwrap().revision, progress.canceled));
    }
    notified.sort_unstable();
    assert_eq!(notified, [(0, 4, false), (2, 4, false)]);
    assert_eq!(responses.message().await.unwrap_err().message(), REDIRECT);
    stop_all(servers).await;
}

#[apply(simulated_test)]
async fn peers_that_are_down_do_not_delay_readiness() {
    let directory = tempfile::tempdir().unwrap();
    let configs = super::cluster_configs(directory.path(), 3);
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

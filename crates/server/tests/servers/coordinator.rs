//! Tests real servers that know only their coordinator's address: they join, elect a leader,
//! receive hints, and keep working without it.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Mutex,
    time::Duration,
};

use futures::future::join_all;
use kvraft_client::{Client, ask_leader};
use kvraft_proto::etcdserverpb::kv_client::KvClient;
use kvraft_server::{
    Collector, CollectorOptions, CoordConfig, CoordServer, Server, ServerConfig, TlsSettings,
    join_coordinator,
};
use kvraft_trace::{
    record::{Log, Record},
    verify::verify,
};

use super::{
    TEST_TIME_MAX, apply, bounded_test, connect, free_address, leader_of, put_request, run,
    stop_all, tracing::collector_config, until,
};

static LOG: Mutex<Vec<String>> = Mutex::new(Vec::new());

fn coord_config(lie_interval_ms: Option<u64>) -> CoordConfig {
    CoordConfig {
        num_servers: 3,
        listen_servers: free_address(),
        listen_clients: free_address(),
        lie_interval_ms,
        ..CoordConfig::default()
    }
}

async fn start_all(directory: &Path, coord: &CoordConfig) -> Vec<Server> {
    join_all(["0", "1", "2"].map(|name| start(directory.join(name), coord))).await
}

/// Starts a new server as `kvraft server --coord` does.
async fn start(directory: PathBuf, coord_config: &CoordConfig) -> Server {
    let coord = coord_config.listen_servers;
    let client = free_address();
    let peer = free_address();
    let mut config = ServerConfig::alone(directory, client, peer);
    config.tracing_server.clone_from(&coord_config.tracing_server);
    config.coord = Some(coord.to_string());
    config.heartbeat_interval = Duration::from_millis(100);
    config.election_timeout = Duration::from_secs(1);

    let peer = peer.to_string();
    let client = client.to_string();
    let joined =
        join_coordinator(&TlsSettings::default(), &coord.to_string(), None, "", &peer, &client)
            .await
            .unwrap();
    config.member = joined.member;
    config.cluster = joined.cluster;
    config.members = joined.members;
    run(&config).await
}

async fn put(server: &Server, key: &str) {
    KvClient::new(connect(server)).put(put_request(key, "")).await.unwrap();
}

/// Three servers join through one address, and a fourth is rejected. The coordinator reports the
/// leader. The cluster works without it, and a new coordinator recognizes the servers by their
/// data.
#[apply(bounded_test)]
async fn servers_join_and_continue_without_their_coordinator() {
    let directory = tempfile::tempdir().unwrap();
    let config = coord_config(None);
    let log_line = |line: &str| LOG.lock().unwrap().push(line.to_owned());
    let coordinator =
        CoordServer::start(TlsSettings::default(), config.clone(), "t".into(), log_line)
            .await
            .unwrap();
    let coord = config.listen_servers;
    let servers = start_all(directory.path(), &config).await;
    let leader = leader_of(&servers).await;
    put(&servers[leader], "with").await;
    let info = ask_leader(&config.listen_clients.to_string(), "client1").await.unwrap();
    assert_eq!(info.client, servers[leader].local_addr().to_string());
    assert_eq!(info.endpoints.len(), 3);
    let refused = join_coordinator(
        &TlsSettings::default(),
        &coord.to_string(),
        None,
        "",
        "127.0.0.1:1",
        "127.0.0.1:2",
    )
    .await;
    assert!(refused.unwrap_err().to_string().contains("all 3 servers have joined"));

    coordinator.stop().await;
    put(&servers[leader], "without").await;
    let mut again = config.clone();
    again.listen_clients = free_address();
    let coordinator =
        CoordServer::start(TlsSettings::default(), again.clone(), "u".into(), log_line)
            .await
            .unwrap();
    let info = ask_leader(&again.listen_clients.to_string(), "client1").await.unwrap();
    assert_eq!(info.client, servers[leader].local_addr().to_string());
    stop_all(servers).await;
    coordinator.stop().await;
    let lines = LOG.lock().unwrap();
    let is_logged = |text: &str| lines.iter().any(|line| line == text);
    assert!(is_logged("Join process completed"), "{lines:?}");
    assert!(is_logged("ServerClusterView: 1, 2, 3,"), "{lines:?}");
    assert!(lines.iter().any(|line| line.starts_with("New leader: ")), "{lines:?}");
}

/// Checks that each of two puts has its own trace id, from the client to the leader and back.
fn assert_one_trace_per_put(log: &Log) {
    let of = |tag: &str| {
        let records = log.records.iter().filter(|it| *it.tag == *tag);
        records.map(|it| it.trace_id).collect::<BTreeSet<_>>()
    };
    let puts = of("PutCommitted");
    assert_eq!(puts.len(), 2);
    for tag in ["CreateTrace", "Put", "PutRecvd", "PutResultRecvd"] {
        assert!(puts.is_subset(&of(tag)), "{tag}");
    }
}

fn assert_leaders_announced_after_election(log: &Log) {
    let of = |tag: &'static str| log.records.iter().filter(move |it| *it.tag == *tag);
    for announced in of("LeaderReconfigDone") {
        let is_known = |elected: &Record| {
            let server = announced.body.trim_end_matches('}');
            let own = elected.own();
            elected.body.starts_with(server) && own <= announced.clock.get(&elected.identity)
        };
        assert!(of("BecameLeader").any(is_known), "{announced:?}");
    }
}

#[apply(bounded_test)]
async fn client_that_waits_for_all_may_start_before_the_coordinator() {
    let directory = tempfile::tempdir().unwrap();
    let config = coord_config(None);
    let client = Client::builder().coordinator(config.listen_clients.to_string()).wait_for_all();
    let mut connecting = Box::pin(client.request_timeout(TEST_TIME_MAX).connect());
    let early = tokio::time::timeout(Duration::from_millis(200), &mut connecting).await;
    assert!(early.is_err(), "the client did not wait");
    let coordinator =
        CoordServer::start(TlsSettings::default(), config.clone(), "t".into(), |_| {})
            .await
            .unwrap();
    let servers = start_all(directory.path(), &config).await;
    connecting.await.unwrap().put("k", "v").await.unwrap();
    stop_all(servers).await;
    coordinator.stop().await;
}

/// Messages between the coordinator and the servers and clients are traced with consistent clocks.
#[apply(bounded_test)]
async fn joins_and_hints_are_in_the_trace() {
    let directory = tempfile::tempdir().unwrap();
    let collector = collector_config(directory.path(), "trace", free_address());
    let output_file = collector.output_file.clone();
    let collector =
        Collector::start(&TlsSettings::default(), collector, CollectorOptions::default())
            .await
            .unwrap();

    // Make the coordinator report healthy servers as failed, so that its failure notifications
    // appear in the trace.
    let mut config = coord_config(Some(50));
    config.tracing_server = Some(collector.local_address().to_string());
    let coordinator =
        CoordServer::start(TlsSettings::default(), config.clone(), "t".into(), |_| {})
            .await
            .unwrap();
    let mut servers = start_all(directory.path(), &config).await;
    let client = Client::builder()
        .coordinator(config.listen_clients.to_string())
        .wait_for_all()
        .trace_to(collector.local_address().to_string(), "client1")
        .request_timeout(TEST_TIME_MAX);
    let client = client.connect().await.unwrap();
    client.put("k", "v").await.unwrap();
    let traced = async |tag: &str| {
        let trace = || std::fs::read_to_string(&output_file).unwrap_or_default();
        until(async || trace().contains(tag)).await;
    };
    traced("ServerFailRecvd").await;
    let leader = leader_of(&servers).await;
    servers.remove(leader).stop().await;
    leader_of(&servers).await;
    client.put("k", "w").await.unwrap();
    traced("LeaderNodeUpdateRecvd").await;
    client.close().await.unwrap();
    stop_all(servers).await;
    coordinator.stop().await;
    collector.stop().await.unwrap();
    let log = Log::read(std::fs::read(output_file).unwrap().as_slice()).unwrap();
    assert_eq!(verify(&log), []);
    let count = |tag: &str| log.records.iter().filter(|it| it.tag.as_ref() == tag).count();
    for tag in ["ServerJoining", "ServerJoiningRecvd", "ServerJoined", "ServerJoinedRecvd"] {
        assert_eq!(count(tag), 3, "{tag}");
    }
    for tag in ["AllServersJoined", "LeaderReconfigDone", "LeaderReqRecvd", "LeaderRes"] {
        assert!(count(tag) > 0, "{tag}");
    }
    assert!(count("ServerFailRecvd") > 0 && count("NewClusterView") > 0);
    assert!(count("LeaderNodeUpdateRecvd") > 0, "the client recorded the new leader");
    assert_one_trace_per_put(&log);
    assert_leaders_announced_after_election(&log);
    let knows = |tag: &str, tracer: &str| {
        let mut lines = log.records.iter().filter(|it| it.tag.as_ref() == tag);
        lines.any(|it| it.clock.get(tracer) > 0)
    };
    assert!(knows("LeaderReqRecvd", "client1") && knows("LeaderResRecvd", "coord"));
}

//! Tests tracing with three real servers, a tracing server and a client. The trace satisfies every
//! rule, even across server restarts.

use std::{collections::BTreeSet, net::SocketAddr, path::Path};

use kvraft_proto::{
    METADATA_ACKED, METADATA_CLIENT, METADATA_OP, METADATA_TRACE,
    etcdserverpb::kv_client::KvClient,
    kvraft::v1::{OpenRequest, session_client::SessionClient},
};
use kvraft_server::{
    Collector, CollectorConfig, CollectorOptions, Server, ServerConfig, TlsSettings,
};
use kvraft_trace::{
    action::Action,
    record::Log,
    rules::{self, Verdict},
    shiviz,
    token::Token,
    tracer::Tracer,
    verify::verify,
};

use super::{
    apply, bounded_test, cluster_configs, connect, free_address, leader_of, put_request,
    range_request, run, run_all, stop_all, until,
};

/// Configures three servers that send their traces to `collector`.
fn traced_configs(directory: &Path, collector: SocketAddr) -> Vec<ServerConfig> {
    let trace = |config| ServerConfig { tracing_server: Some(collector.to_string()), ..config };
    cluster_configs(directory, 3).into_iter().map(trace).collect()
}

/// A client that traces its requests and responses as the library would.
struct Client {
    tracer: Tracer,
    lines: Vec<String>,
    id: u64,
    op: u64,
}

impl Client {
    fn record(&mut self, action: &Action) {
        self.lines.push(self.tracer.record(99, action).to_json());
    }

    async fn put(&mut self, server: &Server, key: &str, value: &str) {
        self.op += 1;
        let client_id = self.id.to_string();
        let op_id = self.op;
        let key = key.to_owned();
        let value = value.to_owned();
        let action =
            Action::Put { client_id, op_id, key: key.clone(), value: value.clone(), session: None };
        self.record(&action);
        let (token, record) = self.tracer.generate_token(99);
        self.lines.push(record.to_json());
        let mut request = tonic::Request::new(put_request(&key, value));
        let metadata = request.metadata_mut();
        metadata.insert(METADATA_CLIENT, self.id.into());
        metadata.insert(METADATA_OP, self.op.into());
        metadata.insert(METADATA_ACKED, (self.op - 1).into());
        metadata.insert(METADATA_TRACE, token.to_base64().parse().unwrap());
        let response = KvClient::new(connect(server)).put(request).await.unwrap();
        let token = response.metadata().get(METADATA_TRACE).unwrap().to_str().unwrap();
        let token = Token::from_base64(token).unwrap();
        self.lines.push(self.tracer.receive_token(&token).to_json());
        self.record(&Action::PutResultRecvd { op_id, key, client_id: None, session: None });
    }
}

/// Configures a tracing server that writes `NAME.log` and `NAME-shiviz.log`.
pub(super) fn collector_config(
    directory: &Path,
    name: &str,
    listen: SocketAddr,
) -> CollectorConfig {
    let file = |suffix| directory.join(format!("{name}{suffix}.log"));
    CollectorConfig { listen, output_file: file(""), shiviz_output_file: file("-shiviz") }
}

fn read(path: &Path) -> Log {
    Log::read(&std::fs::read(path).unwrap()).unwrap()
}

/// Tags that three servers record in every run.
const TAGS: [&str; 15] = [
    "ServerStart",
    "BecameLeader",
    "BecameFollower",
    "NoOpRequest",
    "PutRecvd",
    "PutCommitted",
    "GetRecvd",
    "GetCommitted",
    "AppendEntriesRequestSent",
    "AppendEntriesRequestRecvd",
    "AppendEntriesResponseSent",
    "AppendEntriesResponseRecvd",
    "VoteRequestSent",
    "VoteResponseRecvd",
    "ForwardSent",
];

/// Asserts that no rule is violated and that the required rules were evaluated.
fn assert_rules_hold(log: &Log) {
    let judged = rules::judge(log).unwrap();
    let broken: Vec<_> =
        judged.iter().filter(|(_, verdict)| matches!(verdict, Verdict::Broken(_))).collect();
    assert!(broken.is_empty(), "{broken:#?}");
    let held = judged.iter().filter(|(_, verdict)| *verdict == Verdict::Held);
    let held: BTreeSet<_> = held.map(|(rule, _)| rule.name).collect();
    let must = [
        "commit-needs-majority",
        "committed-once",
        "leader-completeness",
        "log-matching",
        "one-leader-per-term",
        "result-after-commit",
        "term-monotonic",
        "token-was-sent",
    ];
    assert!(must.iter().all(|rule| held.contains(rule)), "{judged:?}");
}

/// Asserts that no server replicates in a term before recording that it leads that term.
fn assert_leaders_elected_first(log: &Log) {
    let mut leads = BTreeSet::new();
    for record in &log.records {
        let body: serde_json::Value = serde_json::from_str(&record.body).unwrap();
        let term = (record.identity.clone(), body["Term"].as_u64());
        match record.tag.as_ref() {
            "BecameLeader" => assert!(leads.insert(term)),
            "AppendEntriesRequestSent" => assert!(leads.contains(&term), "{record:?}"),
            _ => {}
        }
    }
}

/// End to end: puts through every server, a leader restart, and all rules checked on the trace.
#[apply(bounded_test)]
async fn server_traces_satisfy_every_rule() {
    let directory = tempfile::tempdir().unwrap();
    let config = collector_config(directory.path(), "trace", free_address());
    let collector =
        Collector::start(&TlsSettings::default(), config.clone(), CollectorOptions::default())
            .await
            .unwrap();
    let configs = traced_configs(directory.path(), collector.local_address());
    let mut servers = run_all(&configs).await;
    let leader = leader_of(&servers).await;
    let mut sessions = SessionClient::new(connect(&servers[leader]));
    let id = sessions.open(OpenRequest { ttl_ms: 0 }).await.unwrap().into_inner().client_id;
    let mut client = Client { tracer: Tracer::new("client1"), lines: Vec::new(), id, op: 0 };
    for number in 0..9 {
        // Also put through followers, which forward the request.
        client.put(&servers[number % 3], &format!("k{number}"), "v").await;
    }
    servers.remove(leader).stop().await;
    servers.insert(leader, run(&configs[leader]).await);
    leader_of(&servers).await;
    for server in &servers {
        client.put(server, "again", "w").await;
    }
    let mut kv = KvClient::new(connect(&servers[0]));
    kv.range(range_request("again")).await.unwrap();
    stop_all(servers).await;
    let count = collector.stop().await.unwrap();

    let log = read(&config.output_file);
    assert_eq!(log.records.len() as u64, count);
    let shiviz_log = read(&config.shiviz_output_file);
    assert_eq!(verify(&shiviz_log), []);
    assert!(shiviz_log.records.len() >= log.records.len());
    // The client's records are kept separately, so merge them in.
    let text = log.to_json_lines() + &client.lines.join("\n") + "\n";
    let log = Log::read(text.as_bytes()).unwrap();
    assert_eq!(verify(&log), [], "vector clocks continue across the restart");
    assert_rules_hold(&log);
    assert_leaders_elected_first(&log);
    for tag in TAGS {
        assert!(log.records.iter().any(|record| record.tag.as_ref() == tag), "{tag}");
    }
    assert!(shiviz::windows(&log, 500).unwrap().count() > 0);
}

/// Servers keep serving while the tracing server is absent, starts, stops and restarts. No record
/// is lost.
#[apply(bounded_test)]
async fn servers_never_wait_for_the_tracing_server() {
    let directory = tempfile::tempdir().unwrap();
    let config = |name: &str, listen| collector_config(directory.path(), name, listen);
    let address = free_address();
    let configs = traced_configs(directory.path(), address);
    let servers = run_all(&configs).await;
    let leader = leader_of(&servers).await;
    let mut kv = KvClient::new(connect(&servers[leader]));
    let put = |value: &str| put_request("k", value);
    kv.put(put("before")).await.unwrap();
    let collector = Collector::start(
        &TlsSettings::default(),
        config("first", address),
        CollectorOptions::default(),
    )
    .await
    .unwrap();
    let wait_for = async |name: &str, value: &str| {
        let path = directory.path().join(format!("{name}.log"));
        let committed = |line: &str| {
            line.contains("PutCommitted") && line.contains(&format!("\"Value\":\"{value}\""))
        };
        until(async || std::fs::read_to_string(&path).unwrap().lines().any(committed)).await;
    };
    wait_for("first", "before").await;
    collector.stop().await.unwrap();
    kv.put(put("meanwhile")).await.unwrap();
    let collector = Collector::start(
        &TlsSettings::default(),
        config("second", address),
        CollectorOptions::default(),
    )
    .await
    .unwrap();
    kv.put(put("after")).await.unwrap();
    wait_for("second", "after").await;
    stop_all(servers).await;
    collector.stop().await.unwrap();
    let first = std::fs::read_to_string(directory.path().join("first.log")).unwrap();
    let second = std::fs::read_to_string(directory.path().join("second.log")).unwrap();
    // Records in flight when the first collector stopped may have reached both.
    let mut lines: Vec<&str> = first.lines().chain(second.lines()).collect();
    let mut seen = BTreeSet::new();
    lines.retain(|line| seen.insert(*line));
    let text = lines.join("\n") + "\n";
    assert_eq!(verify(&Log::read(text.as_bytes()).unwrap()), []);
    assert!(second.contains("meanwhile"));
    for name in ["first-shiviz.log", "second-shiviz.log"] {
        assert_eq!(verify(&read(&directory.path().join(name))), [], "{name}");
    }
    let judged = rules::judge(&Log::read(second.as_bytes()).unwrap()).unwrap();
    let is_broken = judged.iter().any(|(_, verdict)| matches!(verdict, Verdict::Broken(_)));
    assert!(!is_broken, "{judged:?}");
}

//! Rejected connections, and a client that waits for a leader.

use std::net::Ipv4Addr;

use kvraft_client::LeaderWatch;
use kvraft_coord::{Hello, LogEnd, Report};
use kvraft_trace::{record::Log, verify::verify};
use kvraft_wait::until;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, WriteHalf},
    net::TcpStream,
};

use super::*;
use crate::daemons::collector::{Collector, CollectorConfig, CollectorOptions};

async fn coordinator() -> CoordServer {
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let config = CoordConfig {
        num_servers: 1,
        listen_servers: any,
        listen_clients: any,
        ..CoordConfig::default()
    };
    CoordServer::start(TlsSettings::default(), config, "token".into(), |_| {}).await.unwrap()
}

/// Invalid data, oversized lines, and a client on the server port each close only their own
/// connection. The next server can still join.
#[tokio::test]
async fn invalid_data_closes_only_its_connection() {
    let coordinator = coordinator().await;
    let endless = vec![b'x'; 100_000];
    let client_message = b"{\"get-leader\":{\"client\":\"c\"}}\n";
    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &endless, client_message, b"\xff\n", b"@ \n"] {
        let mut stream = TcpStream::connect(coordinator.servers_address()).await.unwrap();
        // The coordinator may close the connection mid-write.
        stream.write_all(bytes).await.ok();
        let mut line = String::new();
        let read = BufReader::new(stream).read_line(&mut line).await;
        assert!(!matches!(read, Ok(size) if size > 0), "{line}");
    }
    let address = coordinator.servers_address().to_string();
    let joined =
        join_coordinator(&TlsSettings::default(), &address, None, "", "127.0.0.1:1", "127.0.0.1:2")
            .await
            .unwrap();
    assert_eq!((joined.member.0, joined.members.len()), (1, 1));
    let refused =
        join_coordinator(&TlsSettings::default(), &address, None, "", "127.0.0.1:3", "127.0.0.1:4")
            .await
            .unwrap_err();
    assert!(refused.to_string().contains("all 1 servers have joined"), "{refused}");
    coordinator.stop().await;
}

/// A client that connects early is notified of the first leader, and of every change.
#[tokio::test]
async fn clients_wait_for_the_leader() {
    let coordinator = coordinator().await;
    let clients = coordinator.clients_address().to_string();
    let mut watch = LeaderWatch::open(&clients, "client1", None).await.unwrap();
    let stream = TcpStream::connect(coordinator.servers_address()).await.unwrap();
    let (reader, mut writer) = split(Stream::open(stream));
    let hello = Hello { peer: "p:1".into(), client: "c:1".into(), ..Hello::default() };
    write_line(&mut writer, &encode(&ToCoordinator::Join(hello))).await.unwrap();
    let mut line = String::new();
    BufReader::new(reader).read_line(&mut line).await.unwrap();
    assert!(matches!(decode(&line), Ok(ToServer::Welcome(_))), "{line}");
    let report = Report { term: 1, leads: true, leader: Some(1), ..Report::default() };
    write_line(&mut writer, &encode(&ToCoordinator::Report(report))).await.unwrap();
    let info = watch.news().await.unwrap();
    assert_eq!((info.server, info.client.as_str()), (1, "c:1"));
    coordinator.stop().await;
    assert!(watch.news().await.is_err(), "the coordinator has stopped");
}

/// A mock that implements the server side of the protocol.
struct FakeServer {
    reader: LineReader,
    writer: WriteHalf<Stream>,
}

impl FakeServer {
    async fn join(to: SocketAddr, id: u64) -> Self {
        let stream = TcpStream::connect(to).await.unwrap();
        let (reader, mut writer) = split(Stream::open(stream));
        let hello = Hello { member: Some(id), cluster: Some(7), ..Hello::default() };
        write_line(&mut writer, &encode(&ToCoordinator::Join(hello))).await.unwrap();
        let mut reader = LineReader::new(reader, LINE_SIZE_BYTES_MAX);
        let answer = reader.read(decode::<ToServer>).await.unwrap().unwrap();
        assert_eq!(answer.content, ToServer::Joined {});
        Self { reader, writer }
    }

    async fn report(&mut self, leads: bool, index: u64) {
        let report = Self::new_report(leads, index);
        write_line(&mut self.writer, &encode(&ToCoordinator::Report(report))).await.unwrap();
    }

    fn new_report(leads: bool, index: u64) -> Report {
        let last = LogEnd { term: 1, index };
        Report { term: 1, leads, leader: Some(1), last, ..Report::default() }
    }

    /// Returns the next message, and whether it had a trace token.
    async fn receive(&mut self) -> (ToServer, bool) {
        let line = self.reader.read(decode::<ToServer>).await.unwrap().unwrap();
        (line.content, line.token.is_some())
    }
}

/// The trace from the first join to the leader failure hint has the same actions, in the same
/// order, as the Go implementation of KVRaft. Messages carry trace tokens, and the vector clocks
/// have no gaps.
#[tokio::test]
async fn leader_failure_is_traced() {
    let directory = tempfile::tempdir().unwrap();
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let output_file = directory.path().join("trace_output.log");
    let collector = CollectorConfig {
        listen: any,
        output_file: output_file.clone(),
        shiviz_output_file: directory.path().join("shiviz_output.log"),
    };
    let collector =
        Collector::start(&TlsSettings::default(), collector, CollectorOptions::default())
            .await
            .unwrap();
    let config = CoordConfig {
        listen_servers: any,
        listen_clients: any,
        tracing_server: Some(collector.local_address().to_string()),
        ..CoordConfig::default()
    };
    let coordinator =
        CoordServer::start(TlsSettings::default(), config, "token".into(), |_| {}).await.unwrap();
    // The coordinator issues no trace tokens until the tracing server has responded. Wait for its
    // first record in the trace file, which proves that.
    let trace = || std::fs::read_to_string(&output_file).unwrap_or_default();
    until(async || trace().contains("CoordStart")).await;
    let mut servers = Vec::new();
    for id in 1..=3 {
        servers.push(FakeServer::join(coordinator.servers_address(), id).await);
        servers[usize::try_from(id - 1).unwrap()].report(id == 1, 5).await;
    }
    drop(servers.remove(0));
    for (server, index) in servers.iter_mut().zip([6, 7]) {
        assert_eq!(server.receive().await, (ToServer::GetLogState {}, true));
        let state = ToCoordinator::LogState(FakeServer::new_report(false, index));
        write_line(&mut server.writer, &encode(&state)).await.unwrap();
    }
    assert_eq!(servers[1].receive().await, (ToServer::LeaderLost { leader: 1 }, true));
    coordinator.stop().await;
    collector.stop().await.unwrap();

    let log = Log::read(std::fs::read(output_file).unwrap().as_slice()).unwrap();
    assert_eq!(verify(&log), []);
    let is_relevant = |tag: &str| !tag.ends_with("Trace") && tag != "ServerJoiningRecvd";
    let tags: Vec<&str> = log.records.iter().map(|it| it.tag.as_ref()).collect();
    let tags: Vec<&str> = tags.into_iter().filter(|tag| is_relevant(tag)).collect();
    let until_all = tags.iter().position(|tag| *tag == "AllServersJoined").unwrap();
    assert!(tags[..until_all].contains(&"CoordStart"), "{tags:?}");
    let joined = tags[..until_all].iter().filter(|tag| **tag == "ServerJoinedRecvd").count();
    assert_eq!(joined, 3, "{tags:?}");
    let failed = tags.iter().position(|tag| *tag == "ServerFail").unwrap();
    let wanted = [
        "ServerFail",
        "NewClusterView",
        "ServerLogStateRequest",
        "ServerLogStateRequest",
        "LeaderFailOver",
    ];
    assert_eq!(tags[failed..failed + 5], wanted, "{tags:?}");
    let hint = log.records.iter().find(|it| *it.tag == *"LeaderFailOver").unwrap();
    assert!(hint.body.contains("\"Term\":2"), "the next one: {}", hint.body);
}

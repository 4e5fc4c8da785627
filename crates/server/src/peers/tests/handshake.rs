//! The peer port's handling of unknown servers, invalid greetings and garbage.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use kvraft_base::{
    ClusterId, Disk as _, Index, MemberId, Members, Revision, limits::FRAME_SIZE_BYTES_CEILING,
};
use kvraft_fuzzing::read_mutated;
use kvraft_net::tls::TlsSettings;
use kvraft_proto::etcdserverpb::{Member, MemberListResponse};
use kvraft_replica::{
    PeerIdentity,
    startup::{RestoreReport, RestoredCopy},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, tungstenite::Message};

use super::{
    A, B, C, CLUSTER, ConnectionKind, PeerEvent, TEST_TIME_MAX, closed_port, config, frame,
    lease::TERMS, listener, pair, proxy::Proxy, start, start_net, until,
};
use crate::peers::{
    FetchError, Introduction, PeerConfig, PeerListener, Reachability, ReplaceRequest, Responder,
    RestoreState, Standby, ask_members, ask_process,
    connect::{self, Timeouts, exchange_hello, open_described},
    fetch_restored,
    frame::{Hello, HelloError, HelloResponse, seal, unseal},
    identify, probe_peer, request_replacement,
};
use crate::{disk::RealDisk, net::listener::Port};

const COPY: RestoredCopy =
    RestoredCopy { attempt: 1, cluster: CLUSTER, founding: 2, revision: Revision(3) };

pub(super) type Socket = WebSocketStream<MaybeTlsStream<TcpStream>>;

pub(super) fn hello() -> Hello {
    let kind = ConnectionKind::Control;
    Hello { incarnation: 9, kind, ..Hello::new(CLUSTER, B, A) }
}

pub(super) async fn greet(at: SocketAddr, hello: &Hello) -> (Socket, Option<HelloResponse>) {
    send_first(at, seal(0, &hello.encode())).await
}

/// Connects as an external program and sends `first`.
async fn send_first(at: SocketAddr, first: Bytes) -> (Socket, Option<HelloResponse>) {
    let (mut socket, _) = tokio_tungstenite::connect_async(format!("ws://{at}/")).await.unwrap();
    socket.send(Message::Binary(first)).await.unwrap();
    let answer = match socket.next().await {
        Some(Ok(Message::Binary(frame))) => {
            Some(HelloResponse::decode(unseal(0, frame).unwrap()).unwrap())
        }
        _ => None,
    };
    (socket, answer)
}

pub(super) async fn assert_closed(socket: &mut Socket) {
    let ended = async { while let Some(Ok(_)) = socket.next().await {} };
    tokio::time::timeout(TEST_TIME_MAX, ended).await.expect("the connection must be closed");
}

#[tokio::test]
async fn invalid_handshakes_are_rejected_with_a_reason() {
    let (a, at) = listener();
    let (_b, b_at) = listener();
    let _a = start(a, config(A, &[(B, b_at)]));
    let identity = Some(Box::new(PeerIdentity { version: 1, ..PeerIdentity::default() }));
    let identified = Hello { identity, ..hello() };
    let cases = [
        (Hello { cluster: ClusterId(0xbad), ..identified }, "belongs to cluster bad"),
        (Hello { cluster: ClusterId(0xbad), ..hello() }, "belongs to cluster bad"),
        (Hello { to: C, ..hello() }, "expected member 3"),
        (Hello { from: MemberId(99), ..hello() }, "member 63 is unknown"),
        (Hello { from: A, ..hello() }, "is this server itself"),
        (Hello { protocol_min: 7, protocol_max: 9, ..hello() }, "versions 7 to 9"),
    ];
    for (hello, expected) in cases {
        let (mut socket, answer) = greet(at, &hello).await;
        let Some(HelloResponse::Refused { reason }) = answer else {
            panic!("{hello:?} was answered {answer:?}");
        };
        assert!(reason.contains(expected), "{reason}");
        assert_closed(&mut socket).await;
    }
    for first in [Bytes::new(), Bytes::from_static(b"noise"), seal(1, &hello().encode())] {
        let (mut socket, answer) = send_first(at, first).await;
        assert!(matches!(answer, Some(HelloResponse::Refused { .. })), "{answer:?}");
        assert_closed(&mut socket).await;
    }
}

/// A joining server gets the member list without knowing the cluster id.
#[tokio::test]
async fn member_list_is_served_without_a_cluster_id() {
    let (a, at) = listener();
    let (_b, b_at) = listener();
    let mut config = config(A, &[(B, b_at)]);
    let member = Member { id: 1, name: "a".to_owned(), ..Member::default() };
    let list = MemberListResponse { members: vec![member], ..MemberListResponse::default() };
    let introduction = Introduction { index: Index(7), list };
    config.peers.introduction = introduction.clone();
    let _a = start(a, config);
    let received = ask_members(&at.to_string(), &TlsSettings::default()).await;
    assert_eq!(received, Ok(Some(introduction)));
}

#[tokio::test]
async fn transport_without_a_server_has_no_token_and_replaces_no_member() {
    let (a, at) = listener();
    let net = start_net(a, config(A, &[]), |_| true);
    let at = at.to_string();
    assert!(format!("{net:?}").contains(&at));
    assert_eq!(ask_process(&at, None).await.unwrap().token, None);
    let request = ReplaceRequest { member: B, addresses: &[], incarnation: 9 };
    let response = request_replacement(&at, None, CLUSTER, request, TEST_TIME_MAX).await;
    assert_eq!(response.unwrap_err(), "it does not replace members");
}

#[tokio::test]
async fn fetch_distinguishes_a_withdrawn_copy_from_a_local_disk_error() {
    let folder = tempfile::tempdir().unwrap();
    let [source, target] = ["a", "b"].map(|it| RealDisk::open(&folder.path().join(it)).unwrap());
    source.create("table").unwrap();
    target.create_dir("table").unwrap();
    let report = RestoreReport { copy: Some(COPY), ..RestoreReport::default() };
    let members = Members::new([A, B]).unwrap();
    let state = RestoreState { report, members, files: Some(source), inbound: Default::default() };
    let port = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = port.local_addr().unwrap().to_string();
    let standby = Standby::Restoring(tokio::sync::watch::Sender::new(state));
    tokio::spawn(standby.serve(vec![Port::Tcp(port)], None));
    let fetch = |copy| fetch_restored(&at, None, copy, B, &target, |_| |_: u64| true);
    assert!(matches!(fetch(RestoredCopy { attempt: 0, ..COPY }).await, Err(FetchError::Peer(_))));
    until(async || matches!(fetch(COPY).await, Err(FetchError::Disk(_)))).await;
}

/// The handshake needs longer than the initial timeout of a step, as it does between continents.
#[tokio::test]
async fn distant_peer_connects() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let proxy = Proxy::start(b_at).await;
    proxy.slow_down(Duration::from_millis(550));
    let mut a = start(a, config(A, &[(B, proxy.address)]));
    let _b = start(b, config(B, &[(A, a_at)]));
    a.connected(B).await;
}

#[tokio::test]
async fn timeout_names_the_step() {
    let (_silent, at) = listener();
    let at = at.to_string();
    // Connecting times out first if the machine stalls.
    until(async || {
        let timeouts = Timeouts::each(Duration::from_millis(50));
        let error = exchange_hello(&at, None, &hello(), timeouts).await.unwrap_err();
        error.to_string() == "WebSocket handshake timed out after 50ms"
    })
    .await;
}

/// A `PeerListener` that supplies an identity, so that its server checks the identity of its peers.
struct IdentityChecker;

impl PeerListener for IdentityChecker {
    fn on_event(&self, _: PeerEvent) -> bool {
        true
    }

    fn identity(&self) -> Option<PeerIdentity> {
        Some(PeerIdentity { member: A, members: [A, B].into(), ..PeerIdentity::default() })
    }
}

#[tokio::test]
async fn only_a_probe_may_greet_without_an_identity() {
    let (a, at) = listener();
    let (_closed, b_at) = closed_port();
    let _a = start_net(a, config(A, &[(B, b_at)]), IdentityChecker);
    let (_, answer) = greet(at, &hello()).await;
    assert!(matches!(answer, Some(HelloResponse::Refused { .. })), "{answer:?}");
    assert!(probe_peer(&at.to_string(), CLUSTER, B, A, TEST_TIME_MAX).await);
}

const UPGRADE_ADVICE: &str = "run 0.3.1 on every member first";

/// Removes the cluster version, which ends an identity, and which old builds omit.
fn without_version(message: &Bytes) -> Bytes {
    message.slice(..message.len() - 4)
}

#[tokio::test]
async fn outdated_caller_is_told_how_to_upgrade() {
    let (a, at) = listener();
    let (_closed, b_at) = closed_port();
    let _a = start(a, config(A, &[(B, b_at)]));
    let old_protocol = Hello { protocol_max: 3, ..hello() }.encode();
    let identified = Hello { identity: Some(Box::default()), ..hello() }.encode();
    for greeting in [old_protocol, without_version(&identified)] {
        let (mut socket, answer) = send_first(at, seal(0, &greeting)).await;
        let Some(HelloResponse::Refused { reason }) = answer else { panic!("{answer:?}") };
        assert!(reason.contains(UPGRADE_ADVICE), "{reason}");
        assert_closed(&mut socket).await;
    }
}

/// Sends `response` to every greeting.
async fn respond_always(listener: std::net::TcpListener, response: Bytes) {
    listener.set_nonblocking(true).unwrap();
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let Ok(mut socket) = tokio_tungstenite::accept_async(stream).await else { continue };
        socket.next().await;
        socket.send(Message::Binary(seal(0, &response))).await.ok();
    }
}

/// A starting server must not take such a peer for a stopped one, which it could abandon.
#[tokio::test]
async fn outdated_callee_counts_as_alive_and_rejecting() {
    let members = |identity| HelloResponse::Members(Introduction::default(), identity).encode();
    let list_only = members(None).slice(..members(None).len() - 1);
    let old_protocol = HelloResponse::Welcome { protocol: 3, incarnation: 9, features: 0 };
    let short_identity = without_version(&members(Some(Box::default())));
    for response in [old_protocol.encode(), list_only, short_identity] {
        let (b, b_at) = listener();
        tokio::spawn(respond_always(b, response));
        let a = start_net(listener().0, config(A, &[(B, b_at)]), IdentityChecker);
        until(async || {
            matches!(a.reachability(), Reachability::Rejected(why) if why.contains(UPGRADE_ADVICE))
        })
        .await;
        assert!(matches!(identify(&b_at.to_string(), None).await, Responder::Unidentified));
    }
}

/// Non-WebSocket bytes and empty connections do not affect other peers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_on_the_port_is_harmless() {
    let (mut a, b) = pair();
    for noise in [&b"\0\0\0\0\0\0\0\0"[..], b"GET / HTTP/1.1\r\n\r\n", &[0xff; 70_000], b""] {
        let mut stream = TcpStream::connect(a.address()).await.unwrap();
        stream.write_all(noise).await.ok();
        stream.shutdown().await.ok();
        let mut rest = Vec::new();
        let ended = tokio::time::timeout(TEST_TIME_MAX, stream.read_to_end(&mut rest)).await;
        assert!(ended.is_ok(), "the connection must be closed");
    }
    a.connected(B).await;
    b.send(A, b"still here").await;
    a.wait_for(&frame(B, b"still here")).await;
}

/// A corrupted, repeated, oversized or text frame is not delivered, and closes the connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_frames_close_the_connection() {
    let (a, at) = listener();
    let (_closed, b_at) = closed_port();
    let mut a = start(a, config(A, &[(B, b_at)]));
    let good = seal(1, b"good");
    let mut flipped = seal(2, b"bad").to_vec();
    flipped[5] ^= 1;
    let bad = [
        Message::Binary(Bytes::from(flipped)),
        Message::Binary(good.clone()),
        Message::Binary(Bytes::from_static(b"abc")),
        Message::Binary(Bytes::from(vec![0; FRAME_SIZE_BYTES_CEILING + 5])),
        Message::text("hello"),
    ];
    let count = bad.len() as u64;
    for message in bad {
        let (mut socket, answer) = greet(at, &hello()).await;
        assert!(matches!(answer, Some(HelloResponse::Welcome { protocol: 4, .. })), "{answer:?}");
        socket.send(Message::Binary(good.clone())).await.unwrap();
        // The other side may close before everything is written.
        socket.send(message).await.ok();
        assert_closed(&mut socket).await;
        assert_eq!(a.event().await, frame(B, b"good"));
    }
    until(async || a.net.counts()[&B].bad_frames >= count).await;
    assert!(a.events.try_recv().is_err(), "nothing else was delivered");
}

/// A greeting survives a round trip, even with trailing fields from later versions.
#[test]
fn hello_round_trips() {
    let addresses = vec!["one:1".to_owned(), "two:2".to_owned()];
    let addressed = Hello { addresses, ..hello() };
    for hello in [hello(), addressed, Hello { lease: Some(TERMS), ..hello() }] {
        assert_eq!(Hello::decode(hello.encode()).unwrap(), hello);
        let extended = [&hello.encode()[..], b"later"].concat();
        assert_eq!(Hello::decode(Bytes::from(extended)).unwrap(), hello);
        for size in 0..hello.encode().len() {
            let cut = Hello::decode(hello.encode().slice(..size));
            assert!(cut.is_err(), "{size}");
        }
    }
    for addresses in [vec!["x".repeat(262)], vec![String::new(); 9]] {
        let large = Hello { addresses, ..hello() };
        assert!(matches!(Hello::decode(large.encode()), Err(HelloError::Malformed(_))));
    }
}

/// Any greeting or answer is either rejected or survives a round trip.
#[test]
fn mutated_handshakes_are_rejected_or_round_trip() {
    let addresses = vec!["127.0.0.1:2380".to_owned(), "[::1]:2380".to_owned()];
    let identity = Some(Box::new(PeerIdentity {
        members: [A, B].into(),
        directories: [(B, 5)].into(),
        addresses: [(B, addresses.iter().cloned().collect())].into(),
        ..PeerIdentity::default()
    }));
    let greeting = Hello { addresses, lease: Some(TERMS), identity, ..hello() };
    assert_eq!(Hello::decode(greeting.encode()), Ok(greeting.clone()));
    read_mutated(&[greeting.encode(), hello().encode()], 10_000, |bytes| {
        if let Ok(greeting) = Hello::decode(Bytes::copy_from_slice(bytes)) {
            assert_eq!(Hello::decode(greeting.encode()), Ok(greeting));
        }
    });
    let member = Member { id: 7, name: "one".into(), ..Member::default() };
    let list = MemberListResponse { members: vec![member], ..MemberListResponse::default() };
    let answers = [
        HelloResponse::Replaced(crate::peers::Replaced {
            member: MemberId(4),
            introduction: Introduction { index: Index(3), list: list.clone() },
        }),
        HelloResponse::Members(Introduction { index: Index(3), list }, greeting.identity),
        HelloResponse::Welcome { protocol: 4, incarnation: 1, features: 0 },
        HelloResponse::Refused { reason: "another cluster".into() },
        HelloResponse::OtherTerms { reason: "why".into() },
        HelloResponse::Removed { index: Index(9) },
        HelloResponse::Restoring(RestoreReport { copy: Some(COPY), ..RestoreReport::default() }),
        HelloResponse::Restored(COPY, vec![("table".into(), 9)]),
    ];
    for answer in &answers {
        assert_eq!(HelloResponse::decode(answer.encode()).unwrap(), *answer);
    }
    read_mutated(&answers.each_ref().map(HelloResponse::encode), 10_000, |bytes| {
        drop(unseal(1, Bytes::copy_from_slice(bytes)));
        if let Ok(answer) = HelloResponse::decode(Bytes::copy_from_slice(bytes)) {
            assert_eq!(HelloResponse::decode(answer.encode()), Ok(answer));
        }
    });
}

#[test]
fn list_of_restored_files_names_only_the_table_and_its_segments() {
    let decode = |path: &str| {
        HelloResponse::decode(HelloResponse::Restored(COPY, vec![(path.into(), 1)]).encode())
    };
    decode("records/0000000000000001.rec").unwrap();
    for path in ["", "identity", "/table", "../table", "records/", "records/..", "records/a/b"] {
        assert!(decode(path).is_err(), "{path}");
    }
}

#[tokio::test]
async fn description_and_greeting_share_one_connection() {
    let (a, at) = listener();
    let (_closed, b_at) = closed_port();
    let _a = start(a, config(A, &[(B, b_at)]));
    let (description, socket) = open_described(&at.to_string(), None, TEST_TIME_MAX).await.unwrap();
    assert!(matches!(description, HelloResponse::Members(..)), "{description:?}");
    let response = connect::greet(&mut socket.unwrap(), &hello(), TEST_TIME_MAX).await.unwrap();
    assert!(matches!(response, HelloResponse::Welcome { .. }), "{response:?}");
}

/// The caller here never identifies itself, and the backoff outlasts the test.
#[tokio::test]
async fn any_caller_ends_the_backoff() {
    let (a, at) = listener();
    let (b, b_at) = listener();
    b.set_nonblocking(true).unwrap();
    let b = tokio::net::TcpListener::from_std(b).unwrap();
    let patient = TEST_TIME_MAX * 4;
    let patient =
        PeerConfig { backoff_min: patient, backoff_max: patient, ..config(A, &[(B, b_at)]) };
    let _a = start(a, patient);
    for _ in ConnectionKind::ALL {
        b.accept().await.unwrap();
    }
    let _caller = TcpStream::connect(at).await.unwrap();
    tokio::time::timeout(TEST_TIME_MAX, b.accept()).await.expect("no further attempt").unwrap();
}

#[tokio::test]
async fn peer_repeats_its_handshake_after_its_connections_are_closed() {
    let (mut a, mut b) = pair();
    b.connected(A).await;
    b.send(A, b"first").await;
    a.wait_for(&frame(B, b"first")).await;
    a.net.close_incoming(B);
    b.wait_for(&PeerEvent::Disconnected { peer: A }).await;
    b.connected(A).await;
}

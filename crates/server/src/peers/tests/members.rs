//! Peers that are added, removed and moved while others exchange traffic.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use kvraft_base::Index;
use kvraft_proto::etcdserverpb::{Member, MemberListResponse};
use tokio::{
    net::TcpListener,
    sync::mpsc::{UnboundedSender, unbounded_channel},
};
use tokio_tungstenite::tungstenite::Message;

use super::{
    A, B, C, ConnectionKind, PeerConfig, PeerEvent, Peers, Server, TEST_TIME_MAX, closed_port,
    config, frame,
    handshake::{assert_closed, greet, hello},
    listener, peers_at, start, start_net, until,
};
use crate::peers::{
    Introduction, PeerListener, SendError,
    frame::{Hello, HelloResponse, seal, unseal},
};

/// Short, but long enough to reach a removed peer on a busy machine.
const LINGER: Duration = Duration::from_secs(1);

fn impatient(config: PeerConfig) -> PeerConfig {
    PeerConfig { linger: LINGER, backoff_max: Duration::from_millis(50), ..config }
}

/// A third server joins two busy ones. It can send and receive, and none of their frames is lost.
#[kvraft_wait::apply(super::virtual_time::simulated_test)]
async fn adding_a_peer_does_not_disturb_other_connections() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let (c, c_at) = listener();
    let mut a = start(a, config(A, &[(B, b_at)]));
    let mut b = start(b, config(B, &[(A, a_at)]));
    a.connected(B).await;
    let stop = Arc::new(AtomicBool::new(false));
    let net = Arc::clone(&a.net);
    let stopped = Arc::clone(&stop);
    let load = std::thread::spawn(move || {
        let mut number = 0_u64;
        while !stopped.load(Ordering::Relaxed) {
            let payload = Bytes::copy_from_slice(&number.to_le_bytes());
            net.send(B, ConnectionKind::Control, payload).expect("the connection stays");
            number += 1;
            // Limits the rate of the load.
            std::thread::sleep(Duration::from_micros(200));
        }
        number
    });
    let all = peers_at(&[(A, a_at), (B, b_at), (C, c_at)]);
    a.net.set_peers(all.clone());
    b.net.set_peers(all.clone());
    let mut c = start(c, PeerConfig { peers: all, ..config(C, &[]) });
    a.connected(C).await;
    a.send(C, b"welcome").await;
    c.wait_for(&frame(A, b"welcome")).await;
    c.send(B, b"here I am").await;
    stop.store(true, Ordering::Relaxed);
    let sent = load.join().unwrap();
    let mut expected = 0;
    let mut greeted = false;
    while expected < sent || !greeted {
        match b.event().await {
            PeerEvent::Frame { peer: A, payload, .. } => {
                assert_eq!(payload, Bytes::copy_from_slice(&expected.to_le_bytes()));
                expected += 1;
            }
            PeerEvent::Frame { .. } => greeted = true,
            PeerEvent::Connected { .. } => {}
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(a.net.counts()[&B].connects, 2);
}

/// A removed member briefly receives frames, then learns of its removal and is disconnected
/// permanently.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_is_notified_and_disconnected() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let mut a = start(a, impatient(config(A, &[(A, a_at), (B, b_at)])));
    let mut b = start(b, impatient(config(B, &[(A, a_at), (B, b_at)])));
    a.connected(B).await;
    b.connected(A).await;
    a.net.set_peers(Peers { settled: Some(Index(5)), id_max: B, ..peers_at(&[(A, a_at)]) });
    a.send(B, b"farewell").await;
    b.wait_for(&frame(A, b"farewell")).await;
    b.wait_for(&PeerEvent::Disconnected { peer: A }).await;
    b.wait_for(&PeerEvent::Removed { peer: A, index: Index(5) }).await;
    a.wait_for(&PeerEvent::Disconnected { peer: B }).await;
    let sent = a.net.send(B, ConnectionKind::Control, Bytes::new());
    assert_eq!(sent, Err(SendError::Stranger));
    assert!(a.net.counts().is_empty());
}

/// A server with an empty disk that is configured to found a cluster.
struct Founder(UnboundedSender<PeerEvent>);

impl PeerListener for Founder {
    fn on_event(&self, event: PeerEvent) -> bool {
        self.0.send(event).is_ok()
    }

    fn is_new_founder(&self) -> bool {
        true
    }
}

/// A server without data immediately believes a peer that reports its removal. If it knows no
/// peers, it learns of its removal when a peer dials its address, expecting the member that
/// replaced it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_founder_is_notified_immediately() {
    for is_replaced in [false, true] {
        let (a, a_at) = listener();
        let (b, b_at) = listener();
        let (of_a, of_b) = match is_replaced {
            true => (vec![(A, a_at), (C, b_at)], Vec::new()),
            false => (vec![(A, a_at)], vec![(A, a_at)]),
        };
        let members = [A, C].map(|id| Member { id: id.0, ..Member::default() }).to_vec();
        let list = MemberListResponse { members, ..MemberListResponse::default() };
        let introduction = Introduction { index: Index(5), list };
        let settled = Some(Index(5));
        let peers = Peers { introduction, settled, id_max: C, ..peers_at(&of_a) };
        let _a = start(a, PeerConfig { peers, ..config(A, &[]) });
        let patient = PeerConfig { linger: TEST_TIME_MAX * 2, ..config(B, &of_b) };
        let (sender, events) = unbounded_channel();
        let net = Arc::new(start_net(b, patient, Founder(sender)));
        let mut b = Server { net, events };
        assert_eq!(b.event().await, PeerEvent::Removed { peer: A, index: Index(5) });
    }
}

/// Answers the next greeting with the dialer's removal. Returns `None` if the dialer has given up.
async fn claim_removal(listener: &TcpListener) -> Option<ConnectionKind> {
    let accepted = tokio::time::timeout(TEST_TIME_MAX, listener.accept()).await;
    let (stream, _) = accepted.expect("the peer keeps dialing").ok()?;
    let mut socket = tokio_tungstenite::accept_async(stream).await.ok()?;
    let Ok(Message::Binary(first)) = socket.next().await? else { return None };
    let hello = Hello::decode(unseal(0, first).unwrap()).unwrap();
    let claim = HelloResponse::Removed { index: Index(5) };
    socket.send(Message::Binary(seal(0, &claim.encode()))).await.ok()?;
    Some(hello.kind)
}

/// A peer's claim that this server was removed may be stale. If the peer accepts the server again
/// soon afterwards, the server keeps running.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_removal_claim_is_ignored() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let both = [(A, a_at), (B, b_at)];
    let mut b = start(b, PeerConfig { linger: TEST_TIME_MAX, ..impatient(config(B, &both)) });
    a.set_nonblocking(true).unwrap();
    let a = TcpListener::from_std(a).unwrap();
    // B emits no event for a claim, but dials again only after it has handled the previous one.
    for _ in 0..2 {
        until(async || claim_removal(&a).await == Some(ConnectionKind::Control)).await;
    }
    let mut a = start(a.into_std().unwrap(), impatient(config(A, &both)));
    a.connected(B).await;
    assert_eq!(b.event().await, PeerEvent::Connected { peer: A });
}

#[tokio::test]
async fn only_committed_removal_is_reported() {
    let (a, at) = listener();
    let a = start(a, config(A, &[(A, at)]));
    let peers = Peers { settled: Some(Index(5)), id_max: B, ..peers_at(&[(A, at)]) };
    a.net.set_peers(peers.clone());
    let (mut socket, answer) = greet(at, &hello()).await;
    assert_eq!(answer, Some(HelloResponse::Removed { index: Index(5) }));
    assert_closed(&mut socket).await;
    a.net.set_peers(Peers { settled: None, ..peers });
    let (_, answer) = greet(at, &hello()).await;
    let Some(HelloResponse::Refused { reason }) = answer else { panic!("{answer:?}") };
    assert!(reason.contains("is unknown"), "{reason}");
    // Accept an unknown dialer with an address: it may be the leader, which must overwrite this
    // server's uncommitted configuration.
    let reachable = Hello { addresses: vec!["127.0.0.1:1".to_owned()], ..hello() };
    let (_, answer) = greet(at, &reachable).await;
    assert!(matches!(answer, Some(HelloResponse::Welcome { .. })), "{answer:?}");
}

#[kvraft_wait::apply(super::virtual_time::simulated_test)]
async fn uncommitted_removal_keeps_connections_open() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let mut a = start(a, impatient(config(A, &[(B, b_at)])));
    let mut b = start(b, config(B, &[(A, a_at)]));
    a.connected(B).await;
    a.net.set_peers(Peers { settled: None, id_max: B, ..Peers::default() });
    // Each sleep is longer than `linger`, to check that the peer is not disconnected after that
    // time.
    tokio::time::sleep(LINGER * 2).await;
    a.net.set_peers(peers_at(&[(B, b_at)]));
    tokio::time::sleep(LINGER * 2).await;
    a.send(B, b"still").await;
    b.wait_for(&frame(A, b"still")).await;
    assert_eq!(a.net.counts()[&B].connects, 2);
}

/// All addresses of a peer are tried. A new address may be wrong, so it does not close a
/// connection, but is dialled as soon as there is none.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_known_addresses_are_dialed() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let (elsewhere, new_at) = listener();
    let (_closed, closed_at) = closed_port();
    let mut peers = peers_at(&[(B, closed_at)]);
    peers.addresses.get_mut(&B).unwrap().push(b_at.to_string());
    let patient = TEST_TIME_MAX * 2;
    let mut a = start(a, PeerConfig { peers, backoff_min: patient, ..config(A, &[]) });
    let mut first = start(b, config(B, &[(A, a_at)]));
    a.connected(B).await;
    a.net.set_peers(peers_at(&[(B, new_at)]));
    a.send(B, b"still here").await;
    first.wait_for(&frame(A, b"still here")).await;
    first.net.shutdown().await;
    until(async || a.net.send(B, ConnectionKind::Control, Bytes::new()).is_err()).await;
    let mut second = start(elsewhere, PeerConfig { incarnation: 8, ..config(B, &[(A, a_at)]) });
    a.send(B, b"found").await;
    second.wait_for(&frame(A, b"found")).await;
}

/// A peer's own advertised address works even if the cluster's is wrong.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn advertised_address_is_dialed() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let (_closed, closed_at) = closed_port();
    let mut a = start(a, config(A, &[(B, closed_at)]));
    let mut b = start(b, config(B, &[(A, a_at), (B, b_at)]));
    a.connected(B).await;
    a.send(B, b"found").await;
    b.wait_for(&frame(A, b"found")).await;
}

/// An unknown server, added while this one was down, is admitted temporarily and forgotten when it
/// disconnects. It is rejected once its id is known to be removed.
#[kvraft_wait::apply(super::virtual_time::simulated_test)]
async fn unknown_member_is_admitted_as_a_guest() {
    let (a, a_at) = listener();
    let (c, c_at) = listener();
    let mut a = start(a, impatient(config(A, &[(A, a_at)])));
    let mut c = start(c, config(C, &[(A, a_at), (C, c_at)]));
    c.send(A, b"news").await;
    a.wait_for(&frame(C, b"news")).await;
    a.send(C, b"thanks").await;
    c.wait_for(&frame(A, b"thanks")).await;
    // Wait longer than `linger`, to check that an unknown peer is kept as long as it is connected.
    tokio::time::sleep(LINGER * 2).await;
    a.send(C, b"thanks again").await;
    c.net.shutdown().await;
    a.wait_for(&PeerEvent::Disconnected { peer: C }).await;
    until(async || a.net.counts().is_empty()).await;
    a.net.set_peers(Peers { id_max: C, settled: Some(Index(9)), ..peers_at(&[(A, a_at)]) });
    let late = Hello { from: C, addresses: vec![c_at.to_string()], ..hello() };
    let (_, answer) = greet(a_at, &late).await;
    assert_eq!(answer, Some(HelloResponse::Removed { index: Index(9) }));
}

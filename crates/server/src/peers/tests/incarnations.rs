//! Two processes that run as one member, and a server with a full inbox.

use std::{
    net::{SocketAddr, TcpListener},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::MemberId;
use kvraft_proto::etcdserverpb::ResponseHeader;
use kvraft_replica::PeerIdentity;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::{
    A, B, CLUSTER, ConnectionKind, PeerConfig, PeerEvent, Peers, Server, config, frame, listener,
    peers_at, start, start_net, until,
};
use crate::peers::PeerListener;

/// A listener with an identity, like that of a real server.
struct Identified(MemberId, UnboundedSender<PeerEvent>);

impl PeerListener for Identified {
    fn on_event(&self, event: PeerEvent) -> bool {
        self.1.send(event).is_ok()
    }

    fn identity(&self) -> Option<PeerIdentity> {
        let members = [A, B].into();
        let directories = [(A, 1), (B, 2)].into();
        Some(PeerIdentity { member: self.0, members, directories, ..PeerIdentity::default() })
    }
}

/// Starts a process that advertises its own address after the `listed` one.
pub(super) fn start_process(
    (me, incarnation): (MemberId, u64),
    listener: TcpListener,
    listed: &[(MemberId, SocketAddr)],
) -> Server {
    let backoff_max = Duration::from_millis(50);
    let mut config = PeerConfig { incarnation, backoff_max, ..config(me, listed) };
    let own = config.peers.addresses.entry(me).or_default();
    own.push(listener.local_addr().unwrap().to_string());
    let header = ResponseHeader { cluster_id: CLUSTER.0, ..ResponseHeader::default() };
    config.peers.introduction.list.header = Some(header);
    if incarnation == COPY {
        // A short timeout, so that the copy soon treats the rejection as permanent.
        config.silence_max = Duration::from_millis(100);
    }
    let (sender, events) = unbounded_channel();
    let net = start_net(listener, config, Identified(me, sender));
    Server { net: Arc::new(net), events }
}

const ORIGINAL: u64 = 7;
const COPY: u64 = 8;

/// A later process with the same id gets no connection, changes no address, and must exit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_does_not_disturb_the_original() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let (other, _) = listener();
    let listed = [(A, a_at), (B, b_at)];
    let mut a = start_process((A, 1), a, &listed);
    let original = start_process((B, ORIGINAL), b, &listed);
    until(async || a.net.counts()[&B].connects >= 2).await;
    until(async || original.net.counts()[&A].connects >= 2).await;
    let mut copy = start_process((B, COPY), other, &listed);
    assert!(matches!(copy.event().await, PeerEvent::Superseded { peer: A, .. }));
    original.send(A, b"from the original").await;
    a.wait_for(&frame(B, b"from the original")).await;
    let connects = [(&a, B), (&original, A), (&copy, A)];
    assert_eq!(connects.map(|(at, to)| at.net.counts()[&to].connects), [2, 2, 0]);
    assert_eq!(a.net.net.peer(B).unwrap().addresses(), [b_at.to_string()]);
}

/// A process that was accepted at another address loses its connections to the listed one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn original_displaces_a_copy_when_it_returns() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let (other, other_at) = listener();
    let mut a = start_process((A, 1), a, &[(A, a_at), (B, other_at)]);
    let mut copy = start_process((B, COPY), other, &[(A, a_at), (B, other_at)]);
    a.connected(B).await;
    let listed = [(A, a_at), (B, b_at)];
    let introduction = a.net.net.roster.read().introduction.clone();
    a.net.set_peers(Peers { introduction, ..peers_at(&listed) });
    let mut original = start_process((B, ORIGINAL), b, &listed);
    copy.wait_for(&PeerEvent::Superseded { peer: A, incarnation: ORIGINAL }).await;
    a.send(B, b"to the original").await;
    original.wait_for(&frame(A, b"to the original")).await;
}

/// A restarted server is accepted regardless of its clock, once the connections of its previous run
/// are closed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_with_a_lower_incarnation_is_accepted() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let (other, _) = listener();
    let mut a = start(a, config(A, &[(B, b_at)]));
    let first = start(b, PeerConfig { incarnation: 9, ..config(B, &[(A, a_at)]) });
    a.connected(B).await;
    first.net.shutdown().await;
    let mut second = start(other, PeerConfig { incarnation: 3, ..config(B, &[(A, a_at)]) });
    second.connected(A).await;
}

/// With a full inbox, a bulk frame waits, and a control frame is dropped and counted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_inbox_delays_bulk_frames_and_drops_control_frames() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let room = Arc::new(AtomicBool::new(false));
    let (sender, mut taken) = unbounded_channel();
    let has_room = Arc::clone(&room);
    let a = start_net(a, config(A, &[(B, b_at)]), move |event| match event {
        PeerEvent::Frame { payload, .. } => {
            has_room.load(Ordering::SeqCst) && sender.send(payload).is_ok()
        }
        _ => true,
    });
    let b = start(b, config(B, &[(A, a_at)]));
    for (kind, text) in [(ConnectionKind::Control, "lost"), (ConnectionKind::Bulk, "kept")] {
        b.send_on(A, kind, &Bytes::from(text)).await;
    }
    until(async || a.counts()[&B].frames_refused >= 5).await;
    assert!(taken.try_recv().is_err());
    room.store(true, Ordering::SeqCst);
    assert_eq!(taken.recv().await.unwrap(), Bytes::from("kept"));
    assert!(taken.try_recv().is_err());
    a.shutdown().await;
}

/// The resolver expands the name `127.2` to 127.0.0.2, where the peer does not listen.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_with_a_stale_name_is_reached_at_its_source_address() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let start_named = |me: MemberId, listener| {
        let mut config = config(me, &[(A, a_at), (B, b_at)]);
        config.peers.addresses.insert(B, vec![format!("127.2:{}", b_at.port())]);
        // The grace period for a move is five times as long.
        config.silence_max = Duration::from_millis(400);
        config.backoff_max = Duration::from_millis(50);
        let header = ResponseHeader { cluster_id: CLUSTER.0, ..ResponseHeader::default() };
        config.peers.introduction.list.header = Some(header);
        let (sender, events) = unbounded_channel();
        let net = start_net(listener, config, Identified(me, sender));
        Server { net: Arc::new(net), events }
    };
    let began = std::time::Instant::now();
    let mut a = start_named(A, a);
    let mut b = start_named(B, b);
    a.connected(B).await;
    b.connected(A).await;
    assert!(began.elapsed() >= Duration::from_secs(2), "a copy must wait for the original");
}

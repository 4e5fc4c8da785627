//! The peer network on loopback.

use std::{
    collections::BTreeMap,
    net::{SocketAddr, TcpListener},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{ClusterId, Index, MemberId};
use kvraft_wait::{TEST_TIME_MAX, until};
use tokio::{
    net::TcpSocket,
    sync::mpsc::{UnboundedReceiver, unbounded_channel},
};

use super::{ConnectionKind, PeerConfig, PeerEvent, PeerListener, PeerNet, Peers};
use crate::net::listener::Port;

mod chaos;
mod handshake;
mod incarnations;
mod lease;
mod members;
mod moves;
mod proxy;
mod traffic;
#[path = "../../../tests/servers/virtual_time.rs"]
mod virtual_time;

const CLUSTER: ClusterId = ClusterId(0xc1);
const A: MemberId = MemberId(1);
const B: MemberId = MemberId(2);
const C: MemberId = MemberId(3);

/// A server's peer transport and its events.
struct Server {
    net: Arc<PeerNet>,
    events: UnboundedReceiver<PeerEvent>,
}

impl Server {
    fn address(&self) -> SocketAddr {
        self.net.net.config.listen
    }

    /// The next event, which must come soon.
    async fn event(&mut self) -> PeerEvent {
        tokio::time::timeout(TEST_TIME_MAX, self.events.recv()).await.expect("timed out").unwrap()
    }

    /// Skips events until this one.
    async fn wait_for(&mut self, wanted: &PeerEvent) {
        while self.event().await != *wanted {}
    }

    async fn connected(&mut self, peer: MemberId) {
        self.wait_for(&PeerEvent::Connected { peer }).await;
    }

    /// Sends a frame, and retries until there is a connection.
    async fn send_on(&self, to: MemberId, kind: ConnectionKind, payload: &Bytes) {
        until(async || self.net.send(to, kind, payload.clone()).is_ok()).await;
    }

    async fn send(&self, to: MemberId, payload: &'static [u8]) {
        self.send_on(to, ConnectionKind::Control, &Bytes::from_static(payload)).await;
    }
}

fn frame(peer: MemberId, payload: &'static [u8]) -> PeerEvent {
    PeerEvent::Frame { peer, lane: ConnectionKind::Control, payload: Bytes::from_static(payload) }
}

/// Binds a port in advance, so that its address can be given to other servers.
fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Reserves a port that refuses connections for as long as the socket exists.
fn closed_port() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

fn config(me: MemberId, peers: &[(MemberId, SocketAddr)]) -> PeerConfig {
    let peers = peers_at(peers);
    let listen = "127.0.0.1:0".parse().unwrap();
    let mut config = PeerConfig::new(CLUSTER, me, 7, listen, peers, Duration::from_millis(100));
    config.backoff_min = Duration::from_millis(5);
    // A busy machine can stall, so only the silence tests use a short timeout.
    config.silence_max = TEST_TIME_MAX;
    config
}

/// A committed configuration with these members, in which no higher member id was ever assigned.
fn peers_at(peers: &[(MemberId, SocketAddr)]) -> Peers {
    let addresses: BTreeMap<_, _> =
        peers.iter().map(|(id, at)| (*id, vec![at.to_string()])).collect();
    let id_max = addresses.keys().max().copied().unwrap_or_default();
    Peers { addresses, id_max, settled: Some(Index(1)), ..Peers::default() }
}

impl<F: Fn(PeerEvent) -> bool + Send + Sync + 'static> PeerListener for F {
    fn on_event(&self, event: PeerEvent) -> bool {
        self(event)
    }
}

fn start_net(listener: TcpListener, config: PeerConfig, events: impl PeerListener) -> PeerNet {
    let listen = listener.local_addr().unwrap();
    listener.set_nonblocking(true).unwrap();
    let port = Port::Tcp(tokio::net::TcpListener::from_std(listener).unwrap());
    PeerNet::start(vec![port], PeerConfig { listen, ..config }, events)
}

fn start(listener: TcpListener, config: PeerConfig) -> Server {
    let (sender, events) = unbounded_channel();
    let net = start_net(listener, config, move |event| sender.send(event).is_ok());
    Server { net: Arc::new(net), events }
}

/// Two servers that know each other.
fn pair() -> (Server, Server) {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    (start(a, config(A, &[(B, b_at)])), start(b, config(B, &[(A, a_at)])))
}

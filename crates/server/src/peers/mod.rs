//! How servers reach each other: WebSocket connections that come back by themselves.
//!
//! Each server dials every other with two connections, control and bulk; frames travel from dialer
//! to acceptor only, so a pair of servers has two connections in each direction and both can be
//! busy at once without a lock between reading and writing.
//!
//! Invariants:
//! - [`PeerNet::send`] never blocks and never awaits; what finds no room or no connection is
//!   dropped, counted, and said to be. Raft tolerates loss;
//! - a slow or dead peer has its own tasks and queues, so it delays nobody else;
//! - a frame is delivered whole, checked and in order, or not at all; a connection that delivers
//!   anything else is closed, and the peer named in a warning;
//! - a peer that ends is noticed at once (its sockets close), one that falls silent after
//!   [`PeerConfig::silence_max`];
//! - peers come and go while frames flow, see `roster`; the connections of those who stay are not
//!   touched;
//! - with [`PeerConfig::tls`], nothing is said or heard in plain text.

use std::{
    collections::BTreeMap,
    fmt, io,
    net::{SocketAddr, TcpListener},
    sync::{
        Arc, Mutex, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{
    ClusterId, Index, MemberId,
    limits::{FRAME_SIZE_BYTES_CEILING, FRAME_SIZE_BYTES_MAX},
};
use kvraft_replica::PeerIdentity;
use kvraft_tls::{Acceptor, Connector, TlsError, TlsSettings};
use tokio::{
    runtime::Handle,
    sync::watch,
    task::JoinSet,
    time::{self, error::Elapsed},
};
use tokio_tungstenite::tungstenite::{self, protocol::WebSocketConfig};

mod accept;
mod dial;
mod frame;
mod identity;
mod link;
mod probe;
mod problem_log;
mod queue;
mod roster;

pub use frame::{ConnectionKind, LeaseTerms};
pub(crate) use identity::try_describe;
pub use probe::{ask_members, probe_peer};
use roster::Roster;
pub use roster::{Introduction, Peers};

use crate::{
    listener::{Port, tcp},
    logs::hex,
    metrics::Histogram,
};

/// Who is where, and how patient to be.
#[derive(Clone, Debug)]
pub struct PeerConfig {
    /// Peers of another cluster are refused.
    pub cluster: ClusterId,
    /// This server.
    pub me: MemberId,
    /// Names this run of this server; a later run has a greater one. Of two processes that run as
    /// one member, peers keep the later.
    pub incarnation: u64,
    /// Where peers are listened for. Port 0 lets the system choose.
    pub listen: SocketAddr,
    /// Who is dialled from the start.
    pub peers: Peers,
    /// Time between pings on a control connection. Bulk connections are pinged a tenth as often.
    pub ping_interval: Duration,
    /// A control connection on which no byte of the peer has come for this long is dead. Bulk
    /// connections get ten times as long, because a ping waits behind the frame before it.
    pub silence_max: Duration,
    /// How long a peer that has left the configuration keeps its connections; and how long a peer
    /// must say that this server has left before it counts, unless this server is new.
    pub linger: Duration,
    /// First wait before dialling again; doubles with every failure.
    pub backoff_min: Duration,
    /// Longest wait before dialling again.
    pub backoff_max: Duration,
    /// On what terms this server's reads are answered by lease, if they are. A peer with other
    /// terms is refused: its vote may make a leader while this server's lease lasts.
    pub lease: Option<LeaseTerms>,
    /// What secures the connections; none: they are in plain text.
    pub tls: Option<Arc<PeerTls>>,
}

/// TLS in both directions: every server accepts and dials with the same certificate.
#[derive(Debug)]
pub struct PeerTls {
    acceptor: Acceptor,
    connector: Connector,
}

impl PeerTls {
    /// Reads the files.
    ///
    /// # Errors
    /// [`TlsError`], which names the file.
    pub fn new(settings: &TlsSettings) -> Result<Self, TlsError> {
        let acceptor = Acceptor::new(settings, &[])?;
        // A certificate that a server has made for itself cannot be checked by the others.
        let skip_verify = settings.skip_verify || settings.self_signed;
        let dialling = TlsSettings { skip_verify, ..settings.clone() };
        Ok(Self { acceptor, connector: Connector::new(&dialling, &[])? })
    }
}

impl PeerConfig {
    /// A configuration with the usual timings: silence after ten times `heartbeat_interval`, and at
    /// least four pings in that time.
    #[must_use]
    pub fn new(
        cluster: ClusterId,
        me: MemberId,
        incarnation: u64,
        listen: SocketAddr,
        peers: Peers,
        heartbeat_interval: Duration,
    ) -> Self {
        let silence_max = (heartbeat_interval * 10).max(Duration::from_millis(500));
        Self {
            cluster,
            me,
            incarnation,
            listen,
            peers,
            // Not much rarer than heartbeats: a peer may have another setting, and less patience.
            ping_interval: (silence_max / 4).min(heartbeat_interval.max(PING_INTERVAL_MIN)),
            silence_max,
            linger: silence_max * 4,
            backoff_min: Duration::from_millis(20),
            backoff_max: Duration::from_secs(1),
            lease: None,
            tls: None,
        }
    }

    /// Pings are most of what an idle server does, and a bulk connection may be silent for long.
    fn ping_interval_on(&self, kind: ConnectionKind) -> Duration {
        match kind {
            ConnectionKind::Control => self.ping_interval,
            ConnectionKind::Bulk => self.ping_interval * 10,
        }
    }

    /// How long a connection may be silent.
    fn patience(&self, kind: ConnectionKind) -> Duration {
        match kind {
            ConnectionKind::Control => self.silence_max,
            ConnectionKind::Bulk => self.silence_max * 10,
        }
    }

    /// How long a ping may stay without an answer that was sent behind so many bytes. The system
    /// takes more at once than a slow link carries for long.
    fn patience_behind(&self, kind: ConnectionKind, bytes: u64) -> Duration {
        let carrying = Duration::from_millis(bytes / LINK_RATE_MIN);
        self.patience(kind).max(carrying.min(self.patience(ConnectionKind::Bulk)))
    }
}

/// What happens at the border to the peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerEvent {
    /// The outgoing control connection to this peer is up.
    Connected {
        /// The peer.
        peer: MemberId,
    },
    /// A control connection to or from this peer has ended. This is the evidence of a death.
    Disconnected {
        /// The peer.
        peer: MemberId,
    },
    /// Another process runs as this member, has started later, and is the one that counts: this
    /// one must end.
    Superseded {
        /// Who said so.
        peer: MemberId,
        /// The other process.
        incarnation: u64,
    },
    /// This server is no member any more, and never will be again: so this peer has said for
    /// [`PeerConfig::linger`], or once if this server is new, and says it again and again. If
    /// nothing speaks against it, this server must end.
    Removed {
        /// Who said so.
        peer: MemberId,
        /// The configuration without it.
        index: Index,
    },
    /// A checked frame.
    Frame {
        /// Who sent it.
        peer: MemberId,
        /// On which connection.
        lane: ConnectionKind,
        /// Its bytes.
        payload: Bytes,
    },
}

/// Why the peer network could not start.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The port is in use, or may not be used.
    #[error("cannot listen for peers on {address}: {source}")]
    Listen {
        /// The address that was asked for.
        address: SocketAddr,
        /// What the system said.
        source: io::Error,
    },
    /// Started outside a tokio runtime.
    #[error("the peer network needs a tokio runtime")]
    NoRuntime,
}

/// Why a frame was dropped before it left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// There is no connection.
    #[error("no connection")]
    Closed,
    /// Too much is waiting for the connection already.
    #[error("too much is waiting")]
    Full,
    /// The frame is over [`FRAME_SIZE_BYTES_CEILING`].
    #[error("too large for a frame")]
    TooLarge,
    /// The addressee is no peer.
    #[error("no such peer")]
    Stranger,
}

/// What went to and came from one peer since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerCounts {
    /// Whether the last event was [`PeerEvent::Connected`].
    pub connected: bool,
    /// Frames written to a connection.
    pub frames_sent: u64,
    /// Payload bytes written to a connection.
    pub bytes_sent: u64,
    /// Frames delivered.
    pub frames_received: u64,
    /// Payload bytes delivered.
    pub bytes_received: u64,
    /// Frames that found no connection or no room, or waited when their connection ended.
    pub frames_dropped: u64,
    /// Outgoing connections established, of both kinds.
    pub connects: u64,
    /// Incoming frames that were not believed; each has cost its connection.
    pub bad_frames: u64,
    /// Incoming frames that found no room in this server.
    pub frames_refused: u64,
    /// Bytes that wait for the control connection now.
    pub control_bytes_waiting: u64,
    /// Bytes that wait for the bulk connection now.
    pub bulk_bytes_waiting: u64,
}

/// Who is told of what peers do.
pub(crate) trait PeerListener: Send + Sync + 'static {
    /// As `events` in [`PeerNet::start`].
    fn take(&self, event: PeerEvent) -> bool;

    /// Follows frames. While they are handed over, locks of this module are held; now there are none.
    fn delivered(&self) {}

    /// This server's evidence of its cluster. Without it, peers are judged by their ids alone.
    fn identity(&self) -> Option<PeerIdentity> {
        None
    }

    /// Whether this server is about to begin the cluster, with an empty log. Then it believes at
    /// once that it was removed: it has nothing to lose, and could begin a second cluster with
    /// others.
    fn is_new_founder(&self) -> bool {
        false
    }
}

impl<F: Fn(PeerEvent) -> bool + Send + Sync + 'static> PeerListener for F {
    fn take(&self, event: PeerEvent) -> bool {
        self(event)
    }
}

type Events = Arc<dyn PeerListener>;

/// Pings are no more frequent than this because of short heartbeats.
const PING_INTERVAL_MIN: Duration = Duration::from_millis(250);

/// What all tasks share.
struct Net {
    config: PeerConfig,
    events: Events,
    roster: RwLock<Roster>,
    /// Id and addresses of the last caller that was refused because of its cluster id.
    refused_caller: Mutex<Option<(MemberId, Vec<String>)>>,
    /// Turns true when the server stops.
    stop: watch::Sender<bool>,
    runtime: Handle,
    /// `None` once the server stops.
    tasks: Mutex<Option<JoinSet<()>>>,
}

impl Net {
    /// Ends when the server stops.
    async fn stopped(&self) {
        // An error means that the sender is gone, which is a stop too.
        self.stop.subscribe().wait_for(|stop| *stop).await.ok();
    }

    /// Runs a task until it ends or the server stops.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(tasks) = &mut *tasks {
            while tasks.try_join_next().is_some() {}
            tasks.spawn_on(task, &self.runtime);
        }
    }

    /// The tasks that run; from now on there are no others.
    fn take_tasks(&self) -> Option<JoinSet<()>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// The connections to all peers. Dropping it closes them.
pub struct PeerNet {
    net: Arc<Net>,
    local_address: SocketAddr,
}

impl Drop for PeerNet {
    fn drop(&mut self) {
        // The tasks share what owns them.
        drop(self.net.take_tasks());
    }
}

impl fmt::Debug for PeerNet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerNet")
            .field("me", &self.net.config.me)
            .field("local_address", &self.local_address)
            .finish_non_exhaustive()
    }
}

impl PeerNet {
    /// Listens on the configured address and begins to dial. Must be called within a tokio runtime.
    /// `events` is called from the tasks of the connections, sometimes with a lock held: it must
    /// return at once. False of a frame says that there was no room for it.
    ///
    /// # Errors
    /// [`PeerError`] when the address cannot be listened on.
    pub fn start(
        config: PeerConfig,
        events: impl Fn(PeerEvent) -> bool + Send + Sync + 'static,
    ) -> Result<Self, PeerError> {
        let address = config.listen;
        Handle::try_current().map_err(|_| PeerError::NoRuntime)?;
        let (listener, _) =
            tcp::bind(address).map_err(|source| PeerError::Listen { address, source })?;
        Self::start_with_ports(vec![Port::Tcp(listener)], config, events)
    }

    /// As [`PeerNet::start`], on a socket that listens already.
    ///
    /// # Errors
    /// As [`PeerNet::start`].
    pub fn start_on(
        listener: TcpListener,
        config: PeerConfig,
        events: impl Fn(PeerEvent) -> bool + Send + Sync + 'static,
    ) -> Result<Self, PeerError> {
        Self::start_with(listener, config, events)
    }

    pub(crate) fn start_with(
        listener: TcpListener,
        config: PeerConfig,
        events: impl PeerListener,
    ) -> Result<Self, PeerError> {
        Handle::try_current().map_err(|_| PeerError::NoRuntime)?;
        let address = config.listen;
        let refused = |source| PeerError::Listen { address, source };
        listener.set_nonblocking(true).map_err(refused)?;
        let local_address = listener.local_addr().map_err(refused)?;
        let listener = tokio::net::TcpListener::from_std(listener).map_err(refused)?;
        let mut net = Self::start_with_ports(vec![Port::Tcp(listener)], config, events)?;
        net.local_address = local_address;
        Ok(net)
    }

    /// Accepts peers on all of `ports`.
    pub(crate) fn start_with_ports(
        ports: Vec<Port>,
        config: PeerConfig,
        events: impl PeerListener,
    ) -> Result<Self, PeerError> {
        let runtime = Handle::try_current().map_err(|_| PeerError::NoRuntime)?;
        let mut local_address = config.listen;
        if local_address.port() == 0 {
            local_address.set_port(ports.first().and_then(Port::number).unwrap_or_default());
        }
        let peers = config.peers.clone();
        let net = Arc::new(Net {
            config,
            events: Arc::new(events),
            roster: RwLock::default(),
            refused_caller: Mutex::default(),
            stop: watch::Sender::new(false),
            runtime,
            tasks: Mutex::new(Some(JoinSet::new())),
        });
        net.set_peers(peers);
        net.spawn(accept::accept(Arc::clone(&net), ports));
        Ok(Self { net, local_address })
    }

    /// Has other peers from now on: new ones are dialled, those whose addresses have changed are
    /// dialled there when their connection ends, and those who are none any more are parted with
    /// after a while. May be called from any thread, and returns at once.
    pub fn set_peers(&self, peers: Peers) {
        self.net.set_peers(peers);
    }

    /// Where peers are listened for.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.local_address
    }

    /// Queues a frame for a peer.
    ///
    /// # Errors
    /// [`SendError`] if it was dropped instead; nothing of it has left. A frame that was queued may
    /// get lost as well, together with its connection.
    pub fn send(
        &self,
        to: MemberId,
        kind: ConnectionKind,
        payload: Bytes,
    ) -> Result<(), SendError> {
        let roster = self.net.roster();
        let peer = roster.peers.get(&to).ok_or(SendError::Stranger)?;
        let size = payload.len();
        let sent = if size <= FRAME_SIZE_BYTES_CEILING {
            peer.queue(kind).push(payload)
        } else {
            let peer = hex(to);
            tracing::error!(%peer, size, "a frame is too large for the peer protocol: dropped");
            Err(SendError::TooLarge)
        };
        if sent.is_err() {
            peer.counters.frames_dropped.fetch_add(1, Ordering::Relaxed);
        }
        sent
    }

    /// Cuts every connection to and from a peer, without a word; they come back by themselves.
    pub fn kick(&self, peer: MemberId) {
        if let Some(peer) = self.net.peer(peer) {
            peer.kick.send_modify(|count| *count += 1);
        }
    }

    /// Counters by peer.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<MemberId, PeerCounts> {
        // Not with the roster locked: who holds a peer's state may look at the roster.
        let peers = self.net.roster().peers.clone();
        peers.iter().map(|(id, peer)| (*id, peer.counts())).collect()
    }

    /// Id and addresses of the last caller that was refused because of its cluster id, once.
    pub(crate) fn take_refused_caller(&self) -> Option<(MemberId, Vec<String>)> {
        self.net.refused_caller.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// How soon each peer answers.
    pub(crate) fn each_round_trip(&self, mut look: impl FnMut(MemberId, &Histogram)) {
        let peers = self.net.roster().peers.clone();
        peers.iter().for_each(|(id, peer)| look(*id, &peer.round_trips));
    }

    /// Closes the listener and every connection, and waits until that is done.
    pub async fn shutdown(&self) {
        self.net.stop.send_replace(true);
        let Some(mut tasks) = self.net.take_tasks() else { return };
        let ended = async { while tasks.join_next().await.is_some() {} };
        if time::timeout(SHUTDOWN_MAX, ended).await.is_err() {
            tracing::warn!("peer connections did not close in time and were cut");
        }
    }
}

/// The slowest link that is not taken for a dead one, in bytes a millisecond: 1 Mbit/s.
const LINK_RATE_MIN: u64 = 125;

/// Longest wait for connections to close at the end.
const SHUTDOWN_MAX: Duration = Duration::from_secs(2);

/// Longest wait for a connection, its handshake and its greeting.
const HANDSHAKE_MAX: Duration = Duration::from_secs(2);

/// Longest wait for the other side of a farewell.
const FAREWELL_MAX: Duration = Duration::from_millis(200);

/// Waits for `step` for as long as bytes move: a large frame on a slow link is no silence. An error
/// says that nothing has moved for `patience`.
async fn while_moving<T>(
    moved: &AtomicU64,
    patience: Duration,
    step: impl Future<Output = T>,
) -> Result<T, Elapsed> {
    let mut step = std::pin::pin!(step);
    loop {
        let before = moved.load(Ordering::Relaxed);
        match time::timeout(patience, step.as_mut()).await {
            Err(_) if moved.load(Ordering::Relaxed) != before => {}
            ended => return ended,
        }
    }
}

/// WebSocket limits of outgoing connections, and of incoming ones until the greeting is accepted.
fn web_socket_config() -> WebSocketConfig {
    web_socket_config_for(FRAME_SIZE_BYTES_MAX)
}

/// Rejects larger messages before they are read.
fn web_socket_config_for(size_bytes_max: usize) -> WebSocketConfig {
    WebSocketConfig::default()
        // The library clears the whole buffer before each read.
        .read_buffer_size(READ_BUFFER_SIZE_BYTES)
        .max_message_size(Some(size_bytes_max))
        .max_frame_size(Some(size_bytes_max))
}

/// Most frames are smaller; a larger one is read in several steps.
const READ_BUFFER_SIZE_BYTES: usize = 8 << 10;

/// Whether a greeting in plain text was answered with an alert of TLS, or something like it: what
/// no HTTP server says.
fn is_answer_of_tls(error: &tungstenite::Error) -> bool {
    use tungstenite::{Error, error::ProtocolError};
    matches!(error, Error::Protocol(ProtocolError::HttparseError(_)))
}

#[cfg(test)]
mod tests;

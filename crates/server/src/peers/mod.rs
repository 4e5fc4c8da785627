//! The peer transport: WebSocket connections that reconnect automatically.
//!
//! Each server dials every other with two connections, control and bulk. Frames flow only from
//! dialer to acceptor, so a pair of servers has two connections in each direction.
//!
//! WebSocket frames messages and passes proxies. gRPC streams would hide flow control.
//!
//! Invariants:
//! - [`PeerNet::send`] never blocks or awaits. If the queue is full or there is no connection, the
//!   frame is dropped and counted, and an error is returned. Raft tolerates loss;
//! - each peer has its own tasks and queues, so a slow or dead peer delays no other;
//! - a frame is delivered whole, verified and in order, or not at all. A connection that delivers
//!   anything else is closed, with a warning that names the peer;
//! - a peer that exits is detected immediately, because its sockets close. A silent one is detected
//!   after [`PeerConfig::silence_max`];
//! - a bulk connection outlives its control connection only while it makes progress;
//! - peers can be added and removed at runtime (see `roster`), without affecting other connections;
//! - with [`PeerConfig::tls`], nothing is sent or accepted in plaintext;
//! - a web page cannot open a connection, whatever `cors` allows on the client port.

use std::{
    collections::BTreeMap,
    fmt,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use kvraft_base::{
    ClusterId, Index, MemberId,
    limits::{FRAME_SIZE_BYTES_CEILING, FRAME_SIZE_BYTES_MAX},
};
use kvraft_net::tls::{Acceptor, Connector, TlsError, TlsSettings};
use kvraft_replica::PeerIdentity;
use parking_lot::{Mutex, RwLock};
use tokio::{
    runtime::Handle,
    sync::Notify,
    task::JoinSet,
    time::{self, error::Elapsed},
};
use tokio_tungstenite::tungstenite::{self, protocol::WebSocketConfig};
use tokio_util::sync::CancellationToken;

mod accept;
mod certificate_check;
mod claims;
mod connect;
mod contact;
mod dial;
mod frame;
mod identity;
mod link;
mod outgoing;
mod ping;
mod pongs;
mod probe;
mod problem_log;
mod process;
mod queue;
mod replace;
mod roster;
mod source_address;
mod standby;
mod tcp;
mod transfer;
mod writer;

pub(crate) use contact::Reachability;
pub(crate) use frame::{ConnectionKind, LeaseTerms};
pub(crate) use identity::Description;
pub(crate) use probe::{Responder, identify};
pub use probe::{ask_directories, ask_members, probe_peer};
pub(crate) use process::ask_process;
pub(crate) use replace::{ReplaceRequest, Replaced, request_replacement};
pub use roster::Introduction;
pub(crate) use roster::Peers;
use roster::Roster;
pub(crate) use standby::{RestoreState, Standby};
pub(crate) use transfer::{FetchError, fetch_database, fetch_restored};

use crate::{
    net::listener::Port,
    observe::{logs::hex, metrics::Histogram},
};

/// The identity, addresses and timeouts of the peer transport.
#[derive(Clone, Debug)]
pub(crate) struct PeerConfig {
    /// The cluster id. Peers of another cluster are rejected.
    pub(crate) cluster: ClusterId,
    /// This server.
    pub(crate) me: MemberId,
    /// Identifies this run of the server. If two processes run as one member, peers keep the one
    /// that they reach at the member's address.
    pub(crate) incarnation: u64,
    /// The configured listen address for peers.
    pub(crate) listen: SocketAddr,
    /// The initial peers.
    pub(crate) peers: Peers,
    /// The longest time between pings on a control connection. For bulk connections, it is ten
    /// times as long.
    pub(crate) ping_interval: Duration,
    /// The time without a response after which a control connection is considered dead. Bulk
    /// connections get ten times as long, because a ping waits behind the preceding frame.
    pub(crate) silence_max: Duration,
    /// How long a removed peer keeps its connections. Also how long a peer must keep claiming that
    /// this server was removed before the claim is accepted, unless this server is new.
    pub(crate) linger: Duration,
    /// The initial redial delay. It grows with every failure.
    pub(crate) backoff_min: Duration,
    /// The maximum redial delay.
    pub(crate) backoff_max: Duration,
    /// This server's lease read settings, if enabled. A peer with different settings is rejected,
    /// because its vote could elect a leader during this server's lease.
    pub(crate) lease: Option<LeaseTerms>,
    /// The TLS configuration. With `None`, connections use plaintext.
    pub(crate) tls: Option<Arc<PeerTls>>,
}

/// TLS in both directions: every server accepts and dials with the same certificate.
#[derive(Debug)]
pub(crate) struct PeerTls {
    acceptor: Acceptor,
    connector: Connector,
    /// Whether callers must pass [`certificate_check`].
    checks_caller_hosts: bool,
}

impl PeerTls {
    /// Loads the certificate, key and CA files that `settings` names.
    ///
    /// # Errors
    /// [`TlsError`], which names the file.
    pub(crate) fn new(settings: &TlsSettings) -> Result<Self, TlsError> {
        let acceptor = Acceptor::new(settings, &[])?;
        // Peers cannot verify a self-signed certificate.
        let skip_verify = settings.skip_verify || settings.self_signed;
        let dial_settings = TlsSettings { skip_verify, ..settings.clone() };
        let connector = Connector::new(&dial_settings, &[])?;
        let checks_caller_hosts =
            settings.allowed_cn.is_empty() && !settings.skip_client_san_verification;
        Ok(Self { acceptor, connector, checks_caller_hosts })
    }
}

impl PeerConfig {
    /// Creates a configuration with the default timings: a silence timeout of ten times
    /// `heartbeat_interval`, with at least four pings in that time.
    #[must_use]
    pub(crate) fn new(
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
            // Ping about as often as heartbeats are sent, since a peer's silence timeout may be
            // shorter than this server's.
            ping_interval: (silence_max / 4).min(heartbeat_interval.max(PING_INTERVAL_MIN)),
            silence_max,
            linger: silence_max * 4,
            backoff_min: Duration::from_millis(20),
            backoff_max: Duration::from_secs(1),
            lease: None,
            tls: None,
        }
    }

    /// Bulk connections are pinged less often: an idle one has no frames to carry a ping, and its
    /// silence timeout is longer.
    fn ping_interval_on(&self, kind: ConnectionKind) -> Duration {
        match kind {
            ConnectionKind::Control => self.ping_interval,
            ConnectionKind::Bulk => self.ping_interval * 10,
        }
    }

    fn silence_timeout(&self, kind: ConnectionKind) -> Duration {
        match kind {
            ConnectionKind::Control => self.silence_max,
            ConnectionKind::Bulk => self.silence_max * 10,
        }
    }

    /// How long a member's address must be vacant before a process at another address is accepted.
    fn move_grace(&self) -> Duration {
        self.silence_max * 5
    }

    /// How long a server is rejected as a duplicate before it exits. This is shorter than
    /// [`Self::move_grace`], so a copy exits before a peer that cannot reach the original accepts
    /// it.
    fn duplicate_timeout(&self) -> Duration {
        self.silence_max * 2
    }

    /// The timeout of a ping that was queued behind `bytes` bytes. It grows with `bytes`, because a
    /// slow link needs time to drain the kernel's send buffer.
    fn ping_timeout(&self, kind: ConnectionKind, bytes: u64) -> Duration {
        let transmission = Duration::from_millis(bytes / LINK_RATE_MIN);
        self.silence_timeout(kind).max(transmission.min(self.silence_timeout(ConnectionKind::Bulk)))
    }
}

/// An event of the peer transport.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PeerEvent {
    /// The outgoing control connection to this peer is up.
    Connected {
        /// The peer.
        peer: MemberId,
    },
    /// A control connection to or from this peer has closed. This suggests that the peer has died.
    /// Repeated after frames that were still in transit.
    Disconnected {
        /// The peer.
        peer: MemberId,
    },
    /// Another process runs as this member and takes precedence, so this one must exit.
    Superseded {
        /// The reporting peer.
        peer: MemberId,
        /// The other process's incarnation, or 0 if it is unknown.
        incarnation: u64,
    },
    /// The peer claims that this server was permanently removed. First emitted once the claim has
    /// persisted for [`PeerConfig::linger`], or immediately if this server is new, and then
    /// repeatedly. Unless there is evidence to the contrary, this server must exit.
    Removed {
        /// The reporting peer.
        peer: MemberId,
        /// The index of the configuration that excludes this server.
        index: Index,
    },
    /// A verified frame.
    Frame {
        /// The sender.
        peer: MemberId,
        /// The connection on which it arrived.
        lane: ConnectionKind,
        /// Its bytes.
        payload: Bytes,
    },
}

/// The reason why a frame was dropped before it was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SendError {
    /// There is no connection.
    #[error("no connection")]
    Closed,
    /// The connection's queue is full.
    #[error("send queue is full")]
    Full,
    /// The frame is over [`FRAME_SIZE_BYTES_CEILING`].
    #[error("frame is too large")]
    TooLarge,
    /// The recipient is not a known peer.
    #[error("unknown peer")]
    Stranger,
}

/// Traffic counters for one peer since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PeerCounts {
    /// Whether the last event was [`PeerEvent::Connected`].
    pub(crate) connected: bool,
    /// Frames written to a connection.
    pub(crate) frames_sent: u64,
    /// Payload bytes written to a connection.
    pub(crate) bytes_sent: u64,
    /// Frames delivered.
    pub(crate) frames_received: u64,
    /// Payload bytes delivered.
    pub(crate) bytes_received: u64,
    /// Frames dropped for lack of a connection or queue space, or still queued when their
    /// connection closed.
    pub(crate) frames_dropped: u64,
    /// Outgoing connections established, of both kinds.
    pub(crate) connects: u64,
    /// Invalid incoming frames. Each closed its connection.
    pub(crate) bad_frames: u64,
    /// Incoming frames that did not fit into this server's inbox.
    pub(crate) frames_refused: u64,
    /// Bytes currently queued for the control connection.
    pub(crate) control_bytes_waiting: u64,
    /// Bytes currently queued for the bulk connection.
    pub(crate) bulk_bytes_waiting: u64,
}

pub(crate) trait PeerListener: Send + Sync + 'static {
    /// Handles an event. The connections' tasks call this, sometimes with a lock held, so it must
    /// not block. For a frame, it returns false if the receiver's queue is full.
    fn on_event(&self, event: PeerEvent) -> bool;

    /// Replaces [`PeerEvent::Disconnected`] if the connection has timed out, which does not suggest
    /// that the peer has died.
    fn on_silent(&self, peer: MemberId) {
        self.on_event(PeerEvent::Disconnected { peer });
    }

    /// Called when a bulk connection has been replaced while the peer counts as connected. Frames
    /// on the previous one may be lost.
    fn on_bulk_reconnected(&self, _peer: MemberId) {}

    /// Called after each batch of frames, which may be empty. Unlike `on_event`, it
    /// holds none of this module's locks.
    fn on_batch_end(&self) {}

    /// Returns the data that identifies this server's cluster. With `None`, the handshake compares
    /// only the cluster id and member ids.
    fn identity(&self) -> Option<PeerIdentity> {
        None
    }

    /// Whether this server is a founding member with an empty log. Such a server immediately
    /// believes a peer that reports its removal: it has no data to lose, and could otherwise found
    /// a second cluster with others.
    fn is_new_founder(&self) -> bool {
        false
    }

    /// Called if `is_new_founder` is true and a peer connects that has data but is not an initial
    /// member. This shows that the cluster already exists.
    fn on_later_member(&self, _peer: MemberId) {}

    /// Called if this server [is a lost member](PeerIdentity::is_lost_member_of) of the cluster of
    /// a leader that connects.
    fn on_second_cluster(&self, _leader: MemberId) {}

    /// Whether the members that this server has left behind by forcing a new cluster must exit.
    fn ends_abandoned_members(&self) -> bool {
        false
    }

    /// Called when `peer` has forced a new cluster without this server.
    fn on_abandoned(&self, _peer: MemberId) {}

    /// The unsalted cluster id of the token in this server's settings.
    fn cluster_token_hash(&self) -> Option<ClusterId> {
        None
    }

    /// Replaces a member for a server that has lost its data. Returns the reason if that fails.
    fn replace_member<'a>(
        &'a self,
        _request: ReplaceRequest<'a>,
    ) -> BoxFuture<'a, Result<Replaced, String>> {
        Box::pin(async { Err("it does not replace members".to_owned()) })
    }
}

type Events = Arc<dyn PeerListener>;

/// Lower bound on the ping interval that is derived from the heartbeat interval.
const PING_INTERVAL_MIN: Duration = Duration::from_millis(250);

/// State shared by all tasks.
struct Net {
    config: PeerConfig,
    events: Events,
    roster: RwLock<Roster>,
    /// Id and addresses of the last caller that was refused because of its cluster id.
    rejected_caller: Mutex<Option<(MemberId, Vec<String>)>>,
    /// The last time at which a caller sent data that was not a valid TLS handshake.
    caller_failed_tls_at: Mutex<Option<time::Instant>>,
    /// Notified when the peer port accepts a connection, which may come from a returning peer.
    accepted: Notify,
    stop: CancellationToken,
    runtime: Handle,
    /// `None` once the server stops.
    tasks: Mutex<Option<JoinSet<()>>>,
}

impl Net {
    /// The identity that this process presents to its peers.
    fn identity(&self) -> Option<PeerIdentity> {
        let incarnation = self.config.incarnation;
        self.events.identity().map(|identity| PeerIdentity { incarnation, ..identity })
    }

    /// Runs a task until it ends or the server stops.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(tasks) = &mut *self.tasks.lock() {
            // The set keeps finished tasks until they are joined.
            while tasks.try_join_next().is_some() {}
            tasks.spawn_on(task, &self.runtime);
        }
    }
}

/// The connections to all peers. Dropping it closes them.
pub(crate) struct PeerNet {
    net: Arc<Net>,
    pub(crate) queue_size_bytes_max: usize,
}

impl Drop for PeerNet {
    fn drop(&mut self) {
        // Break the reference cycle: the tasks hold the `Net` that owns them.
        drop(self.net.tasks.lock().take());
    }
}

impl fmt::Debug for PeerNet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerNet")
            .field("me", &self.net.config.me)
            .field("listen", &self.net.config.listen)
            .finish_non_exhaustive()
    }
}

impl PeerNet {
    /// Accepts peers on all of `ports`, and starts dialling. Must be called within a tokio runtime.
    pub(crate) fn start(ports: Vec<Port>, config: PeerConfig, events: impl PeerListener) -> Self {
        let peers = config.peers.clone();
        let net = Arc::new(Net {
            config,
            events: Arc::new(events),
            roster: RwLock::default(),
            rejected_caller: Mutex::default(),
            caller_failed_tls_at: Mutex::default(),
            accepted: Notify::new(),
            stop: CancellationToken::new(),
            runtime: Handle::current(),
            tasks: Mutex::new(Some(JoinSet::new())),
        });
        net.set_peers(peers);
        net.spawn(accept::accept(Arc::clone(&net), ports));
        let queue_size_bytes_max = kvraft_base::limits::PEER_QUEUE_SIZE_BYTES_MAX;
        Self { net, queue_size_bytes_max }
    }

    /// Replaces the set of peers. New peers are dialled, changed addresses apply at the next
    /// reconnect, and removed peers are disconnected after a delay. May be called from any thread,
    /// and does not block.
    pub(crate) fn set_peers(&self, peers: Peers) {
        self.net.set_peers(peers);
    }

    /// Closes the connections that `peer` has opened, so that it repeats its handshake.
    pub(crate) fn close_incoming(&self, peer: MemberId) {
        if let Some(peer) = self.net.peer(peer) {
            peer.close_incoming();
        }
    }

    /// Sends a frame to a peer, or queues it if the connection is busy.
    ///
    /// # Errors
    /// [`SendError`] if the frame was dropped, in which case none of it was sent. A queued frame
    /// can still be lost with its connection.
    pub(crate) fn send(
        &self,
        to: MemberId,
        kind: ConnectionKind,
        payload: Bytes,
    ) -> Result<(), SendError> {
        self.enqueue(to, kind, payload)?;
        self.flush();
        Ok(())
    }

    /// Starts writing all queued frames, without waiting for a socket.
    pub(crate) fn flush(&self) {
        for peer in self.net.roster.read().peers.values() {
            writer::flush(peer, ConnectionKind::Control);
            writer::flush(peer, ConnectionKind::Bulk);
        }
    }

    /// Queues a frame for the next [`Self::flush`], so that several frames share one write.
    pub(crate) fn enqueue(
        &self,
        to: MemberId,
        kind: ConnectionKind,
        payload: Bytes,
    ) -> Result<(), SendError> {
        let roster = self.net.roster.read();
        let peer = roster.peers.get(&to).ok_or(SendError::Stranger)?;
        let size = payload.len();
        let sent = if size <= FRAME_SIZE_BYTES_CEILING {
            peer.queue(kind).push(payload, self.queue_size_bytes_max)
        } else {
            let peer = hex(to);
            tracing::error!(%peer, size, "dropped a frame that exceeds the size limit");
            Err(SendError::TooLarge)
        };
        if sent.is_err() {
            peer.counts.lock().frames_dropped += 1;
        }
        sent
    }

    /// Counters by peer.
    #[must_use]
    pub(crate) fn counts(&self) -> BTreeMap<MemberId, PeerCounts> {
        // Release the roster lock before locking peers: the lock order is peer state, then roster.
        let peers = self.net.roster.read().peers.clone();
        peers.iter().map(|(id, peer)| (*id, peer.snapshot())).collect()
    }

    /// Removes and returns the id and addresses of the last caller rejected for its cluster id.
    pub(crate) fn take_rejected_caller(&self) -> Option<(MemberId, Vec<String>)> {
        self.net.rejected_caller.lock().take()
    }

    /// The round-trip time histogram of each peer.
    pub(crate) fn round_trips(&self) -> Vec<(MemberId, Histogram)> {
        self.net
            .roster
            .read()
            .peers
            .iter()
            .map(|(id, peer)| (*id, peer.round_trips.clone()))
            .collect()
    }

    /// The median of the recent round-trip times to each peer, in seconds.
    pub(crate) fn recent_round_trips(&self) -> Vec<(MemberId, f64)> {
        let roster = self.net.roster.read();
        let now = std::time::Instant::now();
        roster
            .peers
            .iter()
            .map(|(id, it)| (*id, it.recent_round_trips.median_seconds(now)))
            .collect()
    }

    /// Closes the listener and every connection, and waits until that is done.
    pub(crate) async fn shutdown(&self) {
        self.net.stop.cancel();
        let Some(mut tasks) = self.net.tasks.lock().take() else { return };
        let ended = async { while tasks.join_next().await.is_some() {} };
        if time::timeout(SHUTDOWN_TIMEOUT, ended).await.is_err() {
            tracing::warn!("timed out closing peer connections; aborting them");
        }
    }
}

/// The slowest link that is not considered dead, in bytes per millisecond: 1 Mbit/s.
const LINK_RATE_MIN: u64 = 125;

/// Timeout for connections to close at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for closing a WebSocket gracefully.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// Waits for `step` as long as bytes are transferred, so that a large frame on a slow link does not
/// time out. Fails after `timeout` without progress.
async fn timeout_without_progress<T>(
    moved: &AtomicU64,
    timeout: Duration,
    step: impl Future<Output = T>,
) -> Result<T, Elapsed> {
    let mut step = std::pin::pin!(step);
    loop {
        let before = moved.load(Ordering::Relaxed);
        match time::timeout(timeout, step.as_mut()).await {
            Err(_) if moved.load(Ordering::Relaxed) != before => {}
            ended => return ended,
        }
    }
}

/// WebSocket limits of outgoing connections, and of incoming ones until the greeting is accepted.
fn web_socket_config() -> WebSocketConfig {
    web_socket_config_for(FRAME_SIZE_BYTES_MAX)
}

/// Returns WebSocket settings that reject messages above `size_bytes_max` before reading them.
fn web_socket_config_for(size_bytes_max: usize) -> WebSocketConfig {
    WebSocketConfig::default()
        // Keep the buffer small, because tungstenite zeroes all of it before each read.
        .read_buffer_size(READ_BUFFER_SIZE_BYTES)
        .max_message_size(Some(size_bytes_max))
        .max_frame_size(Some(size_bytes_max))
}

/// The size of a WebSocket's read buffer. Most frames are smaller; a larger one is read in several
/// steps.
const READ_BUFFER_SIZE_BYTES: usize = 8 << 10;

/// Whether the response to a plaintext handshake is not HTTP, which suggests a TLS alert.
fn is_tls_response(error: &tungstenite::Error) -> bool {
    use tungstenite::{Error, error::ProtocolError};
    matches!(error, Error::Protocol(ProtocolError::HttparseError(_)))
}

#[cfg(test)]
mod tests;

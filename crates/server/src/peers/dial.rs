//! The outgoing side: keeps one connection to one peer open.
//!
//! An attempt that hangs at an address that the peer has left is abandoned, once the peer connects
//! or its addresses change.
//!
//! If another process runs as this member, this server retries briefly before it exits. That
//! process may be about to exit itself, because it is shutting down or its data is outdated.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use kvraft_base::{ClusterId, DecodeError, Index, Prng};
use kvraft_net::tls::Stream;
use kvraft_replica::ClaimError;
use tokio::time;
use tokio_tungstenite::{WebSocketStream, tungstenite};

use super::{
    Net, PeerEvent,
    claims::admit_callee,
    connect::{STEP_TIMEOUT_MAX, STEP_TIMEOUT_MIN, StepTimeout, Timeouts, exchange_hello, greet},
    frame::{ConnectionKind, Hello, HelloError, HelloResponse, PROTOCOL},
    identity::check_callee,
    link::{Peer, Redial},
    outgoing,
    problem_log::ProblemLog,
    queue::Queue,
};
use crate::observe::logs::hex;

pub(super) type Socket = WebSocketStream<Stream>;

/// The shortest interval between attempts that unidentified callers trigger. Two servers whose
/// handshakes fail would otherwise trigger each other without a pause.
const UNIDENTIFIED_REDIAL_INTERVAL: Duration = Duration::from_millis(100);

/// The time that a pending attempt still has after a [`Redial`] event. Both servers often dial at
/// once, and restarting an attempt that is about to succeed would cost several round trips.
const PENDING_ATTEMPT_GRACE: Duration = Duration::from_millis(500);

/// Each failure adds `backoff / BACKOFF_GROWTH_DIVISOR` to the backoff. The delay thus stays a
/// small part of the outage so far, even if no event reports its end.
const BACKOFF_GROWTH_DIVISOR: u32 = 16;

/// The factor by which the maximum backoff is shorter for a peer on the same host. If that peer
/// restarts with an empty disk, it waits only briefly for this server before it founds a cluster.
const LOCAL_BACKOFF_DIVISOR: u32 = 10;

/// The reason why an outgoing connection failed or closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error("cannot connect: {0}")]
    Connect(std::io::Error),
    #[error("TLS: {0}")]
    Tls(std::io::Error),
    #[error("the peer uses TLS, but this server does not: set peer-cert-file")]
    NeedsTls,
    #[error("{0}")]
    Socket(#[from] tungstenite::Error),
    #[error("refused: {0}")]
    Refused(String),
    /// The peer belongs to another cluster.
    #[error("refused: {reason}")]
    OtherCluster { cluster: ClusterId, reason: String },
    #[error("malformed handshake response: {0}")]
    HelloResponse(#[from] DecodeError),
    #[error(transparent)]
    Handshake(#[from] HelloError),
    #[error(transparent)]
    Timeout(#[from] StepTimeout),
    #[error("peer was unresponsive for {0:?}")]
    Unresponsive(Duration),
    #[error("closed because the control connection has failed")]
    ControlFailed,
    #[error("closed by the peer")]
    Closed,
    #[error("the peer sent a frame in the wrong direction")]
    UnexpectedFrame,
    #[error("this server was removed from the cluster at log index {0}")]
    Removed(Index),
    #[error("the peer has forced a new cluster without this server")]
    Abandoned,
    #[error("the peer has no known address")]
    NoAddress,
    #[error("aborted by this server")]
    Aborted,
    #[error("another process (incarnation {incarnation}) runs as this member; stop one of them")]
    Superseded { incarnation: u64 },
    #[error("the process there claims to be the peer, but {0}")]
    Claim(#[from] ClaimError),
    #[error("another process now runs as the peer")]
    Displaced,
    #[error("abandoned a pending attempt, because the peer may have moved")]
    Interrupted,
}

impl DialError {
    /// Whether this error may mean that the peer is down. A proxy in front of a stopped peer
    /// accepts connections, and then closes them.
    pub(super) fn peer_may_be_down(&self) -> bool {
        match self {
            // In TLS 1.3, the alert about a client's certificate arrives after the handshake.
            Self::Tls(error) | Self::Socket(tungstenite::Error::Io(error)) => {
                error.kind() != std::io::ErrorKind::InvalidData
            }
            Self::NeedsTls => false,
            _ => !self.is_permanent(),
        }
    }

    /// Whether the error is unlikely to go away on a retry.
    fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::Refused(_)
                | Self::OtherCluster { .. }
                | Self::Superseded { .. }
                | Self::Removed(_)
                | Self::Abandoned
                | Self::NoAddress
                | Self::Handshake(HelloError::Outdated)
        )
    }
}

/// Maintains a connection until the server stops or the peer is removed.
pub(super) async fn dial(net: Arc<Net>, peer: Arc<Peer>, kind: ConnectionKind) {
    let _guard = CloseOnDrop(peer.queue(kind));
    peer.closed.run_until_cancelled(stay_connected(&net, &peer, kind)).await;
    peer.outgoing_down(kind, false);
}

/// Closes a queue even if its task is aborted, because an open queue keeps the socket open.
struct CloseOnDrop<'a>(&'a Queue);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Dials, writes until the connection ends, backs off, and repeats.
async fn stay_connected(net: &Net, peer: &Peer, kind: ConnectionKind) {
    let mut backoff = Backoff::new(net, peer, kind);
    let mut problems = ProblemLog::new(&net.config);
    let mut claims = ExitClaims::default();
    // The index of the address to try.
    let mut attempt = 0;
    let mut step_timeout = STEP_TIMEOUT_MIN;
    loop {
        // These also receive the notifications that arrive during the attempt.
        let aborted = peer.aborted.notified();
        let mut redial = peer.redial.subscribe();
        let accepted = net.accepted.notified();
        let began = time::Instant::now();
        let addresses = peer.addresses();
        let address = addresses.get(attempt % addresses.len().max(1)).map_or("", String::as_str);
        let mut has_more_addresses = false;
        let problem = match handshake(net, peer, kind, address, step_timeout).await {
            Ok((socket, incarnation)) => {
                tracing::info!(
                    peer = %hex(peer.id), lane = kind.name(), %address, incarnation,
                    "connected to peer"
                );
                backoff.reset();
                step_timeout = STEP_TIMEOUT_MIN;
                problems.on_connected();
                peer.contact.lock().on_connected();
                claims = ExitClaims::default();
                use_connection(net, peer, kind, socket, incarnation, aborted).await
            }
            Err(DialError::Interrupted) => {
                attempt = peer.address_index();
                continue;
            }
            Err(problem) => {
                if problem.is_permanent() {
                    // A quick retry would fail again, so use the maximum backoff.
                    backoff.next = backoff.max;
                }
                if matches!(problem, DialError::Timeout(_)) {
                    step_timeout = (step_timeout * 2).min(STEP_TIMEOUT_MAX);
                }
                peer.contact.lock().on_failed(net, &addresses, address, &problem);
                attempt += 1;
                has_more_addresses = !attempt.is_multiple_of(addresses.len().max(1));
                problem
            }
        };
        if kind == ConnectionKind::Control {
            peer.control_failed.notify_waiters();
        }
        problems.log(peer.id, kind, address, &problem);
        claims.record(net, peer, address, &problem);
        // Try the next address immediately. After the last one, back off, unless the addresses
        // change. A change does not close a working connection, because the new addresses may be
        // wrong.
        let has_waited = matches!(problem, DialError::Timeout(_));
        let wait =
            if has_more_addresses || has_waited { Duration::ZERO } else { backoff.next_delay() };
        // A returning peer dials this server. Dialling back before its handshake has identified it
        // lets both directions connect at the same time.
        let may_have_returned = async {
            accepted.await;
            time::sleep_until(began + UNIDENTIFIED_REDIAL_INTERVAL).await;
        };
        tokio::select! {
            biased;
            Ok(()) = redial.changed() => {
                attempt = peer.address_index();
                if *redial.borrow() == Redial::AddressesChanged {
                    backoff.reset();
                }
            }
            () = time::sleep(wait) => {}
            () = may_have_returned, if problem.peer_may_be_down() => {}
        }
    }
}

/// Writes to the process with this `incarnation` until the connection ends, and returns the reason.
async fn use_connection(
    net: &Net,
    peer: &Peer,
    kind: ConnectionKind,
    socket: Socket,
    incarnation: u64,
    aborted: impl Future<Output = ()>,
) -> DialError {
    let end = tokio::select! {
        end = outgoing::run(net, peer, kind, socket) => end,
        () = aborted => DialError::Aborted,
        () = peer.displaced(incarnation) => DialError::Displaced,
    };
    peer.outgoing_down(kind, matches!(end, DialError::Unresponsive(_)));
    end
}

/// The times at which a peer first claimed that this server was superseded or removed, and so must
/// exit. A single claim may be stale: the peer's log may be behind, or the other process may be
/// about to exit. An accepted greeting resets the claims.
#[derive(Default)]
struct ExitClaims {
    /// By the address that was dialled. Any other result at that address resets it.
    superseded: BTreeMap<String, Instant>,
    removed: Option<Instant>,
}

impl ExitClaims {
    /// Records a peer's claim that this server was superseded or removed, and emits an event once
    /// the peer has repeated it for long enough. Other errors do not reset a removal claim, because
    /// they may come from another of the peer's addresses.
    fn record(&mut self, net: &Net, peer: &Peer, address: &str, problem: &DialError) {
        let superseded = self.superseded.remove(address);
        match problem {
            DialError::Superseded { incarnation } => {
                let since = superseded.unwrap_or_else(Instant::now);
                self.superseded.insert(address.to_owned(), since);
                if since.elapsed() >= net.config.duplicate_timeout() {
                    let incarnation = *incarnation;
                    net.events.on_event(PeerEvent::Superseded { peer: peer.id, incarnation });
                }
            }
            DialError::Abandoned => net.events.on_abandoned(peer.id),
            DialError::Removed(index) => {
                let since = *self.removed.get_or_insert_with(Instant::now);
                if since.elapsed() >= net.config.linger || net.events.is_new_founder() {
                    net.events.on_event(PeerEvent::Removed { peer: peer.id, index: *index });
                }
            }
            _ => {}
        }
    }
}

/// Checks the server at `address`, connects and sends the greeting. Also returns the peer's
/// incarnation.
async fn handshake(
    net: &Net,
    peer: &Peer,
    kind: ConnectionKind,
    address: &str,
    step_timeout: Duration,
) -> Result<(Socket, u64), DialError> {
    if address.is_empty() {
        return Err(DialError::NoAddress);
    }
    let checking = check_callee(net, peer.id, address, step_timeout);
    let callee = unless_interrupted(peer, checking).await?;
    if let Some(incarnation) = callee.incarnation {
        admit_callee(net, peer, address, incarnation, step_timeout).await?;
    }
    let addresses = net.roster.read().own_addresses.clone();
    let hello = Hello {
        incarnation: net.config.incarnation,
        kind,
        addresses,
        lease: net.config.lease,
        identity: net.identity().map(Box::new),
        ..Hello::new(net.config.cluster, net.config.me, peer.id)
    };
    let tls = net.config.tls.as_deref();
    let timeouts = Timeouts::with_dial_back(step_timeout);
    let (socket, answer) = match callee.socket {
        Some(mut socket) => {
            let greeting = greet(&mut socket, &hello, timeouts.response);
            let answer = unless_displaced(peer, callee.incarnation, greeting).await?;
            (socket, answer)
        }
        None => unless_interrupted(peer, exchange_hello(address, tls, &hello, timeouts)).await?,
    };
    match answer {
        HelloResponse::Welcome { protocol, .. } if protocol < PROTOCOL => {
            Err(HelloError::Outdated.into())
        }
        HelloResponse::Welcome { incarnation, .. } => {
            // A server that was still waiting during the check reveals its incarnation only now.
            admit_callee(net, peer, address, incarnation, step_timeout).await?;
            Ok((socket, incarnation))
        }
        HelloResponse::Refused { reason } | HelloResponse::OtherTerms { reason } => {
            Err(match callee.other_cluster {
                Some(cluster) => DialError::OtherCluster { cluster, reason },
                None => DialError::Refused(reason),
            })
        }
        HelloResponse::Superseded { incarnation } => Err(DialError::Superseded { incarnation }),
        HelloResponse::Removed { index } => Err(DialError::Removed(index)),
        HelloResponse::Abandoned => Err(DialError::Abandoned),
        // These are responses to queries, never to a peer's greeting.
        HelloResponse::Members(..)
        | HelloResponse::Replaced(_)
        | HelloResponse::Adopting(_)
        | HelloResponse::Restoring(_)
        | HelloResponse::Restored(..)
        | HelloResponse::Process(_)
        | HelloResponse::Database(_) => {
            Err(DecodeError::Unknown { what: "answer", value: answer.encode()[0].into() }.into())
        }
    }
}

/// Runs a step that opens a connection. Gives up soon after a [`Redial`] event, because the step
/// could otherwise wait for seconds at an address that the peer has left.
async fn unless_interrupted<T>(
    peer: &Peer,
    step: impl Future<Output = Result<T, DialError>>,
) -> Result<T, DialError> {
    let mut redial = peer.redial.subscribe();
    let interrupted = async {
        // `changed` cannot fail, because `peer` holds the sender.
        drop(redial.changed().await);
        time::sleep(PENDING_ATTEMPT_GRACE).await;
    };
    tokio::select! {
        biased;
        ended = step => ended,
        () = interrupted => Err(DialError::Interrupted),
    }
}

/// Runs a step with the process that has this `incarnation`, until another one acts as the peer.
async fn unless_displaced<T>(
    peer: &Peer,
    incarnation: Option<u64>,
    step: impl Future<Output = Result<T, DialError>>,
) -> Result<T, DialError> {
    let Some(incarnation) = incarnation else { return step.await };
    tokio::select! {
        ended = step => ended,
        () = peer.displaced(incarnation) => Err(DialError::Displaced),
    }
}

/// Exponential backoff with jitter.
struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
    prng: Prng,
}

impl Backoff {
    fn new(net: &Net, peer: &Peer, kind: ConnectionKind) -> Self {
        let config = &net.config;
        let seed = config.incarnation ^ config.me.0.rotate_left(21) ^ peer.id.0.rotate_left(42);
        let divisor = if config.listen.ip().is_loopback() { LOCAL_BACKOFF_DIVISOR } else { 1 };
        Self {
            min: config.backoff_min,
            max: (config.backoff_max / divisor).max(config.backoff_min),
            next: config.backoff_min,
            prng: Prng::new(seed).fork(kind.name()),
        }
    }

    fn reset(&mut self) {
        self.next = self.min;
    }

    /// Returns a delay between half and all of the current backoff, then raises the backoff.
    fn next_delay(&mut self) -> Duration {
        let wait = self.next;
        self.next = (wait + wait / BACKOFF_GROWTH_DIVISOR).min(self.max);
        self.prng.duration(wait / 2, wait)
    }
}

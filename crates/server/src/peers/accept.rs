//! The incoming side: listens, checks greetings, reads frames.

use std::{
    io::ErrorKind,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, SinkExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use kvraft_base::{DecodeError, Index, MemberId};
use kvraft_tls::Stream;
use tokio::{sync::Semaphore, task::JoinSet, time};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        self, Message,
        error::{CapacityError, ProtocolError},
    },
};

use super::{
    FAREWELL_MAX, HANDSHAKE_MAX, Net,
    frame::{
        Answer, ConnectionKind, FEATURES, Hello, LeaseTerms, MESSAGE_SIZE_BYTES_MAX,
        PROTOCOL_LEASE, PROTOCOL_MAX, PROTOCOL_MEMBERS, seal, unseal,
    },
    identity::{note_refused_caller, verify_caller},
    link::Peer,
    probe::ask_if_replaced,
    roster::GreetingAnswer,
    web_socket_config, web_socket_config_for, while_moving,
};
use crate::{
    net::listener::{self, Listener, Port, RejectionLog},
    observe::logs::hex,
    os::open_files::{open_files_max, strangers_max},
};

type Socket = WebSocketStream<Stream>;

/// Delay before a bulk frame is offered again to a full inbox.
const ROOM_RETRY: Duration = Duration::from_millis(2);

/// The reason why an incoming connection was rejected or closed.
#[derive(Debug, thiserror::Error)]
enum AcceptError {
    #[error("{0}")]
    Socket(tungstenite::Error),
    #[error("{0}")]
    Tls(std::io::Error),
    #[error("{0}")]
    Refused(String),
    #[error("no greeting within {0:?}")]
    Slow(Duration),
    #[error("no greeting")]
    NoGreeting,
    #[error("it has asked for the members")]
    Asked,
    #[error("bad frame {number}: {error}")]
    BadFrame { number: u64, error: DecodeError },
    #[error("bad frame {number}: {error}")]
    BadMessage { number: u64, error: tungstenite::Error },
    #[error("nothing heard for {0:?}")]
    Silent(Duration),
    #[error("closed by the peer")]
    Closed,
    #[error("replaced by a newer connection")]
    Replaced,
    #[error("no peer any more")]
    Gone,
    #[error("member {member:x} was removed from the cluster by the change at {index}")]
    Removed { member: MemberId, index: Index },
    #[error("cut by this server on purpose")]
    Kicked,
    #[error(
        "two processes run as member {member:x}: this one is earlier than {incarnation}, and refused"
    )]
    Superseded { member: MemberId, incarnation: u64 },
}

/// Takes connections until the server stops.
pub(super) async fn accept(net: Arc<Net>, ports: Vec<Port>) {
    let mut listener = Listener::new(ports, "peers");
    let strangers = Arc::new(Semaphore::new(strangers_max(open_files_max())));
    let refusals = Arc::new(RejectionLog::new("peer"));
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = net.stopped() => break,
            Some(_) = connections.join_next() => {}
            (stream, address) = listener.accept() => {
                let Ok(permit) = Arc::clone(&strangers).try_acquire_owned() else {
                    tracing::debug!(%address, "too many connections without a greeting");
                    continue;
                };
                let (net, refusals) = (Arc::clone(&net), Arc::clone(&refusals));
                connections.spawn(async move {
                    let greeted = time::timeout(HANDSHAKE_MAX, greet(&net, stream)).await;
                    drop(permit);
                    match greeted.unwrap_or(Err(AcceptError::Slow(HANDSHAKE_MAX))) {
                        Ok(greeted) => serve(&net, greeted).await,
                        Err(AcceptError::Tls(error)) => refusals.log_handshake_error(address, &error),
                        Err(error @ AcceptError::Asked) => tracing::debug!(%address, "{error}"),
                        Err(AcceptError::Socket(error)) if has_left(&error) => {
                            tracing::debug!(%address, "a peer has left before its greeting");
                        }
                        Err(error) => refusals.log(address, &error),
                    }
                });
            }
        }
    }
    // Close the port before the connections, so that no peer reconnects in between.
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Whether a connection was closed at once, as a probe of the port does.
fn has_left(error: &tungstenite::Error) -> bool {
    match error {
        tungstenite::Error::Protocol(error) => *error == ProtocolError::HandshakeIncomplete,
        tungstenite::Error::Io(error) => error.kind() == ErrorKind::ConnectionReset,
        _ => false,
    }
}

/// A connection whose greeting was accepted.
struct Greeted {
    socket: Socket,
    peer: Arc<Peer>,
    kind: ConnectionKind,
    incarnation: u64,
}

/// Performs the handshake and answers the greeting.
async fn greet(net: &Arc<Net>, stream: listener::Socket) -> Result<Greeted, AcceptError> {
    let stream = match &net.config.tls {
        Some(tls) => tls.acceptor.accept(stream).await.map_err(AcceptError::Tls)?,
        None => Stream::open(stream),
    };
    let config = Some(web_socket_config());
    let mut socket = tokio_tungstenite::accept_async_with_config(stream, config)
        .await
        .map_err(AcceptError::Socket)?;
    let frame = match socket.next().await {
        Some(Ok(Message::Binary(frame))) => frame,
        Some(Ok(_)) | None => return Err(AcceptError::NoGreeting),
        Some(Err(error)) => return Err(AcceptError::Socket(error)),
    };
    let decoded = unseal(0, frame)
        .map_err(|error| format!("malformed greeting: {error}"))
        .and_then(|bytes| Hello::decode(bytes).map_err(|error| error.to_string()));
    let hello = match decoded {
        Ok(hello) => hello,
        Err(reason) => return refuse(socket, reason).await,
    };
    if let Err(reason) = check(net, &hello) {
        note_refused_caller(net, &hello);
        let refused = refuse(socket, reason).await;
        ask_if_replaced(net, &hello).await;
        return refused;
    }
    if hello.to == MemberId::ZERO {
        let introduction = net.roster().introduction.clone();
        let answer = Answer::Members(introduction, net.events.identity().map(Box::new));
        return part(socket, &answer, AcceptError::Asked).await;
    }
    if let Err(reason) = verify_caller(net, &hello).await {
        return refuse(socket, reason).await;
    }
    if let Err(reason) = check_terms(net, &hello) {
        let answer = match hello.protocol_max {
            PROTOCOL_LEASE.. => Answer::OtherTerms { reason: reason.clone() },
            _ => Answer::Refused { reason: reason.clone() },
        };
        return part(socket, &answer, AcceptError::Refused(reason)).await;
    }
    let peer = match net.admit(&hello) {
        GreetingAnswer::Welcome(peer) => peer,
        GreetingAnswer::Removed(index) => {
            let removed = AcceptError::Removed { member: hello.from, index };
            let answer = match hello.protocol_max {
                PROTOCOL_MEMBERS.. => Answer::Removed { index },
                _ => Answer::Refused { reason: removed.to_string() },
            };
            return part(socket, &answer, removed).await;
        }
        GreetingAnswer::Refused(reason) => return refuse(socket, reason).await,
    };
    if let Some(incarnation) = peer.successor_of(hello.incarnation) {
        let error = AcceptError::Superseded { member: peer.id, incarnation };
        return part(socket, &Answer::Superseded { incarnation }, error).await;
    }
    let protocol = hello.protocol_max.min(PROTOCOL_MAX);
    let incarnation = net.config.incarnation;
    say(&mut socket, &Answer::Welcome { protocol, incarnation, features: FEATURES }).await?;
    // Only accepted peers may send the largest frames. No buffered input is lost, because a peer
    // sends nothing between its greeting and the response.
    let config = Some(web_socket_config_for(MESSAGE_SIZE_BYTES_MAX));
    let role = tungstenite::protocol::Role::Server;
    let socket = WebSocketStream::from_raw_socket(socket.into_inner(), role, config).await;
    Ok(Greeted { socket, peer, kind: hello.kind, incarnation: hello.incarnation })
}

async fn refuse(socket: Socket, reason: String) -> Result<Greeted, AcceptError> {
    let answer = Answer::Refused { reason: reason.clone() };
    part(socket, &answer, AcceptError::Refused(reason)).await
}

/// Sends the reason for closing a connection, then closes it.
async fn part(
    mut socket: Socket,
    answer: &Answer,
    error: AcceptError,
) -> Result<Greeted, AcceptError> {
    say(&mut socket, answer).await?;
    // Best effort: the reason is already sent.
    time::timeout(FAREWELL_MAX, socket.close(None)).await.ok();
    Err(error)
}

async fn say(socket: &mut Socket, answer: &Answer) -> Result<(), AcceptError> {
    let sent = socket.send(Message::Binary(seal(0, &answer.encode()))).await;
    sent.map_err(AcceptError::Socket)
}

/// Checks that a greeting is addressed to this server.
fn check(net: &Net, hello: &Hello) -> Result<(), String> {
    let config = &net.config;
    if hello.to == MemberId::ZERO {
        return Ok(());
    }
    if hello.cluster != config.cluster {
        return Err(format!(
            "member {:x} is of cluster {:x}, this is cluster {:x}. The initial members of one \
             cluster need the same token and the same list of members",
            hello.from, hello.cluster, config.cluster
        ));
    }
    if hello.to != config.me {
        return Err(format!("member {:x} was asked for, this is member {:x}", hello.to, config.me));
    }
    Ok(())
}

/// Checks that a peer's lease read settings match this server's. The error describes both.
fn check_terms(net: &Net, hello: &Hello) -> Result<(), String> {
    if hello.lease == net.config.lease {
        return Ok(());
    }
    let theirs = match hello.protocol_max {
        PROTOCOL_LEASE.. => LeaseTerms::describe(hello.lease),
        older => format!("protocol {older}, which says nothing of lease-reads"),
    };
    let own = LeaseTerms::describe(net.config.lease);
    let from = hello.from;
    Err(format!("member {from:x} has {theirs}; this server has {own}: they must be the same"))
}

/// Reads frames until the connection ends or the server stops.
async fn serve(net: &Net, greeted: Greeted) {
    let Greeted { mut socket, peer, kind, incarnation } = greeted;
    let mut kicked = peer.kick.subscribe();
    let Some((connection, mut replacement)) = peer.incoming_up(kind, incarnation) else {
        return; // Its next greeting is told why.
    };
    tracing::debug!(peer = %hex(peer.id), lane = kind.name(), incarnation, "peer has connected");
    // `FuturesUnordered` polls each signal only when it is woken, not on every frame.
    let mut signals = FuturesUnordered::<BoxFuture<'_, AcceptError>>::new();
    signals.push(net.stopped().map(|()| AcceptError::Closed).boxed());
    signals.push(peer.gone().map(|()| AcceptError::Gone).boxed());
    signals.push(kicked.changed().map(|_| AcceptError::Kicked).boxed());
    signals.push(replacement.changed().map(|_| AcceptError::Replaced).boxed());
    let end = tokio::select! {
        Some(end) = signals.next() => {
            if matches!(end, AcceptError::Closed | AcceptError::Gone) {
                time::timeout(FAREWELL_MAX, socket.close(None)).await.ok();
            }
            end
        }
        end = read(net, &peer, kind, connection, &mut socket) => end,
    };
    drop(socket);
    peer.incoming_down(kind, connection);
    let (id, lane) = (peer.id, kind.name());
    if matches!(end, AcceptError::BadFrame { .. } | AcceptError::BadMessage { .. }) {
        peer.counters.bad_frames.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(peer = %hex(id), lane, "connection from peer closed: {end}");
    } else {
        tracing::debug!(peer = %hex(id), lane, "connection from peer has ended: {end}");
    }
}

/// Verifies and delivers frames.
async fn read(
    net: &Net,
    peer: &Peer,
    kind: ConnectionKind,
    connection: u64,
    socket: &mut Socket,
) -> AcceptError {
    let patience = net.config.patience(kind);
    let moved = socket.get_ref().moved();
    let mut number = 0;
    loop {
        let Ok(message) = while_moving(&moved, patience, socket.next()).await else {
            return AcceptError::Silent(patience);
        };
        match message {
            Some(Ok(Message::Binary(frame))) => {
                number += 1;
                match unseal(number, frame) {
                    Ok(payload) => hand_on(net, peer, kind, connection, payload).await,
                    Err(error) => return AcceptError::BadFrame { number, error },
                }
            }
            // The library sends the pong during the next read.
            Some(Ok(Message::Ping(_) | Message::Pong(_))) => {}
            Some(Ok(Message::Close(_))) | None => return AcceptError::Closed,
            Some(Ok(Message::Text(_) | Message::Frame(_))) => {
                let error = DecodeError::Unknown { what: "kind of message", value: 1 };
                return AcceptError::BadFrame { number: number + 1, error };
            }
            Some(Err(error)) => return broken(number + 1, error),
        }
    }
}

/// Delivers a frame to the server. If the inbox is full, the bulk connection stops reading, which
/// applies backpressure to the sender. The control connection drops the frame, because it would be
/// stale by the time there is room.
async fn hand_on(net: &Net, peer: &Peer, kind: ConnectionKind, connection: u64, payload: Bytes) {
    let patience = net.config.patience(kind) / 2;
    let deadline = time::Instant::now() + patience;
    while !peer.deliver(kind, connection, payload.clone()) {
        if kind == ConnectionKind::Control || deadline <= time::Instant::now() {
            return;
        }
        time::sleep(ROOM_RETRY).await;
    }
}

/// Distinguishes a protocol violation from a broken connection.
fn broken(number: u64, error: tungstenite::Error) -> AcceptError {
    use tungstenite::{Error, error::ProtocolError};
    match error {
        Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => AcceptError::Closed,
        Error::Capacity(CapacityError::MessageTooLong { .. })
        | Error::Protocol(_)
        | Error::Utf8(_)
        | Error::AttackAttempt => AcceptError::BadMessage { number, error },
        other => AcceptError::Socket(other),
    }
}

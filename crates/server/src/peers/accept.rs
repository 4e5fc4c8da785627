//! Incoming peer connections: accepts them, checks the greeting (`Hello`), and reads frames.

use std::{io::ErrorKind, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use kvraft_base::{DecodeError, Index, MemberId};
use kvraft_net::tls::Stream;
use kvraft_replica::ClaimError;
use tokio::{
    io::BufReader,
    sync::{Notify, Semaphore},
    task::JoinSet,
    time,
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        self, Message,
        error::{CapacityError, ProtocolError},
        handshake::server::{Callback, ErrorResponse, Request, Response},
        http::{HeaderValue, StatusCode, header},
    },
};

use super::{
    CLOSE_TIMEOUT, Net, PeerTls, certificate_check,
    claims::admit_caller,
    connect::{STEP_TIMEOUT_MAX, STEP_TIMEOUT_MIN, Step, StepTimeout},
    frame::{
        ConnectionKind, DESCRIBE_HEADER, FEATURE_PROCESS, FEATURE_REPLACE, FEATURES, Hello,
        HelloError, HelloResponse, LeaseTerms, MESSAGE_SIZE_BYTES_MAX, PROTOCOL, seal, unseal,
    },
    identity::{record_rejected_caller, verify_caller},
    link::Peer,
    pongs::Pongs,
    probe::ask_if_replaced,
    process::ProcessInfo,
    replace::{self, report_later_member},
    roster::Admission,
    timeout_without_progress, web_socket_config, web_socket_config_for,
};
use crate::{
    net::listener::{self, Listener, Port, RejectionLog, Remote},
    observe::logs::hex,
    os::open_files::{open_files_max, peer_handshakes_max},
};

type Socket = WebSocketStream<Stream>;

/// The size of an accepted connection's read buffer. Also the batch limit: the listener processes
/// this many bytes of frames even if more have arrived.
const READ_SIZE_BYTES: usize = 64 << 10;

/// Delay before the delivery of a bulk frame to a full inbox is retried.
const INBOX_RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// The reason why an incoming connection was rejected or closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum AcceptError {
    #[error("{0}")]
    Socket(#[from] tungstenite::Error),
    #[error("{0}")]
    Tls(std::io::Error),
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Timeout(#[from] StepTimeout),
    #[error("closed a slow handshake, because too many are pending")]
    Evicted,
    #[error("closed before the handshake")]
    NoHandshake,
    #[error("served a query")]
    QueryServed,
    #[error("bad frame {number}: {error}")]
    BadFrame { number: u64, error: DecodeError },
    #[error("bad frame {number}: {error}")]
    BadMessage { number: u64, error: tungstenite::Error },
    #[error("peer was unresponsive for {0:?}")]
    Unresponsive(Duration),
    #[error("closed by the peer")]
    Closed,
    #[error("closed by this server")]
    Cancelled,
    #[error("member {member:x} was removed from the cluster at log index {index}")]
    Removed { member: MemberId, index: Index },
    #[error("a process claims to be member {member:x}, but {error}")]
    Claim { member: MemberId, error: ClaimError },
}

/// Accepts connections until the server stops.
pub(super) async fn accept(net: Arc<Net>, ports: Vec<Port>) {
    let mut listener = Listener::new(ports, "peers");
    let handshake_permits = Arc::new(Semaphore::new(peer_handshakes_max(open_files_max())));
    let permit_wanted = Arc::new(Notify::new());
    let rejections = Arc::new(RejectionLog::new("peer"));
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = net.stop.cancelled() => break,
            Some(_) = connections.join_next() => {}
            (stream, address) = listener.accept() => {
                let Ok(permit) = Arc::clone(&handshake_permits).try_acquire_owned() else {
                    tracing::debug!(%address, "too many pending peer handshakes");
                    permit_wanted.notify_waiters();
                    continue;
                };
                net.accepted.notify_waiters();
                let net = Arc::clone(&net);
                let log = Arc::clone(&rejections);
                let permit_wanted = Arc::clone(&permit_wanted);
                connections.spawn(async move {
                    let accepted = tokio::select! {
                        accepted = admit(&net, stream, address) => accepted,
                        () = evicted(&permit_wanted) => Err(AcceptError::Evicted),
                        () = net.stop.cancelled() => return,
                    };
                    drop(permit);
                    match accepted {
                        Ok(accepted) => serve(&net, accepted).await,
                        Err(AcceptError::Tls(error)) => {
                            if error.kind() == ErrorKind::InvalidData {
                                *net.caller_failed_tls_at.lock() = Some(time::Instant::now());
                            }
                            log.log_handshake_error(address, &error);
                        }
                        Err(AcceptError::QueryServed) => {
                            tracing::debug!(%address, "served a query on the peer port");
                        }
                        Err(AcceptError::Socket(error)) if is_port_probe(&error) => {
                            tracing::debug!(%address, "peer disconnected before the handshake");
                        }
                        Err(error) => log.log(address, &error),
                    }
                });
            }
        }
    }
    // Close the port before the connections, so that no peer reconnects in between.
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Returns when a slow handshake must release its permit, so that idle connections cannot use the
/// long timeouts to keep peers out.
async fn evicted(permit_wanted: &Notify) {
    time::sleep(STEP_TIMEOUT_MIN).await;
    permit_wanted.notified().await;
}

/// Whether the connection was closed before the handshake, as a TCP health check does.
fn is_port_probe(error: &tungstenite::Error) -> bool {
    match error {
        tungstenite::Error::Protocol(error) => *error == ProtocolError::HandshakeIncomplete,
        tungstenite::Error::Io(error) => error.kind() == ErrorKind::ConnectionReset,
        _ => false,
    }
}

/// A connection whose greeting was accepted.
struct Connection {
    socket: Socket,
    peer: Arc<Peer>,
    kind: ConnectionKind,
    incarnation: u64,
}

/// Reads the greeting and responds to it. Each step gets the dialer's longest timeout, so that the
/// dialer decides when to give up.
async fn admit(
    net: &Arc<Net>,
    stream: listener::Socket,
    source: Remote,
) -> Result<Connection, AcceptError> {
    let tls = net.config.tls.as_deref();
    let members = net.member_addresses();
    let (socket, hello) = read_hello(tls, stream, source, &members, Some(net)).await?;
    // A greeting to member 0 is a query, which gets one response and opens no peer connection.
    let is_query = hello.to == MemberId::ZERO;
    if is_query && hello.features & FEATURE_REPLACE != 0 {
        let response = replace::respond(net, &hello).await;
        return respond_and_close(socket, &response, AcceptError::QueryServed).await;
    }
    if is_query && hello.features == FEATURE_PROCESS {
        let response = HelloResponse::Process(ProcessInfo::of(net));
        return respond_and_close(socket, &response, AcceptError::QueryServed).await;
    }
    handshake(net, socket, hello, source).await
}

/// Checks the caller, and reads its greeting. `members` are the known members' peer addresses. A
/// running server passes `net`, and first sends its description on request.
pub(super) async fn read_hello(
    tls: Option<&PeerTls>,
    stream: listener::Socket,
    source: Remote,
    members: &[String],
    net: Option<&Net>,
) -> Result<(Socket, Hello), AcceptError> {
    let mut upgrade = Upgrade { can_describe: net.is_some(), ..Upgrade::default() };
    let stream = match tls {
        Some(tls) => {
            let secured = tls.acceptor.accept_with_certificate(stream);
            let secured = Step::Tls.run(STEP_TIMEOUT_MAX, secured).await?;
            let (stream, certificate) = secured.map_err(AcceptError::Tls)?;
            // Only a port without a CA, as with `peer-auto-tls`, gets no certificate.
            if tls.checks_caller_hosts
                && let Some(certificate) = certificate
            {
                let checked = certificate_check::check(&certificate, source, members).await;
                upgrade.rejection = checked.err().map(|rejection| rejection.to_string());
            }
            stream
        }
        None => Stream::open(stream),
    };
    let config = Some(web_socket_config());
    let upgraded = tokio_tungstenite::accept_hdr_async_with_config(stream, &mut upgrade, config);
    let upgraded = Step::Upgrade.run(STEP_TIMEOUT_MAX, upgraded).await;
    if let Some(reason) = upgrade.rejection {
        return Err(AcceptError::Refused(reason));
    }
    let mut socket = upgraded??;
    if let Some(net) = net
        && upgrade.is_described
    {
        send_response(&mut socket, &own_description(net)).await?;
    }
    let first = Step::Greeting.run(STEP_TIMEOUT_MAX, socket.next()).await?;
    // A dialer that wanted only the description closes the connection without a greeting.
    if upgrade.is_described && !matches!(first, Some(Ok(Message::Binary(_)))) {
        return Err(AcceptError::QueryServed);
    }
    let Some(Message::Binary(frame)) = first.transpose()? else {
        return Err(AcceptError::NoHandshake);
    };
    match unseal(0, frame).map_err(HelloError::from).and_then(Hello::decode) {
        Ok(hello) => Ok((socket, hello)),
        Err(error) => refuse(socket, error.to_string()).await,
    }
}

/// Responds to the WebSocket handshake: rejects the caller, or negotiates [`DESCRIBE_HEADER`].
#[derive(Default)]
struct Upgrade {
    /// The reason for rejecting the caller, which it receives with status 403.
    rejection: Option<String>,
    can_describe: bool,
    is_described: bool,
}

impl Callback for &mut Upgrade {
    fn on_request(
        self,
        request: &Request,
        mut response: Response,
    ) -> Result<Response, ErrorResponse> {
        // A browser lets any page open a WebSocket, but always names the page's origin.
        if request.headers().contains_key(header::ORIGIN) {
            let reason =
                "the request has an Origin header, and web pages may not use the peer port";
            self.rejection = Some(reason.to_owned());
        }
        if let Some(reason) = &self.rejection {
            let mut response = ErrorResponse::new(Some(reason.clone()));
            *response.status_mut() = StatusCode::FORBIDDEN;
            response.headers_mut().insert(header::CONTENT_LENGTH, reason.len().into());
            return Err(response);
        }
        self.is_described = self.can_describe && request.headers().contains_key(DESCRIBE_HEADER);
        if self.is_described {
            response.headers_mut().insert(DESCRIBE_HEADER, HeaderValue::from_static("1"));
        }
        Ok(response)
    }
}

/// This server's members and identity, which any caller may read.
fn own_description(net: &Net) -> HelloResponse {
    let introduction = net.roster.read().introduction.clone();
    HelloResponse::Members(introduction, net.identity().map(Box::new))
}

/// Checks a greeting's recipient, the caller's cluster, lease settings and membership, and its
/// claim to act as that member. Sends the first rejection, or else the welcome.
async fn handshake(
    net: &Arc<Net>,
    mut socket: Socket,
    hello: Hello,
    source: Remote,
) -> Result<Connection, AcceptError> {
    report_later_member(net, &hello);
    if is_abandoned(net, &hello) {
        let reason = format!("member {:x} belongs to the abandoned cluster", hello.from);
        return respond_and_close(socket, &HelloResponse::Abandoned, AcceptError::Refused(reason))
            .await;
    }
    if let Err(reason) = check_recipient(net, &hello) {
        record_rejected_caller(net, &hello);
        let refused = refuse(socket, reason).await;
        ask_if_replaced(net, &hello).await;
        return refused;
    }
    if hello.to == MemberId::ZERO {
        return respond_and_close(socket, &own_description(net), AcceptError::QueryServed).await;
    }
    if let Err(reason) = verify_caller(net, &hello).await {
        return refuse(socket, reason).await;
    }
    if let Err(reason) = check_lease_terms(net, &hello) {
        let response = HelloResponse::OtherTerms { reason: reason.clone() };
        return respond_and_close(socket, &response, AcceptError::Refused(reason)).await;
    }
    let peer = match net.admit(&hello) {
        Admission::Welcome(peer) => peer,
        Admission::Removed(index) => {
            let removed = AcceptError::Removed { member: hello.from, index };
            return respond_and_close(socket, &HelloResponse::Removed { index }, removed).await;
        }
        Admission::Refused(reason) => return refuse(socket, reason).await,
    };
    if hello.incarnation == 0 && net.identity().is_some() {
        // `probe_peer` only tests whether this server is alive, and claims nothing.
        let response = HelloResponse::Superseded { incarnation: 0 };
        return respond_and_close(socket, &response, AcceptError::QueryServed).await;
    }
    if let Err(error) = admit_caller(net, &peer, &hello, source).await {
        return reject_claim(socket, peer.id, error).await;
    }
    if !hello.addresses.is_empty() {
        peer.set_advertised_addresses(hello.addresses);
    }
    let incarnation = net.config.incarnation;
    let welcome = HelloResponse::Welcome { protocol: PROTOCOL, incarnation, features: FEATURES };
    send_response(&mut socket, &welcome).await?;
    // Recreate the socket with a higher frame size limit, which only accepted peers get. No
    // buffered input is lost, because a peer sends nothing between its greeting and the response.
    let config = Some(web_socket_config_for(MESSAGE_SIZE_BYTES_MAX));
    let role = tungstenite::protocol::Role::Server;
    let stream = Stream::open(BufReader::with_capacity(READ_SIZE_BYTES, socket.into_inner()));
    let socket = WebSocketStream::from_raw_socket(stream, role, config).await;
    Ok(Connection { socket, peer, kind: hello.kind, incarnation: hello.incarnation })
}

/// Rejects a process that may not act as `member`. A duplicate gets a response that makes it exit.
async fn reject_claim<T>(
    socket: Socket,
    member: MemberId,
    error: ClaimError,
) -> Result<T, AcceptError> {
    let rejection = AcceptError::Claim { member, error };
    let response = match error {
        ClaimError::Duplicate { incarnation } => HelloResponse::Superseded { incarnation },
        _ => HelloResponse::Refused { reason: rejection.to_string() },
    };
    respond_and_close(socket, &response, rejection).await
}

async fn refuse<T>(socket: Socket, reason: String) -> Result<T, AcceptError> {
    let response = HelloResponse::Refused { reason: reason.clone() };
    respond_and_close(socket, &response, AcceptError::Refused(reason)).await
}

/// Sends the reason for closing a connection, then closes it.
async fn respond_and_close<T>(
    mut socket: Socket,
    response: &HelloResponse,
    error: AcceptError,
) -> Result<T, AcceptError> {
    send_response(&mut socket, response).await?;
    // Ignore a failure to close gracefully, because the response has already been sent.
    time::timeout(CLOSE_TIMEOUT, socket.close(None)).await.ok();
    Err(error)
}

pub(super) async fn send_response(
    socket: &mut Socket,
    response: &HelloResponse,
) -> Result<(), AcceptError> {
    let send = socket.send(Message::Binary(seal(0, &response.encode())));
    Ok(Step::Greeting.run(STEP_TIMEOUT_MAX, send).await??)
}

/// Whether the caller is a former member that must exit.
fn is_abandoned(net: &Net, hello: &Hello) -> bool {
    let Some(caller) = &hello.identity else { return false };
    hello.cluster != net.config.cluster
        && hello.to == net.config.me
        && net.events.ends_abandoned_members()
        && net.identity().is_some_and(|own| own.has_abandoned(caller, net.is_removed(hello.from)))
}

/// Checks that a greeting is addressed to this server.
fn check_recipient(net: &Net, hello: &Hello) -> Result<(), String> {
    let config = &net.config;
    if hello.to == MemberId::ZERO {
        return Ok(());
    }
    if hello.cluster != config.cluster {
        return Err(format!(
            "cluster id mismatch: member {:x} belongs to cluster {:x}, but this is cluster {:x}. \
             All initial members need the same token and the same member list. A server that \
             was added later needs an empty directory and `join` \
             (with etcd's flags: --initial-cluster-state=existing)",
            hello.from, hello.cluster, config.cluster
        ));
    }
    if hello.to != config.me {
        return Err(format!("expected member {:x}, but this is member {:x}", hello.to, config.me));
    }
    Ok(())
}

/// Checks that a peer's lease read settings match this server's. The error describes both.
fn check_lease_terms(net: &Net, hello: &Hello) -> Result<(), String> {
    if hello.lease == net.config.lease {
        return Ok(());
    }
    let theirs = LeaseTerms::describe(hello.lease);
    let own = LeaseTerms::describe(net.config.lease);
    let from = hello.from;
    Err(format!("member {from:x} has {theirs}; this server has {own}: the settings must match"))
}

/// Reads frames until the connection ends or the server stops.
async fn serve(net: &Net, accepted: Connection) {
    let Connection { mut socket, peer, kind, incarnation } = accepted;
    let Some((connection, token)) = peer.incoming_up(kind, incarnation) else {
        return; // Another process was accepted meanwhile. The next handshake reports that.
    };
    tracing::debug!(peer = %hex(peer.id), lane = kind.name(), incarnation, "peer connected");
    let reading = process_in_batches(net, read(net, &peer, kind, connection, &mut socket));
    let end = token.run_until_cancelled(reading).await;
    let end = end.unwrap_or(AcceptError::Cancelled);
    if peer.closed.is_cancelled() {
        time::timeout(CLOSE_TIMEOUT, socket.close(None)).await.ok();
    }
    drop(socket);
    peer.incoming_down(kind, connection, matches!(end, AcceptError::Unresponsive(_)));
    let id = peer.id;
    let lane = kind.name();
    if matches!(end, AcceptError::BadFrame { .. } | AcceptError::BadMessage { .. }) {
        peer.counts.lock().bad_frames += 1;
        tracing::warn!(peer = %hex(id), lane, reason = %end, "closed a corrupt peer connection");
    } else {
        tracing::debug!(peer = %hex(id), lane, reason = %end, "incoming peer connection closed");
    }
}

/// Lets the listener process the delivered frames whenever `reading` waits or ends, so that frames
/// that arrive together share one turn.
async fn process_in_batches<T>(net: &Net, reading: impl Future<Output = T>) -> T {
    let mut reading = std::pin::pin!(reading);
    std::future::poll_fn(|context| {
        let polled = reading.as_mut().poll(context);
        net.events.on_batch_end();
        polled
    })
    .await
}

/// Verifies and delivers frames.
async fn read(
    net: &Net,
    peer: &Peer,
    kind: ConnectionKind,
    connection: u64,
    socket: &mut Socket,
) -> AcceptError {
    let timeout = net.config.silence_timeout(kind);
    let moved = socket.get_ref().moved();
    let mut number = 0;
    let mut batch_size_bytes = 0;
    let mut pongs = Pongs::new(&net.config);
    loop {
        let next = async {
            match kind {
                ConnectionKind::Control => socket.next().await,
                ConnectionKind::Bulk => pongs.read(socket).await,
            }
        };
        let Ok(message) = timeout_without_progress(&moved, timeout, next).await else {
            return AcceptError::Unresponsive(timeout);
        };
        match message {
            Some(Ok(Message::Binary(frame))) => {
                number += 1;
                batch_size_bytes += kvraft_base::limits::peer_frame_cost(frame.len());
                match unseal(number, frame) {
                    Ok(payload) => {
                        deliver_with_backpressure(net, peer, kind, connection, payload).await
                    }
                    Err(error) => return AcceptError::BadFrame { number, error },
                }
                if batch_size_bytes >= READ_SIZE_BYTES {
                    batch_size_bytes = 0;
                    net.events.on_batch_end();
                }
            }
            // The library sends the pong during the next read.
            Some(Ok(Message::Ping(_) | Message::Pong(_))) => {}
            Some(Ok(Message::Close(_))) | None => return AcceptError::Closed,
            Some(Ok(Message::Text(_) | Message::Frame(_))) => {
                let error = DecodeError::Unknown { what: "kind of message", value: 1 };
                return AcceptError::BadFrame { number: number + 1, error };
            }
            Some(Err(error)) => return classify_read_error(number + 1, error),
        }
    }
}

/// Delivers a frame to the server. If the inbox is full, the bulk connection stops reading, which
/// applies backpressure to the sender. The control connection drops the frame, because it would be
/// stale by the time there is room.
async fn deliver_with_backpressure(
    net: &Net,
    peer: &Peer,
    kind: ConnectionKind,
    connection: u64,
    payload: Bytes,
) {
    let timeout = net.config.silence_timeout(kind) / 2;
    let deadline = time::Instant::now() + timeout;
    while !peer.deliver(kind, connection, payload.clone()) {
        if kind == ConnectionKind::Control || time::Instant::now() >= deadline {
            return;
        }
        time::sleep(INBOX_RETRY_INTERVAL).await;
    }
}

/// Distinguishes a protocol violation from a broken connection.
fn classify_read_error(number: u64, error: tungstenite::Error) -> AcceptError {
    use tungstenite::Error;
    match error {
        Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => AcceptError::Closed,
        Error::Capacity(CapacityError::MessageTooLong { .. })
        | Error::Protocol(_)
        | Error::Utf8(_)
        | Error::AttackAttempt => AcceptError::BadMessage { number, error },
        other => AcceptError::Socket(other),
    }
}

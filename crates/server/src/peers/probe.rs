//! Queries a server's peer port without becoming its peer: whether it is alive, and what its member
//! list is.
//!
//! Used to check that no member is alive before a cluster is abandoned, that a cluster does not
//! exist before it is founded, and to join through peer addresses. The peer port needs no user
//! login.
//!
//! Invariant: the greeting uses the lowest incarnation and the bulk connection, so it replaces no
//! connection and is invisible to Raft.
//!
//! Limitations of [`probe_peer`]: it has no certificates, so any TLS response counts as the
//! requested member. It also sends no lease read settings, so a rejection for that reason alone
//! counts as alive.

use std::{io::ErrorKind, time::Duration};

use kvraft_base::{ClusterId, Index, MemberId};
use kvraft_net::tls::TlsSettings;
use kvraft_replica::startup::{EtcdData, RestoreReport};
use tokio_tungstenite::tungstenite::{self, http::StatusCode};

use super::{
    Description, Introduction, Net, PeerEvent, PeerTls,
    connect::{STEP_TIMEOUT_MIN, Timeouts, close, exchange_hello, open_described},
    dial::DialError,
    frame::{Hello, HelloError, HelloResponse},
    identity::may_be_foreign_cluster,
};

/// Whether member `to` of `cluster` answers a greeting from member `from` at `address`. `patience`
/// limits each step of the handshake after the name lookup.
pub async fn probe_peer(
    address: &str,
    cluster: ClusterId,
    from: MemberId,
    to: MemberId,
    patience: Duration,
) -> bool {
    match ask(address, None, &Hello::new(cluster, from, to), Timeouts::each(patience)).await {
        // `Superseded`, `Removed` and `OtherTerms` also prove that the member is alive: a server
        // sends them only if the cluster id and member id match.
        Ok(
            HelloResponse::Welcome { .. }
            | HelloResponse::Superseded { .. }
            | HelloResponse::Removed { .. }
            | HelloResponse::OtherTerms { .. },
        ) => true,
        // Without certificates, the probe cannot identify a TLS server. Assume that it is the
        // member, which is safer than abandoning a live cluster.
        Err(DialError::NeedsTls) => true,
        Ok(_) | Err(_) => false,
    }
}

/// Returns the member list of the server whose peer port is `address`, or `None` if it waits to
/// adopt etcd's data.
///
/// # Errors
/// A description of why there was no answer.
pub async fn ask_members(address: &str, tls: &TlsSettings) -> Result<Option<Introduction>, String> {
    match request_members(address, tls).await? {
        HelloResponse::Members(introduction, _) => Ok(Some(introduction)),
        HelloResponse::Restoring(_) => Err("it has no data, and waits to restore a backup".into()),
        HelloResponse::Process(_) => Err("it has no usable data, and waits to join".into()),
        _ => Ok(None),
    }
}

/// Returns the data directory ids that the server whose peer port is `address` has recorded. They
/// distinguish clusters with equal ids. Empty if it does not respond.
pub async fn ask_directories(address: &str, tls: &TlsSettings) -> Vec<u64> {
    match request_members(address, tls).await {
        Ok(HelloResponse::Members(_, Some(peer))) => peer.directories.into_values().collect(),
        _ => Vec::new(),
    }
}

async fn request_members(address: &str, tls: &TlsSettings) -> Result<HelloResponse, String> {
    let tls = tls.is_server_secure().then(|| PeerTls::new(tls)).transpose();
    let tls = tls.map_err(|error| error.to_string())?;
    ask_description(address, tls.as_ref(), STEP_TIMEOUT_MIN)
        .await
        .map_err(|error| error.to_string())
}

/// The server that responds at a peer address.
pub(crate) enum Responder {
    Running(Box<Description>),
    Adopting(Box<EtcdData>),
    Restoring(RestoreReport),
    Etcd,
    /// A server that is paused, has other TLS settings, rejects the hosts in this server's
    /// certificate, or runs an outdated build.
    Unidentified,
    Silent,
}

/// Queries the server at `address`.
pub(crate) async fn identify(address: &str, tls: Option<&PeerTls>) -> Responder {
    match ask_description(address, tls, STEP_TIMEOUT_MIN).await {
        Ok(response @ HelloResponse::Members(..)) => match Description::from_response(response) {
            Some(description) => Responder::Running(Box::new(description)),
            None => Responder::Unidentified,
        },
        Ok(HelloResponse::Adopting(data)) => Responder::Adopting(data),
        Ok(HelloResponse::Restoring(report)) => Responder::Restoring(report),
        // A server that waits to rejoin is no member of any cluster.
        Ok(HelloResponse::Process(_)) => Responder::Silent,
        // etcd's peer port serves HTTP, but not the path of kvraft's WebSocket.
        Err(DialError::Socket(tungstenite::Error::Http(response)))
            if response.status() == StatusCode::NOT_FOUND =>
        {
            Responder::Etcd
        }
        // A proxy in front of a stopped server accepts the connection, and then closes it.
        Err(DialError::Tls(error))
            if matches!(
                error.kind(),
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
            ) =>
        {
            Responder::Silent
        }
        Err(DialError::Timeout(timeout)) if timeout.is_after_connect() => Responder::Unidentified,
        Ok(_)
        | Err(
            DialError::NeedsTls
            | DialError::Tls(_)
            | DialError::Refused(_)
            | DialError::Handshake(HelloError::Outdated),
        ) => Responder::Unidentified,
        Err(_) => Responder::Silent,
    }
}

/// Handles a greeting that is addressed to another member, which may mean that this server was
/// replaced. If this server is an initial member with an empty log, it fetches the sender's member
/// list to check whether it was removed.
pub(super) async fn ask_if_replaced(net: &Net, greeting: &Hello) {
    let config = &net.config;
    if greeting.cluster != config.cluster || !net.events.is_new_founder() {
        return;
    }
    for address in &greeting.addresses {
        let answer = ask_description(address, config.tls.as_deref(), STEP_TIMEOUT_MIN).await;
        let Ok(HelloResponse::Members(introduction, identity)) = answer else { continue };
        let index = introduction.index;
        let is_listed = introduction.list.members.iter().any(|member| member.id == config.me.0);
        // The list at index 0 has not gone through consensus, so it proves no removal.
        let is_removed = index > Index::ZERO && !is_listed;
        if is_removed && !may_be_foreign_cluster(net, identity.as_deref()) {
            net.events.on_event(PeerEvent::Removed { peer: greeting.from, index });
            return;
        }
    }
}

/// Asks a server for its members and its identity, and closes the connection.
pub(super) async fn ask_description(
    address: &str,
    tls: Option<&PeerTls>,
    step_timeout: Duration,
) -> Result<HelloResponse, DialError> {
    let (response, socket) = open_described(address, tls, step_timeout).await?;
    if let Some(socket) = socket {
        close(socket).await;
    }
    Ok(response)
}

/// Sends a greeting, closes the connection, and returns the response.
pub(super) async fn ask(
    address: &str,
    tls: Option<&PeerTls>,
    hello: &Hello,
    timeouts: Timeouts,
) -> Result<HelloResponse, DialError> {
    let (socket, answer) = exchange_hello(address, tls, hello, timeouts).await?;
    close(socket).await;
    Ok(answer)
}

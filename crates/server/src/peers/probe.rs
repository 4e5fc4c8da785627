//! Asking a server on its peer port, without becoming its peer: whether it is there, and who belongs to
//! its cluster.
//!
//! Why: whoever gives a cluster up must know that nobody is there any more, and whoever begins one
//! that it is not there yet. Whoever wants to join may know nothing else of it. The peer port asks
//! for no user.
//!
//! Invariant: the greeting is of the earliest incarnation and on the bulk connection, so that it
//! replaces no connection and tells consensus nothing.
//!
//! What [`probe_peer`] lacks: certificates. Whoever answers in TLS counts as the member that was asked
//! for. It lacks terms for reads by lease, too. It greets as one that has none, and whoever refuses it
//! for that alone is there.

use std::time::Duration;

use kvraft_base::{ClusterId, Index, MemberId};
use kvraft_tls::TlsSettings;
use tokio::time;

use super::{
    HANDSHAKE_MAX, Introduction, Net, PeerEvent, PeerTls,
    dial::{DialError, exchange_hello},
    frame::{Answer, ConnectionKind, FEATURES, Hello, PROTOCOL_MAX, PROTOCOL_MIN},
    identity::is_of_other_cluster,
};

/// Whether the member `to` of `cluster` answers at `address` within `patience` when the member
/// `from` greets it.
pub async fn probe_peer(
    address: &str,
    cluster: ClusterId,
    from: MemberId,
    to: MemberId,
    patience: Duration,
) -> bool {
    let answer = time::timeout(patience, ask(address, None, &hello(cluster, from, to))).await;
    match answer {
        // Whoever tells the later process, the removed member, or other terms for reads by lease,
        // is of this cluster, too, and the member that was asked for.
        Ok(Ok(
            Answer::Welcome { .. }
            | Answer::Superseded { .. }
            | Answer::Removed { .. }
            | Answer::OtherTerms { .. },
        )) => true,
        // Better to take a stranger for a member than to give up a cluster that is alive.
        Ok(Err(DialError::NeedsTls)) => true,
        Ok(Ok(Answer::Refused { .. } | Answer::Members(..)) | Err(_)) | Err(_) => false,
    }
}

/// Who belongs to the cluster of the server that listens for peers at `address`. `None`: it is of an
/// earlier build, which does not say so.
///
/// # Errors
/// Why there is no answer, in words.
pub async fn ask_members(address: &str, tls: &TlsSettings) -> Result<Option<Introduction>, String> {
    let tls = tls.is_server_secure().then(|| PeerTls::new(tls)).transpose();
    let tls = tls.map_err(|error| error.to_string())?;
    let hello = members_request();
    match time::timeout(HANDSHAKE_MAX, ask(address, tls.as_ref(), &hello)).await {
        Ok(Ok(Answer::Members(introduction, _))) => Ok(Some(introduction)),
        Ok(Ok(_)) => Ok(None),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no answer within {HANDSHAKE_MAX:?}")),
    }
}

/// A member has looked for another one at this server's address, which may have replaced it. If
/// this server is about to begin the cluster, it asks that member who belongs to it.
pub(super) async fn ask_if_replaced(net: &Net, greeting: &Hello) {
    let config = &net.config;
    if greeting.cluster != config.cluster || !net.events.is_new_founder() {
        return;
    }
    let question = members_request();
    for address in &greeting.addresses {
        let answer = ask(address, config.tls.as_deref(), &question).await;
        if let Ok(Answer::Members(introduction, identity)) = answer
            && let Introduction { index, list } = &introduction
            && let index = *index
            && Index::ZERO < index
            && list.members.iter().all(|member| member.id != config.me.0)
            && !is_of_other_cluster(net, greeting.from, &introduction, identity)
        {
            net.events.take(PeerEvent::Removed { peer: greeting.from, index });
            return;
        }
    }
}

/// The greeting that asks a server for its members and its identity.
pub(super) fn members_request() -> Hello {
    hello(ClusterId(0), MemberId::ZERO, MemberId::ZERO)
}

fn hello(cluster: ClusterId, from: MemberId, to: MemberId) -> Hello {
    Hello {
        protocol_min: PROTOCOL_MIN,
        protocol_max: PROTOCOL_MAX,
        cluster,
        from,
        to,
        incarnation: 0,
        kind: ConnectionKind::Bulk,
        features: FEATURES,
        addresses: Vec::new(),
        lease: None,
        identity: None,
    }
}

/// The answer to a greeting.
pub(super) async fn ask(
    address: &str,
    tls: Option<&PeerTls>,
    hello: &Hello,
) -> Result<Answer, DialError> {
    let (mut socket, answer) = exchange_hello(address, tls, hello).await?;
    // What there was to know is known.
    drop(socket.close(None).await);
    Ok(answer)
}

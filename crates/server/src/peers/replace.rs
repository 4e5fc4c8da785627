//! Sends and handles requests to replace a member whose server has lost its data.
//!
//! The request is a greeting to member 0 with [`FEATURE_REPLACE`], sent as the member to replace.
//! It needs no user, since peer TLS authenticates servers.

use std::time::Duration;

use kvraft_base::{ClusterId, MemberId};

use super::{
    Introduction, Net, PeerTls,
    connect::{STEP_TIMEOUT_MIN, Timeouts},
    frame::{FEATURE_REPLACE, Hello, HelloResponse},
    probe::ask,
};

/// A request to replace a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplaceRequest<'a> {
    pub(crate) member: MemberId,
    /// The peer addresses of the requesting server.
    pub(crate) addresses: &'a [String],
    /// The incarnation that it reports on its peer port. Release 0.3.1 sends 0.
    pub(crate) incarnation: u64,
}

/// A committed replacement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Replaced {
    /// The id of the new member. No other server receives it.
    pub(crate) member: MemberId,
    /// The members after the change.
    pub(crate) introduction: Introduction,
}

/// Asks the server at `address` to replace a member of `cluster`.
/// `timeout` limits the wait for the response, once the request is sent.
///
/// # Errors
/// The reason for the rejection, or why there was no response. The member may still be replaced.
pub(crate) async fn request_replacement(
    address: &str,
    tls: Option<&PeerTls>,
    cluster: ClusterId,
    request: ReplaceRequest<'_>,
    timeout: Duration,
) -> Result<Replaced, String> {
    let hello = Hello {
        features: FEATURE_REPLACE,
        addresses: request.addresses.to_vec(),
        incarnation: request.incarnation,
        ..Hello::new(cluster, request.member, MemberId::ZERO)
    };
    match ask(address, tls, &hello, Timeouts { step: STEP_TIMEOUT_MIN, response: timeout }).await {
        Ok(HelloResponse::Replaced(replaced)) => Ok(replaced),
        Ok(HelloResponse::Refused { reason }) => Err(reason),
        Ok(_) => Err("it does not replace members".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Handles a request, and returns the response once its outcome is known.
pub(super) async fn respond(net: &Net, hello: &Hello) -> HelloResponse {
    if hello.cluster != net.config.cluster {
        let reason = format!("it belongs to cluster {:x}", net.config.cluster);
        return HelloResponse::Refused { reason };
    }
    let request = ReplaceRequest {
        member: hello.from,
        addresses: &hello.addresses,
        incarnation: hello.incarnation,
    };
    match net.events.replace_member(request).await {
        Ok(replaced) => HelloResponse::Replaced(replaced),
        Err(reason) => HelloResponse::Refused { reason },
    }
}

/// Notifies the listener if this server is an initial member with an empty log, and a peer with
/// data connects that is not in its member list. That peer must have joined this cluster after it
/// was founded, so this server has lost its disk. Also reports such a peer that connects too late.
pub(super) fn report_later_member(net: &Net, hello: &Hello) {
    let Some(caller) = hello.identity.as_ref().filter(|caller| !caller.is_empty) else { return };
    let Some(own) = net.events.identity() else { return };
    if hello.cluster != net.config.cluster || own.members.contains(&hello.from) {
        return;
    }
    if net.events.is_new_founder() {
        net.events.on_later_member(hello.from);
    } else if own.is_lost_member_of(caller) {
        net.events.on_second_cluster(hello.from);
    }
}

//! Exchanges and checks [`PeerIdentity`], to reject peers of another cluster with the same ids.

use std::time::Duration;

use futures::{StreamExt, stream::FuturesUnordered};
use kvraft_base::{ClusterId, MemberId};
use kvraft_replica::{Contact, Mismatch, PeerIdentity, Verdict};

use super::{
    Introduction, Net, PeerTls,
    connect::{STEP_TIMEOUT_MIN, open_described},
    dial::{DialError, Socket},
    frame::{Hello, HelloResponse},
    probe::ask_description,
};

/// A server's response to a member list request.
pub(crate) struct Description {
    pub(crate) cluster: ClusterId,
    pub(crate) identity: PeerIdentity,
    pub(crate) introduction: Introduction,
}

impl Description {
    /// Returns `None` for the response of a server that is waiting or stopping.
    pub(super) fn from_response(response: HelloResponse) -> Option<Self> {
        let HelloResponse::Members(introduction, Some(identity)) = response else { return None };
        let cluster = ClusterId(introduction.list.header.map_or(0, |header| header.cluster_id));
        Some(Self { cluster, identity: *identity, introduction })
    }

    pub(super) fn has_ids(&self, cluster: ClusterId, member: MemberId) -> bool {
        self.cluster == cluster && self.identity.member == member
    }
}

/// Fetches the identity of the server at `address`, if that is running.
pub(super) async fn describe(
    address: &str,
    tls: Option<&PeerTls>,
    step_timeout: Duration,
) -> Result<Option<Description>, DialError> {
    ask_description(address, tls, step_timeout).await.map(Description::from_response)
}

/// The text of a rejection, for the logs of both servers.
fn rejection(mismatch: Mismatch) -> String {
    format!("the peer belongs to another cluster with the same ids: {mismatch}")
}

/// A server that has passed [`check_callee`].
#[derive(Default)]
pub(super) struct Callee {
    /// Its incarnation, if it has described itself as the expected member.
    pub(super) incarnation: Option<u64>,
    /// Its cluster id, if that is not this server's.
    pub(super) other_cluster: Option<ClusterId>,
    /// The connection on which it was checked, if that still accepts a greeting.
    pub(super) socket: Option<Socket>,
}

/// Checks the identity of the server at `address` before sending it a greeting.
pub(super) async fn check_callee(
    net: &Net,
    member: MemberId,
    address: &str,
    step_timeout: Duration,
) -> Result<Callee, DialError> {
    let Some(own) = net.events.identity() else { return Ok(Callee::default()) };
    let (response, socket) =
        open_described(address, net.config.tls.as_deref(), step_timeout).await?;
    // Check only a server with the expected cluster id and member id. Any other server rejects the
    // handshake itself, and logs the reason.
    let has_same_ids = |it: &Description| it.has_ids(net.config.cluster, member);
    let described = Description::from_response(response);
    let other_cluster =
        described.as_ref().map(|it| it.cluster).filter(|id| *id != net.config.cluster);
    let Some(callee) = described.filter(has_same_ids) else {
        return Ok(Callee { incarnation: None, other_cluster, socket });
    };
    match own.check(&callee.identity, Contact::Dialed) {
        Verdict::Reject(mismatch) => {
            Err(DialError::OtherCluster { cluster: callee.cluster, reason: rejection(mismatch) })
        }
        Verdict::Accept | Verdict::Unverified => {
            net.record_reported_members(callee.introduction);
            Ok(Callee { incarnation: Some(callee.identity.incarnation), other_cluster, socket })
        }
    }
}

/// Whether a member list that omits this server may come from another cluster.
pub(super) fn may_be_foreign_cluster(net: &Net, identity: Option<&PeerIdentity>) -> bool {
    let Some(own) = net.events.identity() else { return false };
    identity.is_none_or(|peer| matches!(own.check(peer, Contact::Inbound), Verdict::Reject(_)))
}

/// Remembers the sender of `hello` if it has another cluster id, so that it can be queried later. A
/// new server that lists only itself as a member has no other way to find an existing cluster.
pub(super) fn record_rejected_caller(net: &Net, hello: &Hello) {
    if hello.cluster != net.config.cluster {
        *net.rejected_caller.lock() = Some((hello.from, hello.addresses.clone()));
    }
}

/// Verifies that the sender of `hello` belongs to this cluster, or returns the reason for refusing.
pub(super) async fn verify_caller(net: &Net, hello: &Hello) -> Result<(), String> {
    match check_caller(net, hello).await {
        Verdict::Accept => Ok(()),
        // The handshake continues only to report the removal to the caller.
        Verdict::Unverified if net.is_removed(hello.from) => Ok(()),
        Verdict::Unverified => Err(format!(
            "cannot verify that member {:x} belongs to this cluster: member {:x} does not know its \
             data directory, and cannot reach it at a listed peer address",
            hello.from, hello.to
        )),
        Verdict::Reject(mismatch) => Err(rejection(mismatch)),
    }
}

/// Checks the sender of `hello`, and dials it back if that is necessary.
async fn check_caller(net: &Net, hello: &Hello) -> Verdict {
    let Some(own) = net.events.identity() else { return Verdict::Accept };
    let known = net.peer(hello.from).map(|peer| peer.known_addresses()).unwrap_or_default();
    let Some(caller) = &hello.identity else {
        // `probe_peer` only tests whether this server is alive, and sends no frames.
        return if hello.incarnation == 0 { Verdict::Accept } else { Verdict::Unverified };
    };
    let verdict = own.check(caller, Contact::Inbound);
    if verdict != Verdict::Unverified {
        return verdict;
    }
    let tls = net.config.tls.as_deref();
    let mut answers: FuturesUnordered<_> =
        known.iter().map(|address| describe(address, tls, STEP_TIMEOUT_MIN)).collect();
    while let Some(answer) = answers.next().await {
        let Ok(Some(answer)) = answer else { continue };
        let verdict = own.confirm(caller, &answer.identity);
        if verdict != Verdict::Unverified {
            return verdict;
        }
    }
    Verdict::Unverified
}

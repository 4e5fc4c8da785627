//! Exchanges and checks [`PeerIdentity`], to reject peers of another cluster with the same ids.
//!
//! Older builds send no identity, so their member list is checked instead.

use std::time::Duration;

use futures::{StreamExt, stream::FuturesUnordered};
use kvraft_base::{ClusterId, Index, MemberId};
use kvraft_replica::{Contact, Mismatch, PeerIdentity, Verdict};

use super::{
    Introduction, Net, PeerTls,
    connect::{STEP_TIMEOUT_MIN, open_described},
    dial::{DialError, Socket},
    frame::{Hello, HelloResponse},
    probe::ask_description,
};

/// Timeout for querying the addresses in the greeting of a build without a `PeerIdentity`. That
/// build abandons its handshake after 2 s, which leaves 1 s to query the known addresses.
const OLDER_CALLER_TIMEOUT: Duration = Duration::from_secs(1);

/// A server's response to a member list request.
pub(crate) struct Description {
    pub(crate) cluster: ClusterId,
    pub(crate) identity: PeerIdentity,
    pub(crate) introduction: Introduction,
}

impl Description {
    pub(super) fn has_ids(&self, cluster: ClusterId, member: MemberId) -> bool {
        self.cluster == cluster && self.identity.member == member
    }
}

/// Fetches the identity of the server at `address`, which is expected to be `member`. Returns
/// `None` if its build is too old to serve a member list.
pub(super) async fn describe(
    address: &str,
    member: MemberId,
    tls: Option<&PeerTls>,
    step_timeout: Duration,
) -> Result<Option<Description>, DialError> {
    let response = ask_description(address, tls, step_timeout).await?;
    Ok(description_in(member, response))
}

fn description_in(member: MemberId, response: HelloResponse) -> Option<Description> {
    let HelloResponse::Members(introduction, identity) = response else { return None };
    Some(description(member, introduction, identity))
}

pub(super) fn description(
    member: MemberId,
    introduction: Introduction,
    identity: Option<Box<PeerIdentity>>,
) -> Description {
    let cluster = ClusterId(introduction.list.header.map_or(0, |header| header.cluster_id));
    let identity = identity.map_or_else(|| identity_from_list(member, &introduction), |it| *it);
    Description { cluster, identity, introduction }
}

/// Derives a partial identity from the member list of an older build, which sends none.
fn identity_from_list(
    member: MemberId,
    Introduction { index, list }: &Introduction,
) -> PeerIdentity {
    // At index 0, the list is the server's initial membership. A server that joined lists itself as
    // a learner, so a list without learners comes from an initial member.
    let is_founder = *index == Index::ZERO && list.members.iter().all(|it| !it.is_learner);
    let mut identity = PeerIdentity { member, is_founder, ..PeerIdentity::default() };
    for listed in &list.members {
        identity.members.insert(MemberId(listed.id));
        identity.add_addresses(MemberId(listed.id), listed.peer_ur_ls.clone());
    }
    identity
}

/// The text of a rejection, for the logs of both servers.
fn rejection(mismatch: Mismatch) -> String {
    format!("the peer belongs to another cluster with the same ids: {mismatch}")
}

/// A server that has passed [`check_callee`].
#[derive(Default)]
pub(super) struct Callee {
    /// Its incarnation, unless its build omits it.
    pub(super) incarnation: Option<u64>,
    /// Its cluster id, if that is not this server's.
    pub(super) other_cluster: Option<ClusterId>,
    /// The connection on which it was checked, if that still accepts a greeting.
    pub(super) socket: Option<Socket>,
}

/// Checks the identity of the server at `address` before sending it a greeting. An older build in
/// another cluster with the same ids would otherwise accept this server as its own member.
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
    let described = description_in(member, response);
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
            Ok(Callee { incarnation: callee.identity.incarnation, other_cluster, socket })
        }
    }
}

/// Whether a member list that omits this server comes from another cluster.
pub(super) fn is_foreign_cluster(
    net: &Net,
    member: MemberId,
    introduction: &Introduction,
    identity: Option<Box<PeerIdentity>>,
) -> bool {
    let identity = identity.map_or_else(|| identity_from_list(member, introduction), |it| *it);
    let verdict = net.events.identity().map(|own| own.check(&identity, Contact::Inbound));
    matches!(verdict, Some(Verdict::Reject(_)))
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
        return check_older_caller(net, hello, &own, &known).await;
    };
    let verdict = own.check(caller, Contact::Inbound);
    if verdict != Verdict::Unverified {
        return verdict;
    }
    let tls = net.config.tls.as_deref();
    let mut answers: FuturesUnordered<_> =
        known.iter().map(|address| describe(address, hello.from, tls, STEP_TIMEOUT_MIN)).collect();
    while let Some(answer) = answers.next().await {
        let Ok(Some(answer)) = answer else { continue };
        let verdict = own.confirm(caller, &answer.identity);
        if verdict != Verdict::Unverified {
            return verdict;
        }
    }
    Verdict::Unverified
}

/// Checks a connecting peer whose build is too old to send a `PeerIdentity`, by fetching its member
/// list. The addresses in its `Hello` are tried first, because if the peer is from another cluster,
/// the `known` addresses would reach this cluster's member with the same id instead.
async fn check_older_caller(
    net: &Net,
    hello: &Hello,
    own: &PeerIdentity,
    known: &[String],
) -> Verdict {
    // `probe_peer` only tests whether this server is alive, and sends no frames.
    if hello.incarnation == 0 {
        return Verdict::Accept;
    }
    let tls = net.config.tls.as_deref();
    for addresses in [&hello.addresses[..], known] {
        let mut answers: FuturesUnordered<_> = addresses
            .iter()
            .map(|address| describe(address, hello.from, tls, STEP_TIMEOUT_MIN))
            .map(|described| tokio::time::timeout(OLDER_CALLER_TIMEOUT, described))
            .collect();
        while let Some(answer) = answers.next().await {
            let Ok(answer) = answer else { continue };
            match answer {
                // That build serves no member list, so there is nothing to check.
                Ok(None) => return Verdict::Accept,
                Ok(Some(caller))
                    if caller.has_ids(hello.cluster, hello.from)
                        && caller.identity.is_list_only() =>
                {
                    return own.check(&caller.identity, Contact::Inbound);
                }
                Ok(Some(_)) | Err(_) => {}
            }
        }
    }
    Verdict::Unverified
}

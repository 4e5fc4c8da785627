//! Probes a member's addresses, for the [`Arbiter`](kvraft_replica::Arbiter) that decides which
//! process acts as the member.

use std::time::Duration;

use futures::{StreamExt, stream::FuturesOrdered};
use kvraft_base::MemberId;
use kvraft_replica::{Claim, ClaimError, Contact, Occupant, Verdict};
use tokio::time;

use super::{
    Net,
    connect::STEP_TIMEOUT_MIN,
    dial::DialError,
    frame::Hello,
    identity::{Description, describe},
    link::Peer,
    source_address,
};
use crate::net::listener::Remote;

/// Decides on the process that has sent `hello` from `source`.
pub(super) async fn admit_caller(
    net: &Net,
    peer: &Peer,
    hello: &Hello,
    source: Remote,
) -> Result<(), ClaimError> {
    let probes = tokio::select! {
        biased;
        // This server's own dial may reach the process before the probes do.
        () = peer.held_by(hello.incarnation) => return Ok(()),
        probes = probe_caller(net, peer, hello, source) => probes,
    };
    peer.decide(&Claim {
        incarnation: hello.incarnation,
        is_standalone: hello.identity.as_ref().is_some_and(|it| it.is_standalone),
        listed: &peer.known_addresses(),
        probes: &probes,
        is_holder_connected: peer.is_holder_connected(),
    })
}

/// Probes the member's addresses. If no process responds there, its name may be stale.
async fn probe_caller(
    net: &Net,
    peer: &Peer,
    hello: &Hello,
    source: Remote,
) -> Vec<(String, Occupant)> {
    let addresses = peer.addresses_to_probe(&hello.addresses);
    // A transport without an identity cannot probe, so it assumes the first address.
    if net.identity().is_none() {
        let address = addresses.into_iter().next().unwrap_or_default();
        return vec![(address, Occupant::Process(hello.incarnation))];
    }
    let mut probes = probe_in_order(net, peer.id, addresses, STEP_TIMEOUT_MIN).await;
    if probes.iter().all(|(_, occupant)| *occupant == Occupant::Absent) {
        let addresses = source_address::candidates(&hello.addresses, source);
        probes.extend(probe_in_order(net, peer.id, addresses, STEP_TIMEOUT_MIN).await);
    }
    probes
}

/// Decides on the process that this server has reached at `address`.
pub(super) async fn admit_callee(
    net: &Net,
    peer: &Peer,
    address: &str,
    incarnation: u64,
    step_timeout: Duration,
) -> Result<(), ClaimError> {
    let mut probes = Vec::new();
    // A process at an address that is listed before this one takes precedence.
    if !peer.is_held_by(incarnation) {
        let earlier = peer.addresses_to_probe(&[]).into_iter().take_while(|it| it != address);
        probes = probe_in_order(net, peer.id, earlier.collect(), step_timeout).await;
    }
    probes.push((address.to_owned(), Occupant::Process(incarnation)));
    peer.decide(&Claim {
        incarnation,
        // This server dials an unlisted address only after it has accepted a process there.
        is_standalone: false,
        listed: &peer.known_addresses(),
        probes: &probes,
        is_holder_connected: peer.is_holder_connected(),
    })
}

/// Probes `addresses` concurrently, and returns the results in order, up to the first process. A
/// transport without an identity probes nothing, since it could not recognize its cluster.
async fn probe_in_order(
    net: &Net,
    member: MemberId,
    addresses: Vec<String>,
    step_timeout: Duration,
) -> Vec<(String, Occupant)> {
    let Some(own) = &net.identity() else { return Vec::new() };
    let probe = |address: String| async move {
        let described = describe(&address, net.config.tls.as_deref(), step_timeout);
        let is_member = |it: &Description| {
            it.has_ids(net.config.cluster, member)
                && !matches!(own.check(&it.identity, Contact::Dialed), Verdict::Reject(_))
        };
        // A slow name lookup must not outlast the caller's timeout for its greeting.
        let occupant = match time::timeout(step_timeout * 4, described).await {
            Ok(Ok(Some(it))) if is_member(&it) => Occupant::Process(it.identity.incarnation),
            Ok(Err(DialError::Timeout(timeout))) if timeout.is_after_connect() => {
                Occupant::Unresponsive
            }
            Ok(_) | Err(_) => Occupant::Absent,
        };
        (address, occupant)
    };
    let mut pending: FuturesOrdered<_> = addresses.into_iter().map(probe).collect();
    let mut probes = Vec::new();
    while let Some((address, occupant)) = pending.next().await {
        probes.push((address, occupant));
        if matches!(occupant, Occupant::Process(_)) {
            break;
        }
    }
    probes
}

//! Publishes this member's name and addresses to the cluster, as [`Announcer`] decides.
//!
//! A member that would have no client address gets a default, because etcd's clients replace their
//! endpoints with the advertised ones.

use std::{net::SocketAddr, sync::Arc};

use kvraft_base::{Address, MemberId, MemberInfo};
use kvraft_replica::{ClientRequest, Outcome, policy::Announcer};

use crate::{
    config::{default_client_address, is_local_address},
    runtime::{driver::Driver, status_cache::StatusCache},
};

/// Runs until the server stops. `bound` is the main client address with its actual port.
pub(crate) async fn announce(
    driver: Arc<Driver>,
    status_cache: Arc<StatusCache>,
    me: MemberId,
    own: MemberInfo,
    bound: SocketAddr,
) {
    let mut leader_known = status_cache.leader_known();
    let mut members = status_cache.members();
    let mut announcer = Announcer::new(me, is_local_address);
    loop {
        let membership = members.borrow_and_update().in_force().clone();
        let own = with_client_address(&own, membership.members.info(me), bound);
        let has_leader = *leader_known.borrow_and_update();
        match announcer.next(&membership, &own) {
            Some((_, at)) if driver.now() < at => driver.sleep_until(at).await,
            Some((change, _)) if has_leader => {
                let outcome = driver.ask(|_| ClientRequest::ChangeMembers(vec![change])).await;
                let committed = match &outcome {
                    Some(Outcome::Changed(Ok(membership))) => Some(membership.index),
                    _ => None,
                };
                announcer.on_outcome(driver.now(), committed);
                if committed.is_none() {
                    tracing::debug!(?outcome, "failed to publish this member's name and addresses");
                }
            }
            // There is nothing to publish, or no leader to accept it.
            _ => {
                let changed = tokio::select! {
                    changed = leader_known.changed() => changed,
                    changed = members.changed() => changed,
                };
                if changed.is_err() {
                    return;
                }
            }
        }
    }
}

/// Adds the default client address to `own` if none is configured. If the server listens on a
/// wildcard address, the default is guessed from its peer address. A guess is used only if the
/// cluster knows no client address for this member other than earlier guesses.
fn with_client_address(
    own: &MemberInfo,
    known: Option<&MemberInfo>,
    bound: SocketAddr,
) -> MemberInfo {
    let mut own = own.clone();
    let Some(known) = known else { return own };
    if !own.client_addresses.is_empty() || bound.port() == 0 {
        return own;
    }
    if !bound.ip().is_unspecified() {
        own.client_addresses.push(bound.to_string());
        return own;
    }
    let is_guess = |address: &String| {
        let Some((_, port)) = Address::new(address).host_and_port() else { return false };
        // A guess has the host of the peer address, or else `localhost`.
        *address == default_client_address(&known.peer_addresses, port)
            || *address == default_client_address(&[], port)
    };
    if known.client_addresses.iter().all(is_guess) {
        own.client_addresses.push(default_client_address(&known.peer_addresses, bound.port()));
    }
    own
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(name: &str, peer: &str, client: &str) -> MemberInfo {
        let list = |text: &str| match text {
            "" => Vec::new(),
            text => vec![text.to_owned()],
        };
        MemberInfo {
            name: name.to_owned(),
            peer_addresses: list(peer),
            client_addresses: list(client),
        }
    }

    #[test]
    fn member_without_a_client_address_gets_a_default() {
        for (peer, client, bound, expected) in [
            ("0.0.0.0:2380", "", "0.0.0.0:2379", "localhost:2379"),
            ("b:2380", "", "[::]:2379", "b:2379"),
            ("b:2380", "localhost:2379", "0.0.0.0:2379", "b:2379"),
            ("b:2380", "b:2389", "0.0.0.0:2379", "b:2379"),
            ("b:2380", "public:443", "0.0.0.0:2379", ""),
            ("b:2380", "127.0.0.1:40000", "127.0.0.1:40001", "127.0.0.1:40001"),
        ] {
            let known = info("b", peer, client);
            let bound = bound.parse().unwrap();
            let own = with_client_address(&info("b", "", ""), Some(&known), bound);
            assert_eq!(own, info("b", "", expected), "{known:?}");
            let configured = info("b", "", "c:1");
            assert_eq!(with_client_address(&configured, Some(&known), bound), configured);
        }
    }
}

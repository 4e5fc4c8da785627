//! A server tells the cluster how it is called and where it serves clients.
//!
//! Why: whoever added it knows only where it listens for peers, and whoever asks any member for the
//! list wants to find all of them.
//!
//! Invariants:
//! - only this server's own name and client addresses are changed, and a peer address that nobody
//!   has told, or at which no other machine could ever reach it: a cluster of one may have begun on
//!   loopback. Otherwise, whoever administers the cluster says where peers dial it;
//! - nothing is asked for that is so already, and only what differs is: this server may know the
//!   rest as it was long ago. The one exception is a cluster in which client addresses are missing:
//!   it may have begun with lists that name no clients but each server's own, so that what this
//!   server sees in its own is news to the others. Then it is told once.
//!
//! Without a name or an address in the configuration, the cluster keeps the last one. A member that
//! would have no client address gets a default, because etcd's clients replace their endpoints with
//! the advertised ones.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use kvraft_base::{MemberId, MemberInfo};
use kvraft_raft::{Change, InfoUpdate, Membership};
use kvraft_replica::{ClientRequest, Outcome};
use tokio::sync::watch;

use crate::{
    config::{default_client_address, is_of_this_machine},
    runtime::{board::Board, driver::Driver},
};

/// Delay after a rejection, which occurs during another change or just after an election.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Runs until the server stops. `bound` is the main client address with its actual port.
pub(crate) async fn announce(
    driver: Arc<Driver>,
    board: Arc<Board>,
    me: MemberId,
    own: MemberInfo,
    bound: SocketAddr,
    mut stopping: watch::Receiver<bool>,
) {
    tokio::select! {
        _ = stopping.wait_for(|stop| *stop) => {}
        () = keep_announced(&driver, &board, me, &own, bound) => {}
    }
}

async fn keep_announced(
    driver: &Driver,
    board: &Board,
    me: MemberId,
    own: &MemberInfo,
    bound: SocketAddr,
) {
    let (mut led, mut members) = (board.led(), board.members());
    let mut has_told = false;
    loop {
        let membership = members.borrow_and_update().in_force().clone();
        let own = with_client_address(own, membership.members.info(me), bound);
        let update = update_to_announce(&membership, me, &own, has_told);
        let is_led = *led.borrow_and_update();
        match update {
            Some(info) if is_led => {
                let change = Change::Update { id: me, info };
                let outcome = driver.ask(|_| ClientRequest::ChangeMembers(vec![change])).await;
                if matches!(outcome, Some(Outcome::Changed(Ok(_)))) {
                    has_told = true;
                } else {
                    tracing::debug!("could not tell the cluster of this server: {outcome:?}");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
            _ => {
                let changed = tokio::select! {
                    changed = led.changed() => changed,
                    changed = members.changed() => changed,
                };
                if changed.is_err() {
                    return;
                }
            }
        }
    }
}

/// Adds the default client address to `own` if none is configured. The default for a wildcard is
/// a guess, so it replaces only an earlier guess and never an address that was once configured.
fn with_client_address(
    own: &MemberInfo,
    known: Option<&MemberInfo>,
    bound: SocketAddr,
) -> MemberInfo {
    let mut own = own.clone();
    let Some(known) = known.filter(|_| own.client_addresses.is_empty() && bound.port() != 0) else {
        return own;
    };
    if !bound.ip().is_unspecified() {
        own.client_addresses.push(bound.to_string());
        return own;
    }
    let is_guess = |address: &String| {
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let guesses =
            |port| [&known.peer_addresses[..], &[]].map(|it| default_client_address(it, port));
        port.is_some_and(|port| guesses(port).contains(address))
    };
    if known.client_addresses.iter().all(is_guess) {
        own.client_addresses.push(default_client_address(&known.peer_addresses, bound.port()));
    }
    own
}

/// Returns the update to publish if the cluster's record of this server differs, or if it may
/// differ on other servers and `has_told` is false.
fn update_to_announce(
    membership: &Membership,
    me: MemberId,
    own: &MemberInfo,
    has_told: bool,
) -> Option<InfoUpdate> {
    let members = &membership.members;
    if !members.contains(me) {
        return None;
    }
    let has_clients = |id| members.info(id).is_some_and(|info| !info.client_addresses.is_empty());
    let is_shared = has_told || members.ids().into_iter().all(has_clients);
    let known = members.info(me).cloned().unwrap_or_default();
    let name = if !own.name.is_empty() {
        own.name.clone()
    } else if known.name.is_empty() {
        format!("server-{me}")
    } else {
        known.name.clone()
    };
    let (clients, peers) = (&own.client_addresses, &own.peer_addresses);
    let tell_clients = !clients.is_empty() && (!is_shared || *clients != known.client_addresses);
    let tell_peers = !peers.is_empty() && known.peer_addresses.is_empty();
    let is_out_of_reach = !known.peer_addresses.is_empty()
        && known.peer_addresses.iter().all(|it| is_of_this_machine(it))
        && peers.iter().any(|it| !is_of_this_machine(it));
    // `kvraft restore` without --initial-cluster lists its only member at the default address.
    let is_placeholder = members.ids().len() == 1
        && known.peer_addresses == ["127.0.0.1:2380"]
        && !peers.is_empty()
        && *peers != known.peer_addresses;
    let update = InfoUpdate {
        name: (name != known.name).then_some(name),
        peer_addresses: (is_out_of_reach || is_placeholder).then(|| peers.clone()),
        client_addresses: tell_clients.then(|| clients.clone()),
        peer_addresses_if_none: tell_peers.then(|| peers.clone()),
    };
    let mut info = known.clone();
    update.apply(&mut info);
    ((tell_clients || info != known) && info.fits()).then_some(update)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kvraft_base::{Index, MemberId, MemberInfo, MembersDraft};
    use kvraft_raft::{InfoUpdate, Membership};

    use super::{update_to_announce, with_client_address};

    const ME: MemberId = MemberId(2);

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

    /// A membership that has `info` for this server.
    fn known(info: MemberInfo) -> Membership {
        let draft = MembersDraft {
            voters: [MemberId(1), ME].into(),
            id_max: ME,
            infos: [(ME, info)].into(),
            ..MembersDraft::default()
        };
        let members = Arc::new(draft.finish().unwrap());
        Membership { index: Index(5), members, committed: true }
    }

    /// The server sets its name and client addresses, but its peer address only if none is set.
    #[test]
    fn only_what_differs_is_announced() {
        let own = info("b", "b:2380", "b:2379");
        let on_loopback = info("b", "127.0.0.1:2380", "b:2379");
        let unnamed = info("", "b:2380", "");
        let update = |name: &str, peer: &str, client: &str| {
            let told = info(name, peer, client);
            Some(InfoUpdate {
                name: Some(told.name).filter(|name| !name.is_empty()),
                peer_addresses: None,
                client_addresses: Some(told.client_addresses).filter(|list| !list.is_empty()),
                peer_addresses_if_none: Some(told.peer_addresses).filter(|list| !list.is_empty()),
            })
        };
        let peer_addresses = Some(own.peer_addresses.clone());
        let moved = Some(InfoUpdate { peer_addresses, ..InfoUpdate::default() });
        let others =
            MembersDraft { voters: [MemberId(1)].into(), id_max: ME, ..MembersDraft::default() };
        let members = Arc::new(others.finish().unwrap());
        let removed = Membership { members, ..known(MemberInfo::default()) };
        let cases = [
            ("all is known", known(own.clone()), &own, None),
            (
                "only a peer address is known",
                known(info("", "x:1", "")),
                &own,
                update("b", "", "b:2379"),
            ),
            (
                "clients are told elsewhere",
                known(info("b", "x:1", "y:2")),
                &own,
                update("", "", "b:2379"),
            ),
            ("nothing is known", known(info("", "", "")), &own, update("b", "b:2380", "b:2379")),
            ("nobody else could ever reach it", known(on_loopback.clone()), &own, moved),
            ("nobody else could reach its own", known(own.clone()), &on_loopback, None),
            ("it has nothing to tell", known(own.clone()), &unnamed, None),
            (
                "nobody has named it",
                known(info("", "x:1", "y:2")),
                &unnamed,
                update("server-2", "", ""),
            ),
            ("it is no member", removed, &own, None),
        ];
        for (what, known, own, update) in cases {
            assert_eq!(update_to_announce(&known, ME, own, true), update, "{what}");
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
            let (known, bound) = (info("b", peer, client), bound.parse().unwrap());
            let own = with_client_address(&info("b", "", ""), Some(&known), bound);
            assert_eq!(own, info("b", "", expected), "{known:?}");
            let configured = info("b", "", "c:1");
            assert_eq!(with_client_address(&configured, Some(&known), bound), configured);
        }
    }

    /// If any member's client address is missing, the other servers may lack this server's too.
    #[test]
    fn what_others_may_lack_is_told_once() {
        let own = info("b", "b:2380", "b:2379");
        let client_addresses = Some(own.client_addresses.clone());
        let told = Some(InfoUpdate { client_addresses, ..InfoUpdate::default() });
        let membership = known(own.clone());
        assert_eq!(update_to_announce(&membership, ME, &own, false), told);
        assert_eq!(update_to_announce(&membership, ME, &own, true), None);
        let mut draft = membership.members.draft();
        draft.infos.insert(MemberId(1), info("a", "a:2380", "a:2379"));
        let complete = Membership { members: Arc::new(draft.finish().unwrap()), ..membership };
        assert_eq!(update_to_announce(&complete, ME, &own, false), None);
    }
}

//! Publishes a server's name and client addresses in the membership.
//!
//! The operator who adds a member supplies only its peer addresses, but the member list of every
//! server must show all client addresses.
//!
//! Invariants:
//! - a server changes only its own name and client addresses. It sets its peer addresses only if
//!   they are missing or unreachable from other machines, as in a cluster of one that started on
//!   loopback. Otherwise the operator decides on them;
//! - an update holds only the fields that differ, because the server's view of the other fields may
//!   be stale. As an exception, if any member's client addresses are missing, each server publishes
//!   its own once, because each initial member may know only its own client addresses;
//! - after a committed update, a server waits until its own configuration includes that update.
//!
//! If the server's configuration omits its name or an address, the last published one is kept.

use std::time::Duration;

use kvraft_base::{Index, Instant, MemberId, MemberInfo, Members};
use kvraft_raft::{Change, InfoUpdate, Membership};

/// Delay after a rejection, which occurs during another change or just after an election.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Decides what a server announces, and when. At most one announcement may be in flight.
#[derive(Debug)]
pub struct Announcer {
    me: MemberId,
    is_local: fn(&str) -> bool,
    /// The index of the last committed announcement.
    announced: Option<Index>,
    retry_at: Instant,
}

impl Announcer {
    /// Creates an announcer. `is_local` returns whether other machines cannot reach an address.
    #[must_use]
    pub fn new(me: MemberId, is_local: fn(&str) -> bool) -> Self {
        Self { me, is_local, announced: None, retry_at: Instant::ZERO }
    }

    /// Returns the announcement to submit once a leader is known, if one is needed, and the
    /// earliest time to submit it.
    #[must_use]
    pub fn next(&self, in_force: &Membership, own: &MemberInfo) -> Option<(Change, Instant)> {
        // A lagging follower would otherwise repeat its update once per round trip.
        if self.announced.is_some_and(|index| in_force.index < index) {
            return None;
        }
        let info = update_to_announce(self, &in_force.members, own)?;
        Some((Change::Update { id: self.me, info }, self.retry_at))
    }

    /// Records the outcome of an announcement: its index if it was committed.
    pub fn on_outcome(&mut self, now: Instant, committed: Option<Index>) {
        match committed {
            Some(_) => self.announced = committed,
            None => self.retry_at = now + RETRY_INTERVAL,
        }
    }
}

/// Returns an update if this server's entry in `members` differs from `own`, or if other servers
/// may lack its client addresses.
fn update_to_announce(it: &Announcer, members: &Members, own: &MemberInfo) -> Option<InfoUpdate> {
    let Announcer { me, is_local, announced, .. } = *it;
    if !members.contains(me) {
        return None;
    }
    let has_clients = |id| members.info(id).is_some_and(|info| !info.client_addresses.is_empty());
    let is_shared = announced.is_some() || members.ids().into_iter().all(has_clients);
    let known = members.info(me).cloned().unwrap_or_default();
    let name = if !own.name.is_empty() {
        own.name.clone()
    } else if known.name.is_empty() {
        format!("server-{me}")
    } else {
        known.name.clone()
    };
    let clients = &own.client_addresses;
    let peers = &own.peer_addresses;
    let sets_clients = !clients.is_empty() && (!is_shared || *clients != known.client_addresses);
    let sets_peers = !peers.is_empty() && known.peer_addresses.is_empty();
    // Other hosts cannot dial a local address, so a public one may replace it.
    let is_out_of_reach = !known.peer_addresses.is_empty()
        && known.peer_addresses.iter().all(|it| is_local(it))
        && peers.iter().any(|it| !is_local(it));
    // `kvraft restore` without `--initial-cluster` lists its only member at the default address.
    // That address is only a placeholder, so replace it with the configured one.
    let is_placeholder = members.ids().len() == 1
        && known.peer_addresses == ["127.0.0.1:2380"]
        && !peers.is_empty()
        && *peers != known.peer_addresses;
    let update = InfoUpdate {
        name: (name != known.name).then_some(name),
        peer_addresses: (is_out_of_reach || is_placeholder).then(|| peers.clone()),
        client_addresses: sets_clients.then(|| clients.clone()),
        peer_addresses_if_none: sets_peers.then(|| peers.clone()),
    };
    let mut info = known.clone();
    update.apply(&mut info);
    ((sets_clients || info != known) && info.fits()).then_some(update)
}

#[cfg(test)]
mod tests {
    use kvraft_base::MembersDraft;

    use super::*;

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

    fn next(members: &Members, own: &MemberInfo, has_announced: bool) -> Option<InfoUpdate> {
        let mut announcer = Announcer::new(ME, |address| address.starts_with("127."));
        announcer.on_outcome(Instant::ZERO, has_announced.then_some(Index(1)));
        update_to_announce(&announcer, members, own)
    }

    /// A membership that has `info` for this server.
    fn known(info: MemberInfo) -> Members {
        let draft = MembersDraft {
            voters: [MemberId(1), ME].into(),
            id_max: ME,
            infos: [(ME, info)].into(),
            ..MembersDraft::default()
        };
        draft.finish().unwrap()
    }

    /// The server sets its name and client addresses, but its peer address only if none is set.
    #[test]
    fn only_what_differs_is_announced() {
        let own = info("b", "b:2380", "b:2379");
        let on_loopback = info("b", "127.0.0.1:2380", "b:2379");
        let unnamed = info("", "b:2380", "");
        let update = |name: &str, peer: &str, client: &str| {
            let info = info(name, peer, client);
            Some(InfoUpdate {
                name: Some(info.name).filter(|name| !name.is_empty()),
                peer_addresses: None,
                client_addresses: Some(info.client_addresses).filter(|list| !list.is_empty()),
                peer_addresses_if_none: Some(info.peer_addresses).filter(|list| !list.is_empty()),
            })
        };
        let peer_addresses = Some(own.peer_addresses.clone());
        let moved = Some(InfoUpdate { peer_addresses, ..InfoUpdate::default() });
        let removed = Members::new([MemberId(1)]).unwrap();
        let cases = [
            (known(own.clone()), &own, None),
            (known(info("", "x:1", "")), &own, update("b", "", "b:2379")),
            (known(info("b", "x:1", "y:2")), &own, update("", "", "b:2379")),
            (known(info("", "", "")), &own, update("b", "b:2380", "b:2379")),
            (known(on_loopback.clone()), &own, moved),
            (known(own.clone()), &on_loopback, None),
            (known(own.clone()), &unnamed, None),
            (known(info("", "x:1", "y:2")), &unnamed, update("server-2", "", "")),
            (removed, &own, None),
        ];
        for (known, own, update) in cases {
            assert_eq!(next(&known, own, true), update, "{known:?}, {own:?}");
        }
    }

    #[test]
    fn lagging_follower_does_not_repeat_a_committed_announcement() {
        let own = info("b", "b:2380", "b:2379");
        let outdated = |index| Membership {
            index: Index(index),
            members: known(info("", "b:2380", "")).into(),
            committed: true,
        };
        let mut announcer = Announcer::new(ME, |_| false);
        assert!(announcer.next(&outdated(3), &own).is_some());
        announcer.on_outcome(Instant::ZERO, Some(Index(7)));
        assert_eq!(announcer.next(&outdated(6), &own), None);
        assert!(announcer.next(&outdated(8), &own).is_some(), "a later change is corrected");
    }

    /// If any member's client address is missing, the other servers may lack this server's too.
    #[test]
    fn client_address_is_announced_once_if_others_may_lack_it() {
        let own = info("b", "b:2380", "b:2379");
        let client_addresses = Some(own.client_addresses.clone());
        let update = Some(InfoUpdate { client_addresses, ..InfoUpdate::default() });
        let members = known(own.clone());
        assert_eq!((next(&members, &own, false), next(&members, &own, true)), (update, None));
        let mut draft = members.draft();
        draft.infos.insert(MemberId(1), info("a", "a:2380", "a:2379"));
        assert_eq!(next(&draft.finish().unwrap(), &own, false), None);
    }
}

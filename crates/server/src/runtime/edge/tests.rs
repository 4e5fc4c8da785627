//! The peer set during uncommitted membership changes, and the handling of removal claims.

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use kvraft_base::{Index, MemberId, MemberInfo, MembersDraft};
use kvraft_raft::{Event, Membership};

use super::{ServerEdge, disproves_removal};
use crate::config::{MemberConfig, ServerConfig};

const ME: MemberId = MemberId(1);

/// A membership with these voters, each at an address derived from its id.
fn membership(index: u64, voters: &[u64], committed: bool) -> Membership {
    let ids: Vec<_> = voters.iter().copied().map(MemberId).collect();
    let info = |id: &MemberId| {
        let peer_addresses = vec![format!("m{}:1", id.0)];
        (*id, MemberInfo { peer_addresses, ..MemberInfo::default() })
    };
    let draft = MembersDraft {
        voters: ids.iter().copied().collect(),
        id_max: MemberId(4),
        infos: ids.iter().map(info).collect(),
        ..MembersDraft::default()
    };
    let members = Arc::new(draft.finish().unwrap());
    Membership { index: Index(index), members, committed }
}

fn edge(other_members: Option<MemberConfig>) -> ServerEdge {
    let at: SocketAddr = "127.0.0.1:1".parse().unwrap();
    let mut config = ServerConfig { member: ME, ..ServerConfig::alone(PathBuf::new(), at, at) };
    config.members.extend(other_members);
    let budget = kvraft_replica::MemoryBudget::new(u64::MAX);
    ServerEdge::new(&config, kvraft_replica::VersionHold::default(), budget, None, Arc::new(|_| {}))
}

/// During an uncommitted change, both the removed and the added member are peers.
#[test]
fn uncommitted_change_removes_no_peer() {
    let edge = edge(None);
    let peers = || edge.peers_of(&edge.status_cache.members().borrow());
    let ids = || peers().addresses.into_keys().map(|id| id.0).collect::<Vec<_>>();
    edge.status_cache.set_first_members(&membership(0, &[1, 2, 3], true));
    assert_eq!(peers().settled, None);
    edge.status_cache.set_members(&membership(5, &[1, 2, 3], true), false);
    edge.status_cache.set_members(&membership(7, &[1, 2, 4], false), false);
    assert_eq!(ids(), [1, 2, 3, 4]);
    assert_eq!(peers().settled, Some(Index(5)));
    assert_eq!(peers().addresses[&MemberId(3)], ["m3:1"]);
    edge.status_cache.set_members(&membership(7, &[1, 2, 4], true), false);
    assert_eq!(ids(), [1, 2, 4]);
    assert_eq!(peers().settled, Some(Index(7)));
}

/// A server that starts with an uncommitted change treats no member as removed, and advertises its
/// address even if the change removes it.
#[test]
fn uncommitted_first_membership_removes_no_member() {
    let edge = edge(None);
    edge.status_cache.set_first_members(&membership(7, &[2, 3], false));
    let peers = edge.peers_of(&edge.status_cache.members().borrow());
    assert_eq!(peers.settled, None);
    assert_eq!(peers.addresses[&ME], ["127.0.0.1:1"]);
}

/// A configured member is matched by name, because a member that joined later does not have the id
/// that the configuration derives from its name.
#[test]
fn configured_members_are_known_by_their_names() {
    let moved =
        MemberConfig { id: MemberId(99), name: "b".into(), peer: "b:9".into(), client: "".into() };
    let edge = edge(Some(moved));
    let mut membership = membership(5, &[1, 2, 3], true);
    let mut draft = membership.members.draft();
    draft.infos.get_mut(&MemberId(2)).unwrap().name = "b".to_owned();
    membership.members = Arc::new(draft.finish().unwrap());
    edge.status_cache.set_first_members(&membership);
    let addresses = edge.peers_of(&edge.status_cache.members().borrow()).addresses;
    assert_eq!(addresses[&MemberId(2)], ["m2:1", "b:9"]);
    assert_eq!(addresses[&MemberId(3)], ["m3:1"]);
}

/// A peer's claim that this server was removed at some index is refuted only by a configuration at
/// that index or later that contains this server.
#[test]
fn removal_claim_is_checked_against_the_settled_membership() {
    let with = membership(7, &[1, 2], true);
    let is_refuted = |known: Option<&Membership>, index| disproves_removal(known, ME, Index(index));
    assert!(is_refuted(Some(&with), 7) && is_refuted(Some(&with), 3));
    assert!(!is_refuted(Some(&with), 8));
    assert!(!is_refuted(Some(&membership(7, &[2, 3], true)), 3));
    assert!(!is_refuted(None, 3));
}

#[test]
fn wait_for_admission_logs_the_silent_members_as_the_cli_prints_them() {
    let event = Event::AdmissionAwaited { silent: vec![MemberId(26), MemberId(27)] };
    let log = crate::observe::logs::tests::capture(|| edge(None).on_event(&event));
    assert!(log.contains("waiting for members 1a, 1b to confirm"), "{log}");
}

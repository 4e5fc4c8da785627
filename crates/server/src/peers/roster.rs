//! The set of peers, and the admission of new ones.
//!
//! The set differs from the configuration. A removed member stays briefly so that it learns of its
//! removal. An unknown server may be the leader: a server that was down while members were added
//! has an old configuration, whose members may all be gone.
//!
//! Invariants:
//! - a removed member keeps its connections for [`PeerConfig::linger`]. After that, every greeting
//!   gets only the answer that it was removed;
//! - a peer is removed, or notified of its removal, only on the basis of a committed, non-joint
//!   configuration. Such a configuration is never undone, and its used ids are never reused. Acting
//!   on any other configuration could cut off a legitimate leader whose log lacks the change;
//! - a guest is a server of this cluster that is neither in the configuration nor known to be
//!   removed. It is trusted no more than any peer. The number of guests is bounded, and a
//!   disconnected guest is forgotten.
//!
//! [`PeerConfig::linger`]: super::PeerConfig::linger

use std::{collections::BTreeMap, sync::Arc};

use kvraft_base::{Index, MemberId, limits};
use kvraft_proto::etcdserverpb::MemberListResponse;
use tokio::time::Instant;

use super::{
    ConnectionKind, Net, dial,
    frame::Hello,
    link::{Addresses, Peer, PeerStatus},
};
use crate::observe::logs::hex;

/// This server's view of the cluster's members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Peers {
    /// Each member's `host:port` addresses, in the order in which to dial them. The entry for this
    /// server holds the addresses that it advertises.
    pub(crate) addresses: BTreeMap<MemberId, Vec<String>>,
    /// The index of the latest committed, non-joint configuration. All its members are in
    /// `addresses`, so a missing id up to `id_max` was permanently removed. With `None`, no member
    /// is known to be removed.
    pub(crate) settled: Option<Index>,
    /// The highest member id ever assigned, according to the configuration at `settled`.
    pub(crate) id_max: MemberId,
    /// The member list for joining servers.
    pub(crate) introduction: Introduction,
}

/// The member list for a server that wants to join.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Introduction {
    /// The log index of the configuration in `list`. A higher index means a newer list.
    pub index: Index,
    /// The members, with addresses as `host:port`, and the cluster's id in the header.
    pub list: MemberListResponse,
}

/// `Eq` holds because the list contains no floating-point numbers.
impl Eq for Introduction {}

/// The peer set, as seen by the connections' tasks.
#[derive(Default)]
pub(super) struct Roster {
    pub(super) peers: BTreeMap<MemberId, Arc<Peer>>,
    /// This server's advertised addresses.
    pub(super) own_addresses: Vec<String>,
    pub(super) introduction: Introduction,
    /// The newest member list that a dialled peer has reported.
    reported: Introduction,
    id_max: MemberId,
    settled: Option<Index>,
}

/// The decision whether to admit the sender of a `Hello` handshake.
pub(super) enum Admission {
    /// The sender is admitted, as a known peer or as a temporary one that is not in the
    /// configuration.
    Welcome(Arc<Peer>),
    /// The sender was removed by the configuration at this index.
    Removed(Index),
    /// The sender is rejected, for this reason.
    Refused(String),
}

/// Maximum number of connected peers that are not in this server's configuration. One membership
/// change can add at most this many members.
const GUEST_COUNT_MAX: usize = limits::VOTERS_MAX + limits::LEARNERS_MAX;

impl Net {
    pub(super) fn peer(&self, id: MemberId) -> Option<Arc<Peer>> {
        self.roster.read().peers.get(&id).cloned()
    }

    /// The peer addresses of all members, including this server. None comes from a greeting.
    pub(super) fn member_addresses(&self) -> Vec<String> {
        let roster = self.roster.read();
        let mut addresses = roster.own_addresses.clone();
        // The leader may have joined while this server was away.
        if roster.reported.index > roster.introduction.index {
            let members = roster.reported.list.members.iter();
            addresses.extend(members.flat_map(|member| member.peer_ur_ls.clone()));
        }
        // Release the roster lock before locking peers: the lock order is peer state, then roster.
        let peers = roster.peers.clone();
        drop(roster);
        addresses.extend(peers.values().flat_map(|peer| peer.known_addresses()));
        addresses
    }

    /// Remembers the member list of a peer that this server has dialled and verified.
    pub(super) fn record_reported_members(&self, introduction: Introduction) {
        let mut roster = self.roster.write();
        if introduction.index > roster.reported.index {
            roster.reported = introduction;
        }
    }

    /// Adds, updates and removes peers.
    pub(super) fn set_peers(self: &Arc<Self>, peers: Peers) {
        let Peers { mut addresses, id_max, settled, introduction } = peers;
        let mut roster = self.roster.write();
        roster.own_addresses = addresses.remove(&self.config.me).unwrap_or_default();
        // A greeting cannot hold more addresses.
        roster.own_addresses.truncate(limits::MEMBER_ADDRESSES_MAX);
        roster.introduction = introduction;
        roster.id_max = id_max;
        roster.settled = settled;
        let until = Instant::now() + self.config.linger;
        for (id, peer) in &roster.peers {
            let is_listed = addresses.contains_key(id);
            peer.status.send_if_modified(|status| {
                let next = match status {
                    _ if is_listed => PeerStatus::Member,
                    // Only a settled configuration proves a removal.
                    _ if settled.is_none() => return false,
                    // This guest may have been added after that configuration.
                    PeerStatus::Guest { .. } if *id > id_max => return false,
                    PeerStatus::Leaving { .. } => return false,
                    PeerStatus::Guest { .. } | PeerStatus::Member => PeerStatus::Leaving { until },
                };
                std::mem::replace(status, next) != next
            });
        }
        for (id, addresses) in addresses {
            match roster.peers.get(&id) {
                Some(peer) => peer.set_known_addresses(addresses),
                None => {
                    let candidates = Addresses { known: addresses, ..Addresses::default() };
                    drop(self.add_peer(&mut roster, id, candidates, PeerStatus::Member));
                }
            }
        }
    }

    /// Adds a peer and starts dialling it.
    fn add_peer(
        self: &Arc<Self>,
        roster: &mut Roster,
        id: MemberId,
        candidates: Addresses,
        status: PeerStatus,
    ) -> Arc<Peer> {
        let peer = Arc::new(Peer::new(id, candidates, status, self));
        roster.peers.insert(id, Arc::clone(&peer));
        for kind in ConnectionKind::ALL {
            self.spawn(dial::dial(Arc::clone(self), Arc::clone(&peer), kind));
        }
        self.spawn(remove_when_expired(Arc::clone(self), Arc::clone(&peer)));
        peer
    }

    /// Decides whether to admit the sender of a greeting, and adds an unknown sender as a temporary
    /// peer (`PeerStatus::Guest`).
    pub(super) fn admit(self: &Arc<Self>, hello: &Hello) -> Admission {
        let id = hello.from;
        if id == self.config.me {
            return Admission::Refused(format!("member {id:x} is this server itself"));
        }
        if id == MemberId::ZERO {
            return Admission::Refused("the handshake has no member id".to_owned());
        }
        // Hold the lock throughout, so that a member that is being added is not mistaken for a
        // removed one.
        let mut roster = self.roster.write();
        if let Some(peer) = roster.peers.get(&id) {
            return Admission::Welcome(Arc::clone(peer));
        }
        if let Some(settled) = roster.settled
            && id <= roster.id_max
        {
            return Admission::Removed(settled);
        }
        let guest_count = roster.peers.values().filter(|peer| peer.is_guest()).count();
        if hello.addresses.is_empty() {
            return Admission::Refused(format!("member {id:x} is unknown and has no address"));
        }
        if guest_count >= GUEST_COUNT_MAX {
            let text =
                format!("member {id:x} is unknown; limit of {guest_count} unknown peers reached");
            return Admission::Refused(text);
        }
        let status = PeerStatus::Guest { until: Instant::now() + self.config.linger };
        let candidates = Addresses { advertised: hello.addresses.clone(), ..Addresses::default() };
        Admission::Welcome(self.add_peer(&mut roster, id, candidates, status))
    }

    /// Whether [`Self::admit`] would reject this member as removed.
    pub(super) fn is_removed(&self, id: MemberId) -> bool {
        let roster = self.roster.read();
        !roster.peers.contains_key(&id) && roster.settled.is_some() && id <= roster.id_max
    }

    /// Removes a peer whose deadline has passed. A guest that is still connected gets a new
    /// deadline.
    fn remove_if_expired(&self, peer: &Peer) {
        let now = Instant::now();
        // Read this before locking the roster: the lock order is peer state, then roster.
        let has_incoming = peer.has_incoming();
        let mut roster = self.roster.write();
        let mut is_expired = false;
        peer.status.send_if_modified(|status| match status {
            PeerStatus::Guest { until } if now >= *until && has_incoming => {
                *until = now + self.config.linger;
                true
            }
            PeerStatus::Guest { until } | PeerStatus::Leaving { until } => {
                is_expired = now >= *until;
                false
            }
            PeerStatus::Member => false,
        });
        if is_expired {
            roster.peers.remove(&peer.id);
            peer.closed.cancel();
            tracing::info!(peer = %hex(peer.id), "removed peer and closed its connections");
        }
    }
}

async fn remove_when_expired(net: Arc<Net>, peer: Arc<Peer>) {
    while peer.closed.run_until_cancelled(peer.expired()).await.is_some() {
        net.remove_if_expired(&peer);
    }
}

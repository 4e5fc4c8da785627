//! Decides whether a peer with matching cluster and member ids really belongs to this cluster.
//!
//! Ids come from settings, so two clusters can share them, and a reused address can connect the
//! two. Servers therefore exchange a [`PeerIdentity`] in the handshake. [`PeerIdentity::check`]
//! weighs the evidence in this order:
//!
//! 1. Different founding ids mean different clusters. Equal ones prove nothing, since two clusters
//!    can be restored from one backup.
//! 2. Servers that have recorded the same random directory id for any member are in one cluster.
//!    Failing that, they are in different clusters if each has recorded another directory for the
//!    other's member id.
//! 3. Member lists with conflicting addresses mean different clusters.
//! 4. Otherwise, a member that connects is verified by dialing its listed address, where the same
//!    server must answer. An added member skips this for a peer that has moved to a new address.
//!
//! One exception to rule 1: a leader greets a server that has [founded its cluster a second
//! time](PeerIdentity::is_lost_member_of), so that this server stops.
//!
//! This costs an extra handshake for each connection, and initial members need the same list.
//!
//! Invariant: a connection affects nothing before its verdict is [`Verdict::Accept`]. It delivers
//! no frame, replaces no connection and changes no address.
//!
//! Limits: servers of different clusters pass rule 4 if their dials are misrouted to each other in
//! both directions and their lists agree on all other members. Copied data directories pass rule 2,
//! and are left to the [`Arbiter`](crate::Arbiter).

use std::collections::{BTreeMap, BTreeSet};

use kvraft_base::{MemberId, Members};
use kvraft_store::{Directories, Identity};

mod codec;
#[cfg(test)]
mod tests;

/// The ids of added members stay within this many [steps](MemberId::step) of the founders' ids.
const ADDED_ID_COUNT_MAX: u64 = 1 << 20;

/// The data that a server presents in the handshake to show which cluster it belongs to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The server's member id.
    pub member: MemberId,
    /// The server's founding id, which distinguishes clusters with equal cluster ids; 0 if it has
    /// none yet.
    pub founding: u64,
    /// Whether the server was in the initial member list. If so, `addresses` includes that list.
    pub is_founder: bool,
    /// Whether the server's log is empty.
    pub is_empty: bool,
    /// See [`Node::is_current_leader`](crate::Node::is_current_leader).
    pub is_current_leader: bool,
    /// The incarnation of the server's process.
    pub incarnation: u64,
    /// Whether the server's settings describe another server than its data directory does: they
    /// give it a different name, and list no other member.
    pub is_standalone: bool,
    /// The cluster version of the server's state.
    pub version: u32,
    /// The current members.
    pub members: BTreeSet<MemberId>,
    /// The directory ids of this server and of the peers that it has connected to.
    pub directories: Directories,
    /// Initial, current and configured peer addresses.
    pub addresses: BTreeMap<MemberId, BTreeSet<String>>,
}

/// How this server came into contact with a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// This server opened the connection, by dialing one of the peer's known addresses.
    Dialed,
    /// The peer opened the connection.
    Inbound,
}

/// The result of [`PeerIdentity::check`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The peer belongs to this cluster.
    Accept,
    /// The evidence is insufficient. The caller dials the member's addresses and passes the answers
    /// to [`PeerIdentity::confirm`]. A removed member may still be notified of its removal.
    Unverified,
    /// The peer belongs to another cluster.
    Reject(Mismatch),
}

/// Evidence that two servers belong to different clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    /// The founding ids differ, so the two clusters were created separately.
    #[error(
        "the founding ids differ. Either an address was reused, or a majority of the disks was \
         lost and the cluster was founded again. In the second case, stop the servers whose data \
         is not wanted and let them join with empty data directories"
    )]
    Founding,
    /// Each server has recorded a different data directory for the other's member id.
    #[error("each server knows the other's member id by a different data directory")]
    Directories,
    /// The two servers have no address in common for this member.
    #[error(
        "the peer addresses of member {0:x} differ. Either an address was reused, or the servers \
         were started with different member lists"
    )]
    Address(MemberId),
    /// The two clusters started with different members.
    #[error("the initial member lists differ")]
    Founders,
}

impl PeerIdentity {
    /// The identity of a server with the `stored` identity file and the `current` members. The last
    /// argument is the result of [`Node::lineage`](crate::Node::lineage).
    #[must_use]
    pub fn new(
        stored: &Identity,
        current: &Members,
        is_empty: bool,
        (founding, directories): (u64, &Directories),
    ) -> Self {
        let mut identity = Self {
            member: stored.member,
            founding,
            is_founder: stored.founding_members().is_some(),
            is_empty,
            is_current_leader: false,
            incarnation: 0,
            is_standalone: false,
            version: 0,
            members: current.ids(),
            directories: directories.clone(),
            addresses: BTreeMap::new(),
        };
        identity.directories.insert(stored.member, stored.directory);
        for members in [&stored.members, current] {
            for id in members.ids() {
                let info = members.info(id).into_iter();
                identity.add_addresses(id, info.flat_map(|info| info.peer_addresses.clone()));
            }
        }
        identity
    }

    /// Adds further addresses of a member.
    pub fn add_addresses(&mut self, id: MemberId, addresses: impl IntoIterator<Item = String>) {
        self.addresses.entry(id).or_default().extend(addresses);
    }

    /// Decides whether `peer` belongs to this server's cluster.
    #[must_use]
    pub fn check(&self, peer: &Self, contact: Contact) -> Verdict {
        if self.has_other_founding(peer) {
            // The peer rejects the connection itself, once it has seen this server's identity.
            if contact == Contact::Dialed && peer.is_lost_member_of(self) {
                return Verdict::Unverified;
            }
            return Verdict::Reject(Mismatch::Founding);
        }
        // Directory ids are random, so one common id proves a common history.
        if self.directories.iter().any(|(id, known)| peer.directories.get(id) == Some(known)) {
            return Verdict::Accept;
        }
        // Reject only if both sides have a conflicting record. A one-sided conflict means a
        // replaced disk, which the node detects through greetings.
        if self.directories.contains_key(&peer.member)
            && peer.directories.contains_key(&self.member)
        {
            return Verdict::Reject(Mismatch::Directories);
        }
        if let Some(mismatch) = self.compare_founders(peer) {
            return Verdict::Reject(mismatch);
        }
        let has_address = self.addresses.get(&peer.member).is_some_and(|known| !known.is_empty());
        let can_dial = self.members.contains(&peer.member) && has_address;
        let needs_proof = contact == Contact::Inbound;
        // Any server can claim a member's id. Dialing that member's address tests the claim.
        if needs_proof && can_dial && !self.is_moved_member(peer) {
            return Verdict::Unverified;
        }
        if let Some(member) = self.find_majority_conflict(peer, contact) {
            return Verdict::Reject(Mismatch::Address(member));
        }
        // Accept an unverified non-member only if it has data that this server may need. The peer
        // may be the leader of a newer configuration than this server knows. Or, if this server is
        // the only initial member, the peer may report that this server has lost its disk.
        let is_needed = !peer.is_empty && (!self.is_empty || self.is_lone_founder());
        if needs_proof && !is_needed && !self.members.contains(&peer.member) {
            return Verdict::Unverified;
        }
        Verdict::Accept
    }

    /// Verifies an inbound `caller`. `answer` is the identity of the server that responded when
    /// this server dialed the caller's listed address.
    #[must_use]
    pub fn confirm(&self, caller: &Self, answer: &Self) -> Verdict {
        let directory = |server: &Self| server.directories.get(&server.member).copied();
        if (answer.member, directory(answer)) == (caller.member, directory(caller)) {
            self.check(caller, Contact::Dialed)
        } else {
            Verdict::Unverified
        }
    }

    /// Whether this server, which has no data yet, is a member of the cluster of `peer` and may
    /// adopt that cluster's ids. Returns false if any address conflicts.
    ///
    /// An initial member that was removed counts as listed. It needs the ids to learn of its
    /// removal, and could otherwise found another cluster.
    #[must_use]
    pub(crate) fn is_listed_by(&self, peer: &Self, contact: Contact) -> bool {
        let is_proven = |id| contact == Contact::Dialed && id == peer.member;
        let is_listed = match contact {
            Contact::Dialed => peer.addresses.contains_key(&self.member),
            Contact::Inbound => peer.members.contains(&self.member),
        };
        is_listed
            && self.check(peer, contact) == Verdict::Accept
            && self.compare_addresses(peer).all(|(id, agrees)| agrees || is_proven(id))
    }

    /// Whether this server is a cluster of one, while `leader` leads a cluster with the same id
    /// that knows this member by another data directory. Both clusters then accept writes.
    ///
    /// Only a leader counts, so that the remains of an abandoned cluster cannot stop its successor.
    #[must_use]
    pub fn is_lost_member_of(&self, leader: &Self) -> bool {
        let known = leader.directories.get(&self.member);
        let is_same_address = |(id, agrees)| id == self.member && agrees;
        self.is_lone_founder()
            && leader.is_current_leader
            && leader.member != self.member
            && leader.members.contains(&self.member)
            && known.is_some_and(|known| self.directories.get(&self.member) != Some(known))
            && self.compare_addresses(leader).any(is_same_address)
    }

    /// Whether `caller`, which has another cluster id, is a member that this server has left behind
    /// by forcing a new cluster. `is_removed` means that this server's cluster has removed its id.
    #[must_use]
    pub fn has_abandoned(&self, caller: &Self, is_removed: bool) -> bool {
        let own = self.directories.get(&self.member);
        is_removed && own.is_some() && caller.directories.get(&self.member) == own
    }

    fn has_other_founding(&self, peer: &Self) -> bool {
        self.founding != 0 && peer.founding != 0 && self.founding != peer.founding
    }

    /// Whether `peer` has a new address that the membership does not list yet. If this server was
    /// added later, it knows only the listed address, so it cannot verify `peer` by dialing it.
    /// Instead, `peer` must list this server and agree on the addresses of all members.
    fn is_moved_member(&self, peer: &Self) -> bool {
        let addresses = self.addresses.get(&peer.member).zip(peer.addresses.get(&peer.member));
        !self.is_founder
            && !self.directories.contains_key(&peer.member)
            && peer.members.contains(&self.member)
            && addresses.is_some_and(|(listed, claimed)| !claimed.is_subset(listed))
            && self.compare_addresses(peer).all(|(_, agrees)| agrees)
    }

    /// Whether this is the only initial member, and knows of no other.
    fn is_lone_founder(&self) -> bool {
        self.is_founder && self.members.len() == 1
    }

    /// The initial members of one cluster start with the same member list, so any difference proves
    /// that the clusters differ. The two servers' own entries are exempt: a server may advertise
    /// another address than the listed one.
    fn compare_founders(&self, peer: &Self) -> Option<Mismatch> {
        if !self.is_founder {
            return None;
        }
        let is_added = |id: &MemberId| {
            let distance = id.0.checked_sub(self.member.0);
            distance.is_some_and(|distance| distance <= ADDED_ID_COUNT_MAX * id.step())
        };
        if (peer.is_founder && !self.addresses.contains_key(&peer.member))
            || (self.is_empty && self.is_lone_founder() && !peer.members.iter().all(is_added))
        {
            return Some(Mismatch::Founders);
        }
        if !peer.is_founder {
            return None;
        }
        let is_third = |id| id != self.member && id != peer.member;
        let conflict = self.compare_addresses(peer).find(|(id, agrees)| !agrees && is_third(*id));
        conflict.map(|(id, _)| Mismatch::Address(id))
    }

    /// Returns a member with conflicting addresses, if at least half of the members in both lists
    /// conflict. Fewer conflicts are tolerated, because one list may predate a member's move.
    fn find_majority_conflict(&self, peer: &Self, contact: Contact) -> Option<MemberId> {
        let is_dialed = contact == Contact::Dialed;
        // If both servers are initial members, `compare_founders` has checked the other members'
        // addresses, and the peer verifies this server's address by dialing it.
        if is_dialed && self.is_founder && peer.is_founder {
            return None;
        }
        let (agreeing, conflicting): (Vec<_>, Vec<_>) = self
            .compare_addresses(peer)
            .partition(|(id, agrees)| *agrees || (is_dialed && *id == peer.member));
        if conflicting.len() < agreeing.len() {
            return None;
        }
        conflicting.first().map(|(id, _)| *id)
    }

    /// Yields each member for which both servers know addresses, and whether the two address sets
    /// overlap.
    fn compare_addresses<'a>(
        &'a self,
        peer: &'a Self,
    ) -> impl Iterator<Item = (MemberId, bool)> + 'a {
        self.addresses.iter().filter(|(_, own)| !own.is_empty()).filter_map(|(id, own)| {
            let theirs = peer.addresses.get(id).filter(|theirs| !theirs.is_empty())?;
            Some((*id, !own.is_disjoint(theirs)))
        })
    }
}

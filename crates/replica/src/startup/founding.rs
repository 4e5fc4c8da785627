//! Lets an initial member that starts late find the ids of its existing cluster.
//!
//! A new server derives its ids from its settings, and mixes a salt into their upper bits. Its
//! cluster may already run with another salt, for example because an older build founded it.
//!
//! Invariants:
//! - ids are taken only from a cluster that [lists](PeerIdentity::is_listed_by) this server;
//! - a caller from an unlisted cluster is ignored, unless this server is the only listed member and
//!   so has no other way to detect that it has lost its disk.

use std::collections::{BTreeMap, BTreeSet};

use kvraft_base::{ClusterId, MemberId, Members};
use kvraft_store::{Directories, Identity};

use super::{Founding, Outcome, Refusal, Responses, RunningPeer};
use crate::identity::{Contact, PeerIdentity};

/// The bits of an id that a salt changes. The highest bit stays 0, since TOML's numbers are signed.
pub const SALT_MASK: u64 = 0x7fff_ffff_8000_0000;

/// The salt that turns one id into the other, if there is one.
fn salt_between(one: ClusterId, other: ClusterId) -> Option<u64> {
    Some(one.0 ^ other.0).filter(|salt| salt & !SALT_MASK == 0)
}

/// The id of the cluster that replaces `old` after a recovery or a restore. It differs, so that the
/// old members are rejected, but only by its salt, so that the same token still fits.
#[must_use]
pub fn successor_id(old: ClusterId, random: u64) -> ClusterId {
    let ids = [random, !random, random ^ 1 << 62].map(|salt| ClusterId(old.0 ^ (salt & SALT_MASK)));
    let is_valid = |id: &ClusterId| *id != old && id.0 != 0;
    ids.into_iter().find(is_valid).expect("at most two of three different ids are excluded")
}

/// The ids of an initial member whose cluster id is derived from its settings.
#[derive(Clone, Debug)]
pub struct DerivedIds {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The cluster id without a salt.
    pub unsalted_cluster: ClusterId,
    /// This server's id.
    pub member: MemberId,
    /// The initial members.
    pub members: Members,
    /// The members whose ids are derived, and so change with the salt.
    pub salted: BTreeSet<MemberId>,
    /// Further peer addresses of the members, from the settings.
    pub addresses: BTreeMap<MemberId, Vec<String>>,
    /// The id that etcd derives from the same settings.
    pub etcd_member: Option<MemberId>,
}

impl DerivedIds {
    /// The id that `member` has in `cluster`, whose id differs only by its salt.
    #[must_use]
    pub fn member_in(&self, cluster: ClusterId, member: MemberId) -> MemberId {
        if !self.salted.contains(&member) {
            return member;
        }
        let salt = salt_between(self.cluster, cluster);
        MemberId(member.0 ^ salt.unwrap_or(0))
    }

    /// The initial members of `cluster`, or `None` if its id differs by more than a salt.
    #[must_use]
    pub fn members_in(&self, cluster: ClusterId) -> Option<Members> {
        salt_between(self.cluster, cluster)?;
        let mut draft = self.members.draft();
        let salted = |id| self.member_in(cluster, id);
        draft.voters = draft.voters.into_iter().map(salted).collect();
        draft.infos = draft.infos.into_iter().map(|(id, info)| (salted(id), info)).collect();
        draft.id_max = *draft.voters.last()?;
        draft.finish().ok()
    }

    /// Finds a cluster with another salt that lists this server.
    pub(super) fn find_cluster(&self, responses: &Responses) -> Option<ClusterId> {
        let own = self.identity_in(self.cluster)?;
        let is_at_listed_address = |peer: &&RunningPeer| {
            let mut others = own.addresses.iter().filter(|(id, _)| **id != self.member);
            others.any(|(_, addresses)| addresses.contains(&peer.address))
        };
        let listed = responses.running.iter().filter(is_at_listed_address);
        let dialed = listed.map(|peer| (peer, Contact::Dialed));
        let callers = if own.members.len() == 1 { responses.callers.as_slice() } else { &[] };
        let inbound = callers.iter().map(|peer| (peer, Contact::Inbound));
        let found = dialed.chain(inbound).find(|(peer, contact)| self.is_listed(peer, *contact));
        found.map(|(peer, _)| peer.cluster)
    }

    /// Finds this server's member in a cluster that has adopted etcd's data, and so has etcd's ids.
    pub(super) fn find_etcd_member(&self, responses: &Responses) -> Option<MemberId> {
        let mut listed = responses.running.iter().flat_map(|peer| &peer.members);
        self.etcd_member.filter(|id| listed.any(|member| member.id == *id))
    }

    /// Whether `peer` lists this server under another salt.
    fn is_listed(&self, peer: &RunningPeer, contact: Contact) -> bool {
        // Two servers without data must not take each other's salt. So if the peer has no data,
        // take its salt only if that is 0, as in a directory that an older build created.
        let has_priority = !peer.identity.is_empty || peer.cluster == self.unsalted_cluster;
        peer.cluster != self.cluster
            && has_priority
            && self
                .identity_in(peer.cluster)
                .is_some_and(|it| it.is_listed_by(&peer.identity, contact))
    }

    /// The identity that this server would have in `cluster`.
    fn identity_in(&self, cluster: ClusterId) -> Option<PeerIdentity> {
        let member = self.member_in(cluster, self.member);
        let members = self.members_in(cluster)?;
        // No peer can know this data directory yet, and no real one has the id 0.
        let stored = Identity { cluster, member, members, directory: 0 };
        let mut own = PeerIdentity::new(&stored, &stored.members, true, (0, &Directories::new()));
        for (id, addresses) in &self.addresses {
            own.add_addresses(self.member_in(cluster, *id), addresses.clone());
        }
        Some(own)
    }
}

/// The ids of the clusters that the settings allow a server to join.
#[derive(Clone, Copy, Debug, Default)]
pub enum ExpectedCluster {
    /// Any cluster.
    #[default]
    Any,
    /// This cluster.
    Id(ClusterId),
    /// Any cluster whose id is this one with a salt.
    OfToken(ClusterId),
}

impl ExpectedCluster {
    /// Refuses an outcome that would make this server a member of another cluster.
    pub(super) fn check(self, outcome: Outcome, responses: &Responses) -> Outcome {
        let peers = match &outcome {
            Outcome::Replace(targets) => targets.iter().map(|target| target.peer).collect(),
            Outcome::Found(Founding::Again(at, ..)) => vec![*at],
            _ => Vec::new(),
        };
        let refusal = peers.into_iter().find_map(|at| self.refusal(&responses.running[at]));
        refusal.map_or(outcome, Outcome::Refuse)
    }

    fn refusal(self, peer: &RunningPeer) -> Option<Refusal> {
        let address = peer.address.clone();
        let listed = peer.cluster;
        match self {
            Self::Id(stated) if stated != listed => {
                Some(Refusal::ClusterId { stated, address, listed })
            }
            Self::OfToken(id) if salt_between(id, listed).is_none() => {
                Some(Refusal::ClusterToken { address, listed })
            }
            Self::Any | Self::Id(_) | Self::OfToken(_) => None,
        }
    }
}

//! Decides when a server with `auto-rejoin` asks to have its member replaced.
//!
//! A server that has lost its data has also lost its votes, so it needs a new member id. It finds
//! its old member in its peers' member lists, by its peer address. The leader removes that member
//! and adds a learner in one log entry, and responds with the new id once the entry is committed.
//!
//! Invariants:
//! - a server uses an id only if it was created for its own request. An id from a member list may
//!   have voted since, so after a lost response the new member is replaced again;
//! - a request names the member to replace, so a late duplicate has no effect;
//! - only a listed member is replaced, so a server that an operator has removed stays removed;
//! - old data is set aside only after its member's removal is committed, and only if it is proven
//!   to belong to that cluster. The exception is data that provably holds no committed entry;
//! - a server that has discovered an existing cluster never starts as an initial member;
//! - a server that reaches a leader of this build never waits for proof of its data's origin.

#[cfg(test)]
mod tests;

use kvraft_base::{ClusterId, MemberId, majority};

use super::{
    ForeignData, Founding, Missing, Outcome, PeerReport, Provenance, Refusal, SetAsideProof,
    Target, responses::count_voters,
};

/// A data directory, as `auto-rejoin` regards it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LocalData {
    /// The directory is empty, as it is before the first start.
    Empty,
    /// The server has started as this initial member, and has stored no entry. It may have taken
    /// the ids from its settings only because no peer was reachable.
    Unused(ClusterId, MemberId),
    /// The directory of an initial member is unusable, and its cluster may not be founded yet.
    Unusable(Provenance),
    /// The directory is empty, unusable or rejected by a peer, and the server must not found a
    /// cluster.
    Lost(Provenance),
    /// The directory is intact, but may be obsolete: while it was unmounted, the server may have
    /// rejoined as a new member with another directory.
    Intact {
        /// The member that owns the directory.
        member: MemberId,
        /// The ids of the directory's cluster.
        provenance: Provenance,
        /// Whether the server has stopped because the member was removed.
        is_removed: bool,
    },
}

impl LocalData {
    /// Decides on the next action, given the reports of the peers that have responded.
    pub(super) fn next_step(&self, reports: &[PeerReport]) -> Outcome {
        let relevant = || reports.iter().enumerate().filter(|(_, it)| self.is_relevant(it));
        let own = || relevant().filter(|(_, it)| self.check_owner(it, reports).is_ok());
        let target = |(peer, report)| Some(Target { peer, member: self.target_in(report)? });
        let targets = own().filter_map(target);
        let targets: Vec<_> = targets.collect();
        if !targets.is_empty() {
            return Outcome::Replace(targets);
        }
        if let Some(foreign) = relevant().find_map(|(_, it)| self.refusal(it, reports)) {
            return Outcome::Refuse(Refusal::Foreign(foreign));
        }
        let is_cluster_found = own().next().is_some();
        let is_listed = relevant().any(|(_, it)| it.own_member.is_some());
        match self {
            Self::Unused(..) | Self::Intact { is_removed: false, .. } => Outcome::Start,
            Self::Intact { .. } if is_cluster_found => Outcome::Refuse(Refusal::Removed),
            Self::Intact { .. } => Outcome::Wait(Missing::Removal),
            _ if is_listed && !is_cluster_found => Outcome::Wait(Missing::Proof),
            _ if relevant().next().is_some() => Outcome::Wait(Missing::Listing),
            Self::Empty => Outcome::Start,
            Self::Unusable(provenance) => {
                start_over(provenance, reports).unwrap_or(Outcome::Wait(Missing::Cluster))
            }
            Self::Lost(_) => Outcome::Wait(Missing::Cluster),
        }
    }

    /// Whether the peer belongs to a running cluster. If the local directory has a member,
    /// that cluster must not list it.
    fn is_relevant(&self, report: &PeerReport) -> bool {
        let is_listed = match self {
            Self::Intact { member, .. } => report.members.contains(member),
            Self::Unused(cluster, member) => {
                report.cluster == *cluster && report.members.contains(member)
            }
            Self::Empty | Self::Unusable(_) | Self::Lost(_) => false,
        };
        !report.is_new_founder && !is_listed
    }

    fn check_owner(&self, report: &PeerReport, all: &[PeerReport]) -> Result<(), ForeignData> {
        match self {
            Self::Empty | Self::Unused(..) => Ok(()),
            // An added member keeps its cluster even while its log is empty.
            Self::Intact { provenance: Provenance { cluster: Some(stored), .. }, .. }
                if *stored != report.cluster =>
            {
                Err(ForeignData::Cluster { stored: *stored, listed: report.cluster })
            }
            Self::Unusable(provenance)
            | Self::Lost(provenance)
            | Self::Intact { provenance, .. } => provenance.check(report, all),
        }
    }

    /// The reason not to replace the member that `report` lists at this server's address.
    fn refusal(&self, report: &PeerReport, all: &[PeerReport]) -> Option<ForeignData> {
        self.target_in(report)?;
        // A peer without a founding id may merely lag behind, so wait for the others. If the leader
        // has none, the cluster has none, and gets none while this server's member is down.
        let has_state = report.founding != 0 || report.is_current_leader;
        let is_conclusive = |it: &ForeignData| *it != ForeignData::Unproven || has_state;
        self.check_owner(report, all).err().filter(is_conclusive)
    }

    fn target_in(&self, report: &PeerReport) -> Option<MemberId> {
        let listed = report.own_member?;
        match self {
            // Member ids only increase. If the peer lists a lower id at this server's address, its
            // list is older than this directory, so nothing needs replacing.
            Self::Intact { member, .. } => (listed > *member).then_some(listed),
            Self::Empty | Self::Unused(..) | Self::Unusable(_) | Self::Lost(_) => Some(listed),
        }
    }
}

/// Decides whether an unusable directory can be given up, when all `reports` are from initial
/// members with empty logs. No entry was ever committed if every majority includes one of them that
/// still has its first directory.
fn start_over(provenance: &Provenance, reports: &[PeerReport]) -> Option<Outcome> {
    // A founding id is applied state, so it proves a commit whatever the peers have recorded.
    if provenance.founding != 0 {
        return None;
    }
    let is_witness = |peer: &PeerReport| {
        let records = reports.iter().map(|it| &it.directories).chain([&provenance.directories]);
        let mut recorded = records.filter_map(|directories| directories.get(&peer.member));
        !provenance.has_data || recorded.all(|it| Some(it) == peer.directories.get(&peer.member))
    };
    reports.iter().enumerate().find_map(|(at, list)| {
        let member = list.own_member?;
        let size = list.voters.len();
        let is_unfounded = count_voters(list, reports, is_witness) + majority(size) > size;
        let is_own = provenance.check(list, reports).is_ok();
        if !is_unfounded || !is_own {
            return None;
        }
        let proof = SetAsideProof(());
        Some(Outcome::Found(Founding::Again(at, member, proof)))
    })
}

//! Decides whether `force-new-cluster` may abandon the other members.
//!
//! Invariant: it never does so while the stored members that respond form a quorum, together with
//! this one. A server that responds but cannot be identified counts as the member at its address.

use kvraft_base::{ClusterId, MemberId, Members};

use super::{Founding, ListedMember, Outcome, Refusal, Responses};

/// The cluster that a data directory belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredMembers {
    /// The cluster id, if it is known.
    pub cluster: Option<ClusterId>,
    /// The newest configuration.
    pub members: Members,
    /// The directory's member, if it is known.
    pub member: Option<MemberId>,
    /// Whether that member still has every entry that it has acknowledged, and so may vote.
    pub is_whole: bool,
}

impl StoredMembers {
    /// Whether the cluster may have acknowledged writes that the directory lacks. A learner never
    /// has such a write, unless this member's log is damaged.
    #[must_use]
    pub fn may_lack_writes(&self) -> bool {
        let mut voters = self.members.voters().iter().chain(self.members.voters_outgoing());
        match self.member {
            Some(member) => !self.is_whole || voters.any(|voter| *voter != member),
            None => voters.count() > 1,
        }
    }
}

pub(super) fn decide(stored: &StoredMembers, responses: &Responses) -> Outcome {
    match check(stored, responses) {
        Err(refusal) => Outcome::Refuse(refusal),
        Ok(()) if stored.is_whole && stored.members.ids().into_iter().eq(stored.member) => {
            Outcome::Start
        }
        Ok(()) => Outcome::Found(Founding::Forced),
    }
}

/// Fails if the cluster has a quorum that includes another member.
pub(super) fn check(stored: &StoredMembers, responses: &Responses) -> Result<(), Refusal> {
    let mut others = ListedMember::all(&stored.members);
    others.retain(|it| {
        Some(it.id) != stored.member && !it.is_learner && responds(it, stored.cluster, responses)
    });
    let can_vote =
        |id| others.iter().any(|it| it.id == id) || (Some(id) == stored.member && stored.is_whole);
    if others.is_empty() || !stored.members.is_quorum(can_vote) {
        return Ok(());
    }
    Err(Refusal::Quorum(others.iter().map(ListedMember::label).collect::<Vec<_>>().join(", ")))
}

/// Whether a server that may hold the member's data responds.
fn responds(member: &ListedMember, cluster: Option<ClusterId>, responses: &Responses) -> bool {
    let is_member = |ids: (ClusterId, MemberId)| {
        ids.1 == member.id && cluster.is_none_or(|cluster| cluster == ids.0)
    };
    let mut with_log = responses.running.iter().filter(|peer| !peer.identity.is_empty);
    // A server that cannot be identified may be the member. Assuming so avoids a split cluster.
    let mut unknown = responses.etcd.iter().chain(&responses.unidentified);
    with_log.any(|peer| is_member((peer.cluster, peer.identity.member)))
        || responses.adopting.iter().any(|(_, data)| data.ids.is_some_and(is_member))
        || unknown.any(|address| member.is_at(address))
}

#[cfg(test)]
mod tests {
    use kvraft_base::MembersDraft;

    use super::*;

    #[test]
    fn writes_may_be_lacking_unless_the_only_voter_has_its_whole_log() {
        let may_lack = |voters: &[u64], learners: &[u64], member: Option<u64>, is_whole| {
            let draft = MembersDraft {
                voters: voters.iter().map(|id| MemberId(*id)).collect(),
                learners: learners.iter().map(|id| (MemberId(*id), false)).collect(),
                id_max: MemberId(9),
                ..MembersDraft::default()
            };
            let members = draft.finish().unwrap();
            StoredMembers { cluster: None, members, member: member.map(MemberId), is_whole }
                .may_lack_writes()
        };
        assert!(!may_lack(&[1], &[2], Some(1), true));
        assert!(!may_lack(&[1], &[], None, true));
        assert!(may_lack(&[1], &[], Some(1), false));
        assert!(may_lack(&[1], &[2], Some(2), true));
        assert!(may_lack(&[1, 2], &[], Some(1), true));
        assert!(may_lack(&[1, 2], &[], None, true));
    }
}

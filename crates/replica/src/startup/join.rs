//! Decides how a server joins a running cluster.
//!
//! The server looks for its peer address in the member list, where `member add` or an earlier
//! attempt may have put it. An interrupted attempt leaves only an unresponsive learner.
//!
//! A server with data joins too if its member was removed and its address was added again. Start
//! scripts for etcd do that when they find no database. The removal is then committed, because the
//! addition could not begin before that.
//!
//! Invariant: a member that may have voted never starts on an empty directory, since it would have
//! forgotten its vote (Raft §5.2). A member with a name has been started. One without a name may
//! have lost its data before publishing the name, so only a learner's id is reused: no quorum has
//! counted it.

use kvraft_base::MemberId;

use super::{
    ListedMember, Missing, Outcome, PeerReport, Provenance, Refusal, Responses, SetAsideProof,
    Settings, Target,
};

/// The ways to join a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joining {
    /// Add a member.
    Add,
    /// Start as this learner.
    AsLearner(MemberId),
    /// Remove this voter, and add a member.
    InsteadOf(MemberId),
}

/// Decides by the first response. The caller puts the cluster's newest member list there.
pub(super) fn decide(settings: &Settings, responses: &Responses) -> Outcome {
    let Some(peer) = responses.running.first() else { return Outcome::Wait(Missing::Cluster) };
    let is_namesake =
        |it: &&ListedMember| !settings.name.is_empty() && it.info.name == settings.name;
    let own = peer.members.iter().find(|it| settings.has_address_of(&it.info));
    match (own, peer.members.iter().find(is_namesake)) {
        // As in etcd, a member has no name until its first start, so this one has never voted.
        (Some(own), _) if own.info.name.is_empty() => Outcome::Join(if own.is_learner {
            Joining::AsLearner(own.id)
        } else {
            Joining::InsteadOf(own.id)
        }),
        (Some(own), _) if settings.auto_rejoin => {
            Outcome::Replace(vec![Target { peer: 0, member: own.id }])
        }
        (Some(own), _) => Outcome::Refuse(Refusal::Started(own.id)),
        (None, Some(other)) => Outcome::Refuse(Refusal::NameTaken {
            name: settings.name.clone(),
            member: other.id,
            addresses: other.info.peer_addresses.join(","),
        }),
        (None, None) => Outcome::Join(Joining::Add),
    }
}

/// An unstarted learner that has taken the address of this server's removed member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Readded {
    /// The learner.
    pub member: MemberId,
    /// A peer that lists it, as an index into [`Responses::running`].
    pub peer: usize,
    report: PeerReport,
}

impl Readded {
    /// Searches the member lists of the cluster in `settings`.
    pub(super) fn find(settings: &Settings, responses: &Responses) -> Option<Self> {
        let (cluster, old) = settings.ids;
        let peers = responses.running.iter().enumerate().filter(|(_, it)| it.cluster == cluster);
        let listings = peers.filter_map(|(at, peer)| {
            let own = peer.members.iter().find(|it| settings.has_address_of(&it.info))?;
            Some((own.id, !own.is_learner || !own.info.name.is_empty(), at))
        });
        // Member ids only increase, so this is the newest listing.
        let (member, has_started, peer) = listings.max()?;
        let report = responses.reports(settings).swap_remove(peer);
        let is_removed = member > old && !report.members.contains(&old);
        (is_removed && !has_started).then_some(Self { member, peer, report })
    }

    /// Checks that `data` belongs to the learner's cluster. One with equal ids may be another one.
    /// This is a separate step because only a re-added server needs to read those ids.
    #[must_use]
    pub fn prove(&self, data: &Provenance) -> Option<SetAsideProof> {
        data.check(&self.report, &[]).ok().map(|()| SetAsideProof(()))
    }
}

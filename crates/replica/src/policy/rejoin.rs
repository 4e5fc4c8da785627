//! Decides whether the leader replaces the member of a server that has lost its data.
//!
//! [`startup`](crate::startup) decides when that server asks for it.

#[cfg(test)]
mod tests;

use kvraft_base::{MemberId, MemberInfo, without_scheme};
use kvraft_raft::{Change, PeerStatus, RoleName, Status};

/// The reason why a server does not replace a member now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplaceRefusal {
    /// The server knows no leader.
    #[error("it knows no leader")]
    NoLeader,
    /// Another server is the leader.
    #[error("it is not the leader")]
    NotLeader,
    /// A membership change is in progress.
    #[error("another membership change is in progress")]
    ChangePending,
    /// The member does not exist, or has other addresses than the requesting server.
    #[error("member {0:x} is not listed at this server's peer address")]
    NotListed(MemberId),
    /// A server is still running with the id of the member to replace.
    #[error("member {0:x} is still connected; stop that server, or give this one its own address")]
    StillConnected(MemberId),
    /// The other voters could not commit the change.
    #[error("the other voters that are connected and up to date do not form a quorum")]
    NoQuorum,
    /// Another member has not been promoted yet.
    #[error("member {0:x} is still joining; if it does not run, start it or remove it")]
    OtherMemberJoining(MemberId),
}

/// A request to replace a member, as the receiving server sees it.
#[derive(Clone, Copy, Debug)]
pub struct Replacement<'a> {
    /// The member to replace.
    pub member: MemberId,
    /// The name and addresses of the member to replace. The new member inherits them.
    pub info: &'a MemberInfo,
    /// The peer addresses of the requesting server.
    pub addresses: &'a [String],
}

impl Replacement<'_> {
    /// Returns the new member's id, and the changes to submit together.
    ///
    /// `status` may be stale. Raft rejects the changes if any member was added in the meantime,
    /// because the new id is then unavailable.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn plan(
        &self,
        status: &Status,
        cluster_version: u32,
        is_connected: impl Fn(MemberId) -> bool,
    ) -> Result<(MemberId, Vec<Change>), ReplaceRefusal> {
        let old = self.member;
        let members = &status.membership.members;
        if status.role != RoleName::Leader {
            return Err(if status.leader.is_some() {
                ReplaceRefusal::NotLeader
            } else {
                ReplaceRefusal::NoLeader
            });
        }
        if status.membership.is_pending() {
            return Err(ReplaceRefusal::ChangePending);
        }
        if !members.contains(old) || !share_address(&self.info.peer_addresses, self.addresses) {
            return Err(ReplaceRefusal::NotListed(old));
        }
        if old == status.id || is_connected(old) {
            return Err(ReplaceRefusal::StillConnected(old));
        }
        // Propose the removal only if it can be committed now. A configuration takes effect even
        // while uncommitted, so a stuck removal could prevent the old member from restoring the
        // quorum if its data comes back.
        let is_current = |peer: &PeerStatus| peer.matched >= status.commit && is_connected(peer.id);
        let is_available =
            |id| id == status.id || status.peers.iter().any(|it| it.id == id && is_current(it));
        if !members.is_quorum(is_available) {
            return Err(ReplaceRefusal::NoQuorum);
        }
        // Replace one voter at a time, because each replacement leaves the cluster a voter short
        // until its promotion.
        let joining = members.learners().iter().find(|learner| learner.promote);
        if let Some(learner) = joining
            && members.is_voter(old)
        {
            return Err(ReplaceRefusal::OtherMemberJoining(learner.id));
        }
        let id = super::membership::new_member_id(members, cluster_version);
        let info = self.info.clone();
        // The new member ends up with the old member's role.
        let promote = members.learner(old).is_none_or(|learner| learner.promote);
        Ok((id, vec![Change::Remove { id: old }, Change::AddLearner { id, info, promote }]))
    }
}

/// Whether two lists of peer addresses have one in common, with or without an HTTP scheme.
#[must_use]
pub(crate) fn share_address(one: &[String], other: &[String]) -> bool {
    one.iter().any(|left| other.iter().any(|right| without_scheme(left) == without_scheme(right)))
}

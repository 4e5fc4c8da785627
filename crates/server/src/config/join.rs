//! The membership that a new server receives from the cluster that it joins.
//!
//! The server needs a configuration before it is contacted by a leader, to know which peers to dial
//! and to accept.
//!
//! Invariant: the new server is always a learner in its initial configuration, which is not in the
//! log. As a learner it never campaigns or counts votes, so an outdated list is harmless. It learns
//! from the log that it is a voter.

use kvraft_base::{
    ClusterId, MemberId, MemberInfo, Members, MembersDraft, MembersError, limits, without_scheme,
};
use kvraft_proto::etcdserverpb as pb;

use super::{ConfigError, ServerConfig};

/// The cluster to join, as listed by one of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinInfo {
    /// The cluster's latest known committed membership. It need not include this server.
    pub members: Members,
}

impl ServerConfig {
    /// The configuration of this server as `member` of a running cluster with these `members`.
    ///
    /// # Errors
    /// As [`JoinInfo::from_list`].
    pub fn as_member(
        &self,
        cluster: ClusterId,
        member: MemberId,
        members: &[pb::Member],
    ) -> Result<Self, ConfigError> {
        let join = Some(JoinInfo::from_list(members)?);
        Ok(Self { join, ..self.clone().with_ids(cluster, member) })
    }
}

impl JoinInfo {
    /// Converts a `MemberList` or `MemberAdd` response, whose peer addresses are URLs.
    ///
    /// During a membership change, the list may have more voters than a configuration allows. The
    /// voters with the highest ids are kept. Any choice would do, since the server learns the full
    /// membership from the replicated log.
    ///
    /// # Errors
    /// [`ConfigError::Join`] if the list is not a valid configuration.
    pub fn from_list(list: &[pb::Member]) -> Result<Self, ConfigError> {
        let mut draft = MembersDraft::default();
        for member in list {
            let id = MemberId(member.id);
            let info = MemberInfo {
                name: member.name.clone(),
                peer_addresses: addresses(&member.peer_ur_ls),
                client_addresses: addresses(&member.client_ur_ls),
            };
            draft.infos.insert(id, info);
            draft.id_max = draft.id_max.max(id);
            if member.is_learner {
                draft.learners.insert(id, false);
            } else {
                draft.voters.insert(id);
            }
        }
        while draft.voters.len() > limits::VOTERS_MAX {
            if let Some(lowest) = draft.voters.pop_first() {
                draft.infos.remove(&lowest);
            }
        }
        Ok(Self { members: draft.finish().map_err(ConfigError::Join)? })
    }

    /// Returns the initial membership for the data directory of member `id`.
    ///
    /// # Errors
    /// [`ConfigError::Join`] if there is no other voter.
    pub(crate) fn first_members(&self, id: MemberId) -> Result<Members, ConfigError> {
        let mut draft = self.members.draft();
        draft.voters.remove(&id);
        if draft.voters.is_empty() {
            return Err(ConfigError::Join(MembersError::NoVoters));
        }
        draft.voters_outgoing.clear();
        // This server starts as a learner, so drop other learners if their number is at the limit.
        // The server learns of them again from the replicated log.
        draft.learners.remove(&id);
        while draft.learners.len() >= limits::LEARNERS_MAX {
            draft.learners.pop_first();
        }
        draft.learners.insert(id, false);
        draft.id_max = draft.id_max.max(id);
        let MembersDraft { voters, learners, infos, .. } = &mut draft;
        infos.retain(|id, _| voters.contains(id) || learners.contains_key(id));
        draft.finish().map_err(ConfigError::Join)
    }
}

fn addresses(urls: &[String]) -> Vec<String> {
    urls.iter().map(|url| without_scheme(url).to_owned()).collect()
}

//! Reading and changing cluster membership and leadership.
//!
//! Invariants:
//! - a membership change is sent at most once. If its outcome is unknown, the call returns
//!   [`Error::Unknown`], and [`Client::member_list`] shows whether it was applied;
//! - sessions do not cover these changes, so they carry no sequence numbers.

use kvraft_base::Address;
use kvraft_proto::{
    METADATA_PROMOTE,
    etcdserverpb::{
        MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
        MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
        MemberUpdateRequest, MemberUpdateResponse, MoveLeaderRequest, MoveLeaderResponse,
        cluster_client::ClusterClient, maintenance_client::MaintenanceClient,
    },
};
use kvraft_session::{EndpointId, Kind};
use tonic::{Request, metadata::MetadataValue};

use crate::{
    connection::{call::rpc, client::Client},
    error::Error,
};

/// The initial role of a new member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum NewMember {
    /// Counts toward the quorum immediately, but cannot contribute to it until it has caught up. A
    /// cluster with a single voter would lose its quorum, so such a kvraft cluster treats this as
    /// [`NewMember::LearnerToPromote`].
    Voter,
    /// Replicates the log, but does not vote.
    Learner,
    /// A learner that is promoted automatically once it has caught up. Only kvraft servers support
    /// this; in etcd it stays a learner.
    LearnerToPromote,
}

impl Client {
    /// Lists the members, with a linearizable read.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn member_list(&self) -> Result<MemberListResponse, Error> {
        let request = MemberListRequest { linearizable: true };
        self.call(Kind::Repeatable, request, rpc!(ClusterClient::new, member_list)).await
    }

    /// Lists the members from the given server's local state. Works without a leader.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn member_list_of(&self, endpoint: EndpointId) -> Result<MemberListResponse, Error> {
        let request = MemberListRequest { linearizable: false };
        let rpc = rpc!(ClusterClient::new, member_list);
        self.inner.call_on(Kind::Repeatable, endpoint, request, rpc).await
    }

    /// Adds a member that other servers will reach at these addresses: `host:port` or
    /// `http://host:port`.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn member_add<I, S>(
        &self,
        peer_addresses: I,
        kind: NewMember,
    ) -> Result<MemberAddResponse, Error>
    where
        I: IntoIterator<Item = S>,
        S: AsRef<str>,
    {
        let is_learner = kind != NewMember::Voter;
        let request = MemberAddRequest { peer_ur_ls: urls(peer_addresses), is_learner };
        let rpc = |channel, mut request: Request<MemberAddRequest>| async move {
            if kind == NewMember::LearnerToPromote {
                let yes = MetadataValue::from_static("true");
                request.metadata_mut().insert(METADATA_PROMOTE, yes);
            }
            ClusterClient::new(channel).member_add(request).await
        };
        self.call(Kind::Once, request, rpc).await
    }

    /// Makes a learner a voter.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn member_promote(&self, id: u64) -> Result<MemberPromoteResponse, Error> {
        let request = MemberPromoteRequest { id };
        self.call(Kind::Once, request, rpc!(ClusterClient::new, member_promote)).await
    }

    /// Removes a member permanently.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn member_remove(&self, id: u64) -> Result<MemberRemoveResponse, Error> {
        let request = MemberRemoveRequest { id };
        self.call(Kind::Once, request, rpc!(ClusterClient::new, member_remove)).await
    }

    /// Updates a member's peer addresses, in the format of [`Client::member_add`].
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn member_update<I, S>(
        &self,
        id: u64,
        peer_addresses: I,
    ) -> Result<MemberUpdateResponse, Error>
    where
        I: IntoIterator<Item = S>,
        S: AsRef<str>,
    {
        let request = MemberUpdateRequest { id, peer_ur_ls: urls(peer_addresses) };
        self.call(Kind::Once, request, rpc!(ClusterClient::new, member_update)).await
    }

    /// Asks the given server, which must be the leader, to transfer leadership to the member
    /// `target`. If `target` is 0, a kvraft server chooses the successor.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn move_leader(
        &self,
        endpoint: EndpointId,
        target: u64,
    ) -> Result<MoveLeaderResponse, Error> {
        let request = MoveLeaderRequest { target_id: target };
        let rpc = rpc!(MaintenanceClient::new, move_leader);
        self.inner.call_on(Kind::Once, endpoint, request, rpc).await
    }
}

/// Adds a scheme to peer addresses that lack one, as etcd requires.
fn urls<I, S>(addresses: I) -> Vec<String>
where
    I: IntoIterator<Item = S>,
    S: AsRef<str>,
{
    addresses.into_iter().map(|address| Address::new(address.as_ref()).to_url("http")).collect()
}

#[cfg(test)]
mod tests;

//! Decides whether a running cluster is the one that a new server's settings mean.
//!
//! The addresses in `join` and `join-peers` prove nothing, because settings get copied. A server
//! therefore runs these checks before it changes a cluster's members.
//!
//! A cluster that was adopted from etcd, or restored without a server's settings, has an id that no
//! token yields. Its token is the one in its members' settings, if they have one.

use kvraft_base::ClusterId;

use super::{ListedMember, Responses, RunningPeer, SALT_MASK, Settings};

/// The settings that restrict the clusters that a server may join.
#[derive(Clone, Debug, Default)]
pub struct Applicant {
    /// The unsalted cluster id of the token, if the settings name one.
    pub token: Option<ClusterId>,
    /// The cluster id, if the settings state it.
    pub cluster: Option<ClusterId>,
}

/// A running cluster.
#[derive(Clone, Debug, Default)]
pub struct FoundCluster {
    /// Its id.
    pub id: ClusterId,
    /// Its members.
    pub members: Vec<ListedMember>,
    /// Whether its id is known to derive from the settings with which it was founded.
    pub has_derived_id: bool,
    /// The [token](Applicant::token) of each member that has responded.
    pub tokens: Vec<Option<ClusterId>>,
}

/// The reason why a server must not change a cluster's members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// The server was asked to restore, and the cluster is not its own.
    #[error(
        "restore-from is set, but the settings lead to the running cluster {0:x}, of which this \
         server is not a member. To restore, remove `join` and `join-peers`, and list only the \
         restoring servers in `members` (with etcd's flags: in --initial-cluster). To join that \
         cluster instead, remove restore-from"
    )]
    Restoring(ClusterId),
    /// The cluster has another token.
    #[error(
        "cluster token mismatch: the settings lead to the running cluster {0:x}, which does not \
         have this server's cluster-token (--initial-cluster-token). To join it, use the token of \
         its members, or none if they have none. For a separate cluster, remove its addresses \
         from `join`, `join-peers` and `members` (with etcd's flags: from --initial-cluster), and \
         delete any file 'join.pending' in the data directory"
    )]
    Token(ClusterId),
    /// No member has reported its token. A later attempt may succeed.
    #[error(
        "cannot compare cluster tokens, because no member of cluster {0:x} responds at its peer \
         address; check the network and the peer certificates"
    )]
    TokenUnknown(ClusterId),
}

impl Applicant {
    /// Whether [`Self::check`] needs the tokens of the members of `cluster`.
    #[must_use]
    pub fn needs_tokens(&self, cluster: ClusterId) -> bool {
        self.token.is_some_and(|token| (token.0 ^ cluster.0) & !SALT_MASK != 0)
    }

    /// Whether the server may join a cluster that its settings do not lead to. Without a token, it
    /// could not recognize that cluster.
    #[must_use]
    pub fn follows_calls(&self, settings: &Settings) -> bool {
        settings.auto_rejoin && self.token.is_some()
    }

    /// The addresses of the peers and callers whose cluster has this server's token and awaits it.
    ///
    /// A cluster that lists a started member at this address does not count: that member's machine
    /// may be gone, and its address reused.
    #[must_use]
    pub fn find_inviters(&self, settings: &Settings, responses: &Responses) -> Vec<String> {
        let is_vacancy = |member: &ListedMember| {
            member.is_learner
                && member.info.name.is_empty()
                && settings.has_address_of(&member.info)
        };
        let invites = |peer: &&RunningPeer| {
            self.follows_calls(settings)
                && !self.needs_tokens(peer.cluster)
                && self.cluster.is_none_or(|stated| stated == peer.cluster)
                && peer.members.iter().any(is_vacancy)
        };
        let peers = responses.running.iter().chain(&responses.callers);
        peers.filter(invites).map(|peer| peer.address.clone()).collect()
    }

    /// Checks that the server may become a member of `cluster`.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn check(&self, settings: &Settings, cluster: &FoundCluster) -> Result<(), Denial> {
        // A member that has lost its data may still have `restore-from` from a finished restore.
        let is_listed = cluster.members.iter().any(|member| settings.has_address_of(&member.info));
        if settings.has_restore && !is_listed {
            return Err(Denial::Restoring(cluster.id));
        }
        if !self.needs_tokens(cluster.id) || cluster.tokens.contains(&self.token) {
            return Ok(());
        }
        if cluster.tokens.is_empty() {
            return Err(Denial::TokenUnknown(cluster.id));
        }
        let names_other_token = cluster.tokens.iter().any(Option::is_some);
        let is_stated = self.cluster == Some(cluster.id);
        if names_other_token || (cluster.has_derived_id && !is_stated) {
            return Err(Denial::Token(cluster.id));
        }
        Ok(())
    }
}

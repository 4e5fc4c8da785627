//! The outcomes of [`Startup::decide`](super::Startup::decide).

use kvraft_base::{ClusterId, MemberId};

use super::{AbsentMember, Adoption, ForeignData, Joining, Readded, SetAsideProof, Target};

/// The next step of a starting server. An index refers to
/// [`Responses::running`](super::Responses::running).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Start as an initial member.
    Found(Founding),
    /// Take over etcd's data.
    Adopt(Adoption),
    /// Become a new member of a running cluster.
    Join(Joining),
    /// Start on the data directory, or keep running on it.
    Start,
    /// Ask these peers, one after another, to replace this server's old member, until one agrees.
    Replace(Vec<Target>),
    /// Set the data aside and become this learner, if [`Readded::prove`] accepts the data.
    /// Otherwise start on the data.
    Rejoin(Readded),
    /// Query the peers again at once.
    QueryAgain,
    /// Do not serve, and query the peers again later.
    Wait(Missing),
    /// Do not start, and leave the data directory as it is.
    Refuse(Refusal),
}

/// The ways to start as an initial member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Founding {
    /// No peer with this cluster's data has responded, so the cluster will be new and empty.
    New,
    /// A peer has data. The peers admit this server only if its member has never voted.
    Late,
    /// The listed members form this cluster, whose ids have another salt. Take those ids, and
    /// decide again.
    WithIds(ClusterId),
    /// The other initial members cannot found the cluster without this one. Set the directory
    /// aside, and start as this member in the list of the peer with this index.
    Again(usize, MemberId, SetAsideProof),
    /// Keep the data, and become the only member of a new cluster.
    Forced,
}

/// The reason why a server must wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Missing {
    /// No peer with a log has responded.
    Cluster,
    /// The cluster has no member with this server's address.
    Listing,
    /// No peer has proven the origin of the data, and no leader has responded.
    Proof,
    /// No peer of the directory's cluster has confirmed that its member was removed.
    Removal,
    /// Another member runs etcd or has its data, and this server has none.
    EtcdData,
    /// etcd's data cannot be adopted without these members.
    Members(Vec<AbsentMember>),
}

/// The reason why a server must not start. Each message names the next step.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// An operator has removed this server.
    #[error(
        "this server was removed from the cluster, and no member has its address; exiting. Its \
         data directory can be deleted"
    )]
    Removed,
    /// The data is damaged or outdated, and `auto-rejoin` is off.
    #[error("its data is unusable: remove its member, and join with an empty data directory")]
    Unusable,
    /// A cluster lists this server's address, but must not replace the data in its directory.
    #[error(
        "{0}, so auto-rejoin does not replace it. Mount this server's own volume, or empty the \
         directory if its data is not needed"
    )]
    Foreign(ForeignData),
    /// The settings specify another cluster id.
    #[error(
        "the settings specify cluster {stated:x}, but {address} lists this server in cluster \
         {listed:x}. Correct the cluster id or the peer addresses"
    )]
    ClusterId {
        /// The configured id.
        stated: ClusterId,
        /// The peer's address.
        address: String,
        /// The peer's cluster.
        listed: ClusterId,
    },
    /// The settings specify another cluster token.
    #[error(
        "cluster token mismatch: {address} lists this server in cluster {listed:x}, whose id is \
         not derived from the configured token. Correct the token or the peer addresses. If that \
         cluster was restored or recovered, add --cluster-id 0x{listed:x} (with etcd's flags: use \
         the --initial-cluster-token with which its members run)"
    )]
    ClusterToken {
        /// The peer's address.
        address: String,
        /// The peer's cluster.
        listed: ClusterId,
    },
    /// The directory is empty, but the member at this server's address may have voted.
    #[error(
        "member {0:x} has this server's address and has been started before, but this data \
         directory is empty. If these settings were copied from another machine, remove no \
         member. Otherwise, a server that has lost its data must join as a new member, after \
         `kvraft member remove {0:#x}` or with --auto-rejoin. With etcd's flags, joining needs \
         --initial-cluster-state=existing"
    )]
    Started(MemberId),
    /// The only initial member is empty, but a running cluster has a member at its address.
    #[error(
        "it would found a second cluster: the running server at {address} lists this server as \
         member {member:x}. If the old data directory still exists (is the volume mounted?), \
         start with that one. Otherwise run `kvraft member remove {member:#x}` on that cluster, \
         empty this data directory, and start with --join ENDPOINTS (with etcd's flags: \
         --initial-cluster-state=existing). To create a separate cluster, only remove that member, \
         or stop the servers of that cluster"
    )]
    Listed {
        /// The address of a server of that cluster.
        address: String,
        /// The member at this server's address.
        member: MemberId,
    },
    /// Another member has the name of a joining server.
    #[error("the name {name} is already used by member {member:x} at {addresses}: choose another")]
    NameTaken {
        /// The name.
        name: String,
        /// The other member.
        member: MemberId,
        /// Its peer addresses.
        addresses: String,
    },
    /// This server would found an empty cluster, although it or a peer has `restore-from`.
    #[error(
        "it would found an empty cluster, but restore-from is set here or on a peer. To restore, \
         start all members with that setting and with empty data directories. To create an empty \
         cluster, remove it from all members"
    )]
    Restoring,
    /// This server would found an empty cluster, although its settings select a state to restore.
    #[error(
        "it would found an empty cluster, but restore-at or restore-revision is set. To restore, \
         set restore-from too. To create an empty cluster, remove that setting"
    )]
    RestorePoint,
    /// The cluster that this server was about to rejoin has lost its data too.
    #[error("the other members now wait to restore a backup; start this server again to take part")]
    RestoreBegan,
    /// `force-new-cluster` is set, but the directory is empty.
    #[error(
        "force-new-cluster is set, but there is no data to continue from. Mount or restore the \
         data; to create an empty cluster, remove that setting"
    )]
    NothingToForce,
    /// `force-new-cluster` is set, but the cluster has a quorum. Holds the members that respond.
    #[error(
        "force-new-cluster is set, but the cluster still has a quorum: {0} responded. Start \
         without that setting, and no data is lost; or stop those servers first, to abandon them"
    )]
    Quorum(String),
    /// The directory has etcd's data, but `member-directory` is off.
    #[error(
        "it holds etcd's data. To adopt that, start with etcd's flags: 'kvraft etcd FLAGS'. To \
         copy it into another directory, see 'kvraft import --help'"
    )]
    EtcdData,
    /// etcd's data has no WAL, and so no ids.
    #[error(
        "it holds etcd's database, but no WAL. If etcd ran with --wal-dir, add that flag. If the \
         database is a snapshot, restore it with 'etcdutl snapshot restore' or 'kvraft restore', \
         or add --force-new-cluster to serve it as a cluster of one"
    )]
    NoWal,
    /// etcd's data does not list the member that owns the WAL.
    #[error(
        "etcd's data does not list member {0:x}, which owns the WAL. That member was removed, or \
         had not finished joining: delete the folder 'member', and join again. To serve this data \
         as a cluster of one, add --force-new-cluster"
    )]
    NotListed(MemberId),
    /// A member holds keys of etcd's v2 API.
    #[error(
        "etcd holds keys of the v2 API, and kvraft serves only the v3 API. Start etcd again, move \
         their clients to v3, and delete the keys; or see 'kvraft import --skip-v2'"
    )]
    V2Keys,
    /// etcd's members disagree on the cluster id or the member list.
    #[error(
        "the server at {0} has etcd's data with another cluster id or member list. If the data was \
         restored, restore it on all members with the same --initial-cluster and token. Otherwise \
         start etcd on all members, wait until 'etcdctl member list' agrees, and stop them cleanly"
    )]
    MemberLists(String),
    /// A majority of the members was restored from a snapshot, but this one was not.
    #[error(
        "a majority of the members was restored from a snapshot, but member {0} has its earlier \
         data. Restore the same snapshot there too"
    )]
    NotRestored(String),
    /// A learner has applied entries that no voter has applied.
    #[error(
        "learner {0} has newer data than the voters. Start etcd on all members, and stop them \
         cleanly. If this persists, remove that learner"
    )]
    NewerLearner(String),
    /// etcd has found that its members have different data.
    #[error(
        "etcd has raised a CORRUPT alarm. Compare copies of the databases with 'etcdutl hashkv \
         --rev', start etcd without the member that differs, replace that member, and run 'etcdctl \
         alarm disarm'. To accept one member's data as it is, see 'kvraft import --help'"
    )]
    CorruptAlarm,
    /// This member's database and the newest one differ in the history that they share.
    #[error(
        "member {0} and the member with the highest index have different data, so one of them is \
         corrupt. Compare copies of the databases with 'etcdutl hashkv --rev', start etcd without \
         the member that differs, and replace that member"
    )]
    Contradiction(String),
    /// Two databases have equal indexes, but differ.
    #[error(
        "members {one} and {other} have different data at etcd's index {index}. If the data was \
         restored, restore the same snapshot on all members. Otherwise one of them is corrupt: \
         compare copies of the databases with 'etcdutl hashkv --rev', start etcd without any \
         member that differs, and replace that member"
    )]
    Hashes {
        /// One member.
        one: String,
        /// The other member.
        other: String,
        /// Their consistent index.
        index: u64,
    },
    /// A request that may have been acknowledged is in no database.
    #[error(
        "etcd's WAL holds requests up to index {last} that may have been acknowledged, but its \
         database ends at {index}. Start etcd again (3.5 or later), stop its clients, and stop it \
         with SIGTERM. To continue without these requests, see 'kvraft import --skip-wal'"
    )]
    LaterRequests {
        /// The index of the last request.
        last: u64,
        /// The highest consistent index.
        index: u64,
    },
}

impl Outcome {
    /// Whether a running server must stop for this outcome. It keeps running while it requests a
    /// replacement, and also if its data must not be replaced, because a quorum may need that data.
    #[must_use]
    pub fn stops_server(&self) -> bool {
        matches!(
            self,
            Self::Found(_)
                | Self::Wait(Missing::EtcdData)
                | Self::Refuse(Refusal::Started(_) | Refusal::Listed { .. } | Refusal::Restoring)
        )
    }
}

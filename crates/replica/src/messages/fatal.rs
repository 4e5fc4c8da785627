//! Fatal errors, with remedies for the operator.

use kvraft_base::{Damage, DiskError, Index, MemberId, Position};
use kvraft_kv::{StateError, Unsupported};
use kvraft_store::{ImportError, TableError};

/// The reason why this server must stop. The failed operation is never retried, because a disk
/// cannot be trusted after an error.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// Reading or writing the journal failed.
    #[error("journal: {0}")]
    Journal(DiskError),
    /// Stored state is damaged.
    #[error("damage: {0}")]
    Damage(#[from] Damage),
    /// The only member cannot load its state or apply its log without a damaged record. The host
    /// adds the command that salvages the data directory.
    #[error(
        "cannot continue without a damaged record ({0}): this is the only member, and its journal \
         cannot rebuild the table. No data was changed. Put back an intact copy of the file, \
         restore a backup, or salvage the rest"
    )]
    RecordLost(Damage),
    /// Writing the table failed.
    #[error("table: {0}")]
    Table(#[from] TableError),
    /// Another process runs as this member, and takes precedence: see [`Arbiter`](crate::Arbiter).
    #[error(
        "cannot connect to member {peer:x}: another process runs as this member at its peer \
         address, so this data directory is a copy. To move the member, stop that process and \
         register the new address with 'kvraft member update'. To run a copy as a separate \
         cluster, use 'kvraft export' and 'kvraft restore'"
    )]
    Superseded {
        /// The peer that this server tried to connect to.
        peer: MemberId,
    },
    /// A committed configuration removed this server. Removal is permanent, because ids are not
    /// reused.
    #[error("this server was removed from the cluster by the change at {index}")]
    Removed {
        /// The index of the configuration entry, or the applied index if the removal was already in
        /// the state at startup.
        index: Index,
    },
    /// This server has a new data directory and is configured as an initial member, but the cluster
    /// has since removed it.
    #[error(
        "the data directory is new, and member {peer:x} reports that the cluster has removed \
         this server, member {member:x}, by the change at {index}. If the old directory still \
         exists (is the volume mounted?), start with that one. Otherwise find this server in \
         'kvraft member list', remove it, and start it with an empty data directory and --join \
         ENDPOINTS (with etcd's flags: --initial-cluster-state=existing). To create another \
         cluster, start it with an empty data directory and another --cluster-id (with etcd's \
         flags: --initial-cluster-token)"
    )]
    FounderRemoved {
        /// This server's configured member id.
        member: MemberId,
        /// The peer that reported it.
        peer: MemberId,
        /// The index of the configuration that excludes this server.
        index: Index,
    },
    /// This server has a new data directory, but a peer knows the member with a different one. The
    /// member's votes and acknowledged entries are lost.
    #[error(
        "member {peer:x} knows this member, {member:x}, by another data directory: this one \
         is new, so the member's votes and acknowledged entries are lost. If the old directory \
         still exists (is the volume mounted?), start with that one. Otherwise bring this \
         server back as a new member: 'kvraft member remove {member:#x}', then 'kvraft server \
         --join ENDPOINTS' (with etcd's flags: --initial-cluster-state=existing) with an \
         empty data directory"
    )]
    DiskReplaced {
        /// This server.
        member: MemberId,
        /// The peer that reported it.
        peer: MemberId,
    },
    /// This server is a cluster of one, but the leader of a cluster with the same ids knows its
    /// member by another data directory.
    #[error(
        "member {leader:x} leads a cluster that knows this member, {member:x}, by another data \
         directory, so this server runs a second cluster with the same ids. If the old directory \
         still exists (is the volume mounted?), start with that one. Otherwise save this \
         server's writes with 'kvraft export', run 'kvraft member remove {member:#x}' on the \
         other cluster, and then 'kvraft server --join ENDPOINTS' (with etcd's flags: \
         --initial-cluster-state=existing) with an empty data directory. To keep this cluster \
         instead, stop the servers of the other one, and delete the file 'second-cluster' from \
         this data directory"
    )]
    SecondCluster {
        /// This server.
        member: MemberId,
        /// The leader of the other cluster.
        leader: MemberId,
    },
    /// This server's log ends before a position that it once acknowledged to a peer: the data
    /// directory was replaced with an older copy.
    #[error(
        "this member, {member:x}, acknowledged the log up to {confirmed} to member {peer:x}, \
         but its data directory ends at {last}: it is an older copy, in which votes and \
         acknowledged entries are missing. Start with the newest directory, or bring this \
         server back as a new member: 'kvraft member remove {member:#x}', then 'kvraft server \
         --join ENDPOINTS' (with etcd's flags: --initial-cluster-state=existing) with an empty \
         data directory"
    )]
    DiskOlder {
        /// This server.
        member: MemberId,
        /// The peer that reported it.
        peer: MemberId,
        /// The position that this server acknowledged to that peer.
        confirmed: Position,
        /// The last position in this server's log.
        last: Position,
    },
    /// The leader's log lacks entries that are committed on this server. The majority that elected
    /// this leader must therefore have lost those entries.
    #[error(
        "the log of the leader, member {leader:x}, lacks entries that were committed here, up \
         to index {commit}: another server was started on an older copy of its data, or its \
         disk has lost writes. Save this server's data with 'kvraft export'. Then bring this \
         server back as a new member, with 'kvraft member remove {member:#x}' and 'kvraft \
         server --join ENDPOINTS' (with etcd's flags: --initial-cluster-state=existing) with an \
         empty data directory; or stop the others, and continue from this data with \
         'kvraft recover'"
    )]
    OthersOlder {
        /// This server.
        member: MemberId,
        leader: MemberId,
        /// This server's commit index.
        commit: Index,
    },
    /// The log or a received snapshot has a cluster version that this build does not support.
    /// Nothing was changed.
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    /// Installing a received snapshot failed half-way.
    #[error("snapshot: {0}")]
    Import(#[from] ImportError),
    /// The data directory's path no longer leads to the directory that this server has locked.
    #[error(transparent)]
    DirectoryLost(DiskError),
    /// The table was deleted to make space for a snapshot. The server must start again.
    #[error(
        "discarded the outdated table, because the disk has no space to catch up beside it; a \
         quorum of other members holds its data, and the next start receives a snapshot"
    )]
    TableDiscarded,
}

impl Fatal {
    /// Whether this server can continue as a new member, on an empty data directory.
    #[must_use]
    pub fn needs_new_member(&self) -> bool {
        matches!(
            self,
            Self::Removed { .. }
                | Self::FounderRemoved { .. }
                | Self::DiskReplaced { .. }
                | Self::DiskOlder { .. }
        )
    }
}

impl From<StateError> for Fatal {
    fn from(error: StateError) -> Self {
        match error {
            StateError::Damage(damage) => Self::Damage(damage),
            StateError::Unsupported(unsupported) => Self::Unsupported(unsupported),
        }
    }
}

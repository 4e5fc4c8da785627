//! The state machine's responses: etcd's response messages, field by field.
//!
//! Each `revision` field goes into the response header.

use bytes::Bytes;
use kvraft_base::{ClientId, LeaseId, Revision};

use crate::{
    api::{
        auth::{AuthAnswer, AuthStatus},
        deferred::DeferredPairs,
        metadata::MetadataUpdate,
        quota::Quota,
    },
    types::key_value::KeyValue,
};

/// The response to a range request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RangeResponse {
    /// The store's revision at the time of the read, not the requested revision.
    pub revision: Revision,
    /// The pairs, in the requested order.
    pub kvs: Vec<KeyValue>,
    /// Replaces `kvs` if the pairs are too large to be held inline.
    pub deferred: Option<Box<DeferredPairs>>,
    /// Whether the limit truncated the pairs.
    pub more: bool,
    /// The number of keys in the range at that revision, ignoring the limit and filters.
    pub count: i64,
}

/// The response to a put.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PutResponse {
    /// The revision of the write.
    pub revision: Revision,
    /// The previous pair, if it was requested and existed.
    pub prev_kv: Option<KeyValue>,
    /// Replaces `prev_kv` if the pair is too large to be held inline.
    pub deferred: Option<Box<DeferredPairs>>,
}

/// The response to a delete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct DeleteRangeResponse {
    /// The revision of the deletion, or the current revision if nothing was deleted.
    pub revision: Revision,
    /// The number of keys deleted.
    pub deleted: i64,
    /// The deleted pairs, if requested.
    pub prev_kvs: Vec<KeyValue>,
    /// Replaces `prev_kvs` if the pairs are too large to be held inline.
    pub deferred: Option<Box<DeferredPairs>>,
}

/// The response to one operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ResponseOp {
    /// The response to a range.
    Range(RangeResponse),
    /// The response to a put.
    Put(PutResponse),
    /// The response to a delete.
    DeleteRange(DeleteRangeResponse),
    /// The response to a nested transaction. As in etcd, its revision is 0, because only the
    /// outermost has a header.
    Txn(TxnResponse),
}

/// The response to a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TxnResponse {
    /// The store's revision afterwards.
    pub revision: Revision,
    /// Whether all comparisons held.
    pub succeeded: bool,
    /// One for each operation of the branch that was taken.
    pub responses: Vec<ResponseOp>,
}

/// The response to a compaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CompactResponse {
    /// The store's revision.
    pub revision: Revision,
}

/// etcd's hash over the records up to a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct HashKvResponse {
    /// The store's revision.
    pub revision: Revision,
    /// CRC-32C.
    pub hash: u32,
    /// The compaction revision at the time of hashing, or -1 if nothing was compacted.
    pub compact_revision: Revision,
    /// The last revision included in the hash.
    pub hash_revision: Revision,
}

/// The response to a [`crate::Request`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Response {
    /// The key was written.
    Put(PutResponse),
    /// The keys were deleted.
    DeleteRange(DeleteRangeResponse),
    /// The transaction was executed.
    Txn(TxnResponse),
    /// The history was compacted.
    Compact(CompactResponse),
    /// The session was opened.
    SessionOpened {
        /// The store's revision.
        revision: Revision,
        /// The session's client id.
        client: ClientId,
    },
    /// The session was closed.
    SessionClosed {
        /// The store's revision.
        revision: Revision,
    },
    /// The lease was granted.
    LeaseGranted {
        /// The store's revision.
        revision: Revision,
        /// The lease id.
        lease: LeaseId,
        /// The granted TTL, in seconds.
        ttl_s: i64,
    },
    /// The lease and its keys were deleted.
    LeaseRevoked {
        /// The revision of the deletion, or the current revision if the lease had no keys.
        revision: Revision,
        /// The lease id.
        lease: LeaseId,
    },
    /// The leader's lease updates and expiries were applied.
    LeasesTended {
        /// The store's revision.
        revision: Revision,
        /// All leases that the request named.
        leases: Vec<LeaseId>,
    },
    /// The auth change was applied.
    Auth {
        /// The store's revision.
        revision: Revision,
    },
    /// The cluster version is at least the requested one.
    VersionRaised {
        /// The store's revision.
        revision: Revision,
        /// The cluster's version.
        version: u32,
    },
    /// The request limits or an alarm were set.
    Set {
        /// The store's revision.
        revision: Revision,
        /// Whether the setting had another value before.
        has_changed: bool,
    },
}

impl Response {
    /// The revision for the header.
    #[must_use]
    pub fn revision(&self) -> Revision {
        match self {
            Self::Put(response) => response.revision,
            Self::DeleteRange(response) => response.revision,
            Self::Txn(response) => response.revision,
            Self::Compact(response) => response.revision,
            Self::SessionOpened { revision, .. }
            | Self::SessionClosed { revision }
            | Self::LeaseGranted { revision, .. }
            | Self::LeaseRevoked { revision, .. }
            | Self::LeasesTended { revision, .. }
            | Self::Auth { revision }
            | Self::Set { revision, .. }
            | Self::VersionRaised { revision, .. } => *revision,
        }
    }

    /// Returns a copy of a lease response with the revision at which the leases were deleted.
    pub(crate) fn with_revision(&self, revision: Revision) -> Self {
        match self {
            Self::LeaseRevoked { lease, .. } => Self::LeaseRevoked { revision, lease: *lease },
            Self::LeasesTended { leases, .. } => {
                Self::LeasesTended { revision, leases: leases.clone() }
            }
            other => unreachable!("{other:?} revokes no lease"),
        }
    }

    /// The leases that the request may have changed.
    #[must_use]
    pub fn leases(&self) -> &[LeaseId] {
        match self {
            Self::LeaseGranted { lease, .. } | Self::LeaseRevoked { lease, .. } => {
                std::slice::from_ref(lease)
            }
            Self::LeasesTended { leases, .. } => leases,
            Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Txn(_)
            | Self::Compact(_)
            | Self::SessionOpened { .. }
            | Self::SessionClosed { .. }
            | Self::Auth { .. }
            | Self::Set { .. }
            | Self::VersionRaised { .. } => &[],
        }
    }
}

impl Response {
    /// Whether any of its pairs are deferred.
    #[must_use]
    pub fn has_deferred(&self) -> bool {
        match self {
            Self::Put(put) => put.deferred.is_some(),
            Self::DeleteRange(delete) => delete.deferred.is_some(),
            Self::Txn(txn) => txn.has_deferred(),
            Self::Compact(_)
            | Self::SessionOpened { .. }
            | Self::SessionClosed { .. }
            | Self::LeaseGranted { .. }
            | Self::LeaseRevoked { .. }
            | Self::LeasesTended { .. }
            | Self::Auth { .. }
            | Self::Set { .. }
            | Self::VersionRaised { .. } => false,
        }
    }
}

impl TxnResponse {
    /// Whether any of its operations has deferred pairs.
    #[must_use]
    pub fn has_deferred(&self) -> bool {
        self.responses.iter().any(|response| match response {
            ResponseOp::Range(range) => range.deferred.is_some(),
            ResponseOp::Put(put) => put.deferred.is_some(),
            ResponseOp::DeleteRange(delete) => delete.deferred.is_some(),
            ResponseOp::Txn(txn) => txn.has_deferred(),
        })
    }
}

/// The response to a [`crate::Query`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// The pairs of a range.
    Range(RangeResponse),
    /// The total size of a range's keys, in bytes.
    KeysSize(u64),
    /// A read-only transaction.
    Txn(TxnResponse),
    /// A batch of deferred pairs, each encoded as an `mvccpb.KeyValue`.
    Pairs(Vec<Bytes>),
    /// etcd's hash.
    HashKv(HashKvResponse),
    /// A hash over every record.
    Hash {
        /// The store's revision.
        revision: Revision,
        /// CRC-32C.
        hash: u32,
    },
    /// A lease.
    Lease(LeaseAnswer),
    /// All leases.
    Leases {
        /// The store's revision.
        revision: Revision,
        /// The lease ids, sorted.
        leases: Vec<LeaseId>,
    },
    /// All storage quotas, ordered by prefix.
    Quotas(Vec<(Bytes, Quota)>),
    /// Changes of users, roles and leases.
    Metadata(MetadataUpdate),
    /// The response to a query about users and roles.
    Auth {
        /// The store's revision.
        revision: Revision,
        /// The requested data.
        answer: AuthAnswer,
    },
    /// The action is permitted.
    Allowed {
        /// The authentication status on which the decision was based.
        status: AuthStatus,
        /// For each range to watch, whether it is permitted.
        watchable: Vec<bool>,
    },
}

/// A lease in the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LeaseAnswer {
    /// The store's revision.
    pub revision: Revision,
    /// The TTL in seconds, or `None` if the lease does not exist.
    pub ttl_s: Option<i64>,
    /// The attached keys, sorted.
    pub keys: Vec<Bytes>,
}

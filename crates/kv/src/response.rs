//! What the state machine answers: etcd's response messages, field by field.
//!
//! `revision` is what goes into the response's header.

use bytes::Bytes;
use kvraft_base::{ClientId, Revision};

use crate::{
    auth::{AuthAnswer, AuthStatus},
    deferred::DeferredPairs,
    key_value::KeyValue,
};

/// Pairs of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RangeResponse {
    /// The store's revision when this was read, not the one asked for.
    pub revision: Revision,
    /// The pairs, in the order asked for.
    pub kvs: Vec<KeyValue>,
    /// Replaces `kvs` if the pairs are too large to be held inline.
    pub deferred: Option<Box<DeferredPairs>>,
    /// Whether the limit cut the pairs.
    pub more: bool,
    /// How many keys the range holds at that revision, whatever the limit and the filters.
    pub count: i64,
}

/// One key was written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PutResponse {
    /// The revision of the write.
    pub revision: Revision,
    /// The pair as it was before, if asked for and there.
    pub prev_kv: Option<KeyValue>,
    /// Replaces `prev_kv` if the pair is too large to be held inline.
    pub deferred: Option<Box<DeferredPairs>>,
}

/// Keys were deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct DeleteRangeResponse {
    /// The revision of the deletion; the current one if nothing was there.
    pub revision: Revision,
    /// How many keys.
    pub deleted: i64,
    /// The pairs as they were before, if asked for.
    pub prev_kvs: Vec<KeyValue>,
    /// Replaces `prev_kvs` if the pairs are too large to be held inline.
    pub deferred: Option<Box<DeferredPairs>>,
}

/// The answer to one operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ResponseOp {
    /// Read.
    Range(RangeResponse),
    /// Written.
    Put(PutResponse),
    /// Deleted.
    DeleteRange(DeleteRangeResponse),
    /// A transaction within. Its revision is 0, as in etcd: only the outermost has a header.
    Txn(TxnResponse),
}

/// A transaction was done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TxnResponse {
    /// The store's revision afterwards.
    pub revision: Revision,
    /// Whether all comparisons held.
    pub succeeded: bool,
    /// One for each operation of the branch that was taken.
    pub responses: Vec<ResponseOp>,
}

/// History was forgotten.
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
    /// The compaction that the hash assumes; -1 if there was none.
    pub compact_revision: Revision,
    /// Up to and with which revision it covers.
    pub hash_revision: Revision,
}

/// What came of a [`crate::Request`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Response {
    /// Written.
    Put(PutResponse),
    /// Deleted.
    DeleteRange(DeleteRangeResponse),
    /// Done.
    Txn(TxnResponse),
    /// Forgotten.
    Compact(CompactResponse),
    /// The session exists from now on.
    SessionOpened {
        /// The store's revision.
        revision: Revision,
        /// Its id.
        client: ClientId,
    },
    /// The session exists no more.
    SessionClosed {
        /// The store's revision.
        revision: Revision,
    },
    /// The lease exists from now on.
    LeaseGranted {
        /// The store's revision.
        revision: Revision,
        /// Its id.
        lease: i64,
        /// How long it lives, in seconds.
        ttl_s: i64,
    },
    /// The lease and its keys exist no more.
    LeaseRevoked {
        /// The revision of the deletion; the current one if it had no keys.
        revision: Revision,
        /// Its id.
        lease: i64,
    },
    /// What the leader has said of leases holds.
    LeasesTended {
        /// The store's revision.
        revision: Revision,
        /// Whatever lease was named.
        leases: Vec<i64>,
    },
    /// Users and roles are as they were wanted.
    Auth {
        /// The store's revision.
        revision: Revision,
    },
    /// The cluster has a version that is as new as the wanted one.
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

    /// This response with the revision at which leases have ended, once that is known.
    pub(crate) fn at(&self, revision: Revision) -> Self {
        match self {
            Self::LeaseRevoked { lease, .. } => Self::LeaseRevoked { revision, lease: *lease },
            Self::LeasesTended { leases, .. } => {
                Self::LeasesTended { revision, leases: leases.clone() }
            }
            other => unreachable!("{other:?} ends no lease"),
        }
    }

    /// The leases that it has changed, or may have.
    #[must_use]
    pub fn leases(&self) -> &[i64] {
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

/// What came of a [`crate::Query`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// Pairs.
    Range(RangeResponse),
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
        /// Their ids, in order.
        leases: Vec<i64>,
    },
    /// Changes of users, roles and leases.
    Metadata(crate::MetadataUpdate),
    /// About users and roles.
    Auth {
        /// The store's revision.
        revision: Revision,
        /// What was asked.
        answer: AuthAnswer,
    },
    /// It may be done.
    Allowed {
        /// The state of authentication by which that was decided.
        status: AuthStatus,
        /// For each range that is to be watched, whether it may.
        watchable: Vec<bool>,
    },
}

/// A lease as the state knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LeaseAnswer {
    /// The store's revision.
    pub revision: Revision,
    /// How long it lives, in seconds; `None` if it does not exist.
    pub ttl_s: Option<i64>,
    /// Its keys, in order.
    pub keys: Vec<Bytes>,
}

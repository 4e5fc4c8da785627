//! Client requests: etcd's request messages as plain structs, field by field.
//!
//! Invariants:
//! - an empty byte string means "absent", as in proto3;
//! - an empty `range_end` selects the single key, `"\0"` selects all keys from `key` on, and any
//!   other value is the exclusive end.

use bytes::Bytes;
use kvraft_base::{ClientId, Index, LeaseId, Revision};

use crate::{
    api::{
        alarm::Alarm,
        auth::{Action, AuthQuery, AuthRequest, Requester},
        deferred::PairBatch,
        limits::RequestLimits,
        request_error::RequestError,
    },
    types::version::{
        VERSION_AUTH, VERSION_FIRST, VERSION_LEASES, VERSION_LIMITS, VERSION_STORAGE,
    },
};

/// The sort order of a range. The numbers match etcd's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum SortOrder {
    /// No order was requested. The result is sorted in ascending order of the sort target.
    #[default]
    None,
    /// Smallest first.
    Ascend,
    /// Greatest first.
    Descend,
}

impl SortOrder {
    /// All variants, indexed by etcd's number.
    pub(crate) const ALL: [Self; 3] = [Self::None, Self::Ascend, Self::Descend];
}

impl TryFrom<i32> for SortOrder {
    type Error = RequestError;

    /// Converts from etcd's number.
    fn try_from(number: i32) -> Result<Self, RequestError> {
        pick(&Self::ALL, number).ok_or(RequestError::InvalidSortOption)
    }
}

/// The field that a range is sorted by. The numbers match etcd's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum SortTarget {
    /// The key.
    #[default]
    Key,
    /// The number of writes since the key was created.
    Version,
    /// Revision of creation.
    Create,
    /// Revision of the last change.
    Mod,
    /// The value.
    Value,
}

impl SortTarget {
    /// All variants, indexed by etcd's number.
    pub(crate) const ALL: [Self; 5] =
        [Self::Key, Self::Version, Self::Create, Self::Mod, Self::Value];
}

impl TryFrom<i32> for SortTarget {
    type Error = RequestError;

    /// Converts from etcd's number.
    fn try_from(number: i32) -> Result<Self, RequestError> {
        pick(&Self::ALL, number).ok_or(RequestError::InvalidSortOption)
    }
}

fn pick<T: Copy>(all: &[T], number: i32) -> Option<T> {
    usize::try_from(number).ok().and_then(|number| all.get(number)).copied()
}

/// Reads keys at one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RangeRequest {
    /// First key.
    pub key: Bytes,
    /// The exclusive end. Empty selects only `key`, and `"\0"` is unbounded.
    pub range_end: Bytes,
    /// The maximum number of pairs to return. 0 or less means no limit.
    pub limit: i64,
    /// The revision to read. 0 or less means the newest (but see [`RequestOp`] for transactions).
    pub revision: Revision,
    /// Order of the pairs.
    pub sort_order: SortOrder,
    /// The field to sort by.
    pub sort_target: SortTarget,
    /// Whether a member may respond from its local state without contacting the leader. The server
    /// acts on this flag, and the state machine ignores it.
    pub serializable: bool,
    /// Omit the values.
    pub keys_only: bool,
    /// Return only the count.
    pub count_only: bool,
    /// Omit pairs last modified before this revision. 0 disables the filter.
    pub min_mod_revision: Revision,
    /// Omit pairs last modified after this revision. 0 disables the filter.
    pub max_mod_revision: Revision,
    /// Omit pairs created before this revision. 0 disables the filter.
    pub min_create_revision: Revision,
    /// Omit pairs created after this revision. 0 disables the filter.
    pub max_create_revision: Revision,
}

/// Writes one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PutRequest {
    /// The key to write.
    pub key: Bytes,
    /// The new value.
    pub value: Bytes,
    /// The lease to attach, or [`LeaseId::NONE`].
    pub lease: LeaseId,
    /// Return the previous pair.
    pub prev_kv: bool,
    /// Keep the value, change only the lease; the key must exist.
    pub ignore_value: bool,
    /// Keep the lease, change only the value; the key must exist.
    pub ignore_lease: bool,
}

/// Deletes keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct DeleteRangeRequest {
    /// First key.
    pub key: Bytes,
    /// The exclusive end. Empty selects only `key`, and `"\0"` is unbounded.
    pub range_end: Bytes,
    /// Return the deleted pairs.
    pub prev_kv: bool,
}

/// The operator of a comparison. The numbers match etcd's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum CompareResult {
    /// The stored field equals the given one.
    #[default]
    Equal,
    /// The stored field is greater.
    Greater,
    /// The stored field is less.
    Less,
    /// The stored field differs.
    NotEqual,
}

impl CompareResult {
    /// All variants, indexed by etcd's number.
    pub(crate) const ALL: [Self; 4] = [Self::Equal, Self::Greater, Self::Less, Self::NotEqual];
}

impl TryFrom<i32> for CompareResult {
    type Error = RequestError;

    /// Converts from etcd's number.
    fn try_from(number: i32) -> Result<Self, RequestError> {
        pick(&Self::ALL, number).ok_or(RequestError::InvalidCompare)
    }
}

/// The field to compare and its operand. etcd numbers the fields in this order from 0.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CompareTarget {
    /// The version.
    Version(i64),
    /// The revision of creation.
    Create(Revision),
    /// The revision of the last change.
    Mod(Revision),
    /// The value. A value comparison is always false for a missing key.
    Value(Bytes),
    /// The lease.
    Lease(LeaseId),
}

impl Default for CompareTarget {
    fn default() -> Self {
        Self::Version(0)
    }
}

/// One condition of a transaction; with a `range_end`, it must hold for every key in the range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Compare {
    /// The comparison operator.
    pub result: CompareResult,
    /// The field and operand.
    pub target: CompareTarget,
    /// First key.
    pub key: Bytes,
    /// The exclusive end. Empty selects only `key`, and `"\0"` is unbounded.
    pub range_end: Bytes,
}

/// One operation of a transaction.
///
/// A range with a negative revision may be rejected as compacted here, whereas outside a
/// transaction it reads the newest revision. An empty operation cannot be represented. etcd rejects
/// it with [`RequestError::KeyNotFound`], and the code that parses the request should do the same.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RequestOp {
    /// Read.
    Range(RangeRequest),
    /// Write.
    Put(PutRequest),
    /// Delete.
    DeleteRange(DeleteRangeRequest),
    /// A nested transaction. Its comparisons see the state before the outermost transaction.
    Txn(TxnRequest),
}

/// Comparisons, and the operations to run if they succeed or fail.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TxnRequest {
    /// The comparisons. `success` is executed only if all of them hold.
    pub compare: Vec<Compare>,
    /// Executed in order if all comparisons hold.
    pub success: Vec<RequestOp>,
    /// Executed in order if any comparison fails.
    pub failure: Vec<RequestOp>,
}

impl TxnRequest {
    pub(crate) fn branch(&self, succeeded: bool) -> &[RequestOp] {
        if succeeded { &self.success } else { &self.failure }
    }

    /// The range operations of a branch, excluding those of nested transactions.
    pub(crate) fn ranges(&self, succeeded: bool) -> impl Iterator<Item = &RangeRequest> {
        self.branch(succeeded).iter().filter_map(|op| match op {
            RequestOp::Range(range) => Some(range),
            RequestOp::Put(_) | RequestOp::DeleteRange(_) | RequestOp::Txn(_) => None,
        })
    }

    /// Whether both branches only read, so that it needs no log entry. A nested transaction counts
    /// as a write, as in etcd, even if it only reads.
    #[must_use]
    pub fn is_readonly(&self) -> bool {
        self.ops().all(|op| matches!(op, RequestOp::Range(_)))
    }

    /// Whether every operation is a serializable range, so that any member may serve it locally.
    #[must_use]
    pub fn is_serializable(&self) -> bool {
        self.ops().all(|op| matches!(op, RequestOp::Range(range) if range.serializable))
    }

    fn ops(&self) -> impl Iterator<Item = &RequestOp> {
        self.success.iter().chain(&self.failure)
    }
}

/// Discards history up to a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CompactRequest {
    /// Everything older than this becomes unreadable.
    pub revision: Revision,
    /// Whether the client waits until the records are removed from the disk. The server acts on
    /// this flag, and the state machine ignores it.
    pub physical: bool,
}

/// The request in a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    /// Write one key.
    Put(PutRequest),
    /// Delete keys.
    DeleteRange(DeleteRangeRequest),
    /// A transaction.
    Txn(TxnRequest),
    /// Compact the history.
    Compact(CompactRequest),
    /// Open a session: the client's id is the index of this entry.
    OpenSession {
        /// The session's idle timeout on the replicated clock, in milliseconds. 0 selects the
        /// default. See `SESSION_TTL_MS_MAX`.
        ttl_ms: u64,
    },
    /// Close a session and discard its results.
    CloseSession {
        /// The session's client id.
        client: ClientId,
    },
    /// Grant a lease.
    GrantLease {
        /// The lease id, which must be unused.
        lease: LeaseId,
        /// The TTL after a grant or keep-alive, in seconds.
        ttl_s: i64,
    },
    /// Revoke a lease and delete its keys.
    RevokeLease {
        /// The lease id.
        lease: LeaseId,
    },
    /// Record remaining times and expire leases, according to the leader's clock. Only a leader
    /// proposes this.
    TendLeases {
        /// The remaining time of leases, in milliseconds. It is replicated so that the next leader
        /// can resume their timers.
        left: Vec<(LeaseId, u64)>,
        /// The expired leases.
        ended: Vec<LeaseId>,
    },
    /// Change users, roles or the authentication status.
    Auth(AuthRequest),
    /// Raise the cluster version, effective from the next entry. Only a leader proposes this, and
    /// only when all members support the version. It has no effect if the cluster already has that
    /// version.
    RaiseVersion {
        /// The new cluster version.
        version: u32,
    },
    /// Change the request limits from the next entry on. Only a leader proposes it.
    SetLimits(RequestLimits),
    /// Raise or disarm an alarm.
    SetAlarm {
        /// The alarm.
        alarm: Alarm,
        /// True to raise the alarm, false to disarm it.
        is_raised: bool,
    },
    /// Set or remove the storage quota of a key prefix.
    SetQuota {
        /// The prefix.
        prefix: Bytes,
        /// The limit on the live records under the prefix. `None` removes the quota.
        size_bytes_max: Option<u64>,
    },
}

impl Request {
    /// The first cluster version that supports this request.
    pub(crate) fn version_min(&self) -> u32 {
        match self {
            Self::GrantLease { .. } | Self::RevokeLease { .. } | Self::TendLeases { .. } => {
                VERSION_LEASES
            }
            Self::Auth(_) => VERSION_AUTH,
            Self::SetLimits(_) | Self::SetAlarm { .. } => VERSION_LIMITS,
            Self::SetQuota { .. } => VERSION_STORAGE,
            Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Txn(_)
            | Self::Compact(_)
            | Self::OpenSession { .. }
            | Self::CloseSession { .. }
            | Self::RaiseVersion { .. } => VERSION_FIRST,
        }
    }
}

/// A read that needs no log entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Query {
    /// Read keys.
    Range(RangeRequest),
    /// Read one page of a `RangeStream`. The scan stops at the limit, so the response's `count`
    /// covers only the keys visited.
    RangePage(RangeRequest),
    /// The total size of a range's current keys. Only the server sends it, before a deletion.
    KeysSize(DeleteRangeRequest),
    /// A transaction that only reads: see [`TxnRequest::is_readonly`].
    Txn(TxnRequest),
    /// Read deferred pairs of an earlier response.
    Pairs(PairBatch),
    /// etcd's hash over the records up to a revision; 0 is the newest.
    HashKv {
        /// The last revision included.
        revision: Revision,
    },
    /// A hash over every record in the table.
    Hash,
    /// A lease's TTL and keys.
    Lease {
        /// The lease id.
        lease: LeaseId,
    },
    /// List all leases.
    Leases,
    /// List all storage quotas.
    Quotas,
    /// Changes of users, roles and leases, for a continuous backup.
    Metadata {
        /// The log index returned by the previous metadata query. 0 requests all metadata.
        after: Index,
    },
    /// A query about users and roles.
    Auth(AuthQuery),
    /// A permission check. It changes nothing, and fails if the action is not permitted.
    CheckAccess(Action),
    /// A query that runs as the given user. A query without this wrapper is anonymous.
    OnBehalfOf {
        /// The requester.
        by: Requester,
        /// The wrapped query.
        query: Box<Self>,
    },
}

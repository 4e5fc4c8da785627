//! Request errors, with etcd's codes and messages where etcd has an equivalent.
//!
//! A rejection is a result of the state machine. It is the same on every member, and a session
//! stores it like any other result.

use bytes::Bytes;
use kvraft_base::{ClientId, DecodeError, Escaped, OpId, Reader, Writer};

use crate::{
    api::quota::{QUOTA_COUNT_MAX, QUOTA_PREFIX_SIZE_BYTES_MAX},
    types::codec::unknown,
};

/// gRPC status codes, with their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Code {
    /// The request is invalid regardless of the state.
    InvalidArgument = 3,
    /// Something that the request names does not exist.
    NotFound = 5,
    /// The client lacks permission.
    PermissionDenied = 7,
    /// A limit was reached.
    ResourceExhausted = 8,
    /// The current state does not allow the request.
    FailedPrecondition = 9,
    /// The revision is outside the retained history.
    OutOfRange = 11,
    /// The request is known but not served here.
    Unimplemented = 12,
    /// The request cannot be decoded.
    Internal = 13,
    /// The data is marked as corrupt.
    DataLoss = 15,
}

/// The reason why a request was rejected. `Display` gives the exact message that clients see.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum RequestError {
    /// A key is empty.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// A put with `ignore_value` or `ignore_lease` targets a missing key, or an operation is empty.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// A put sets both `ignore_value` and a value.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// A put sets both `ignore_lease` and a lease.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// More than [`crate::RequestLimits::txn_ops_max`] comparisons or operations.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// A transaction puts a key twice, or both puts and deletes it.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// Sort order or target is not a known number.
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    /// The request is over [`crate::RequestLimits::size_bytes_max`].
    #[error("etcdserver: request is too large")]
    TooLarge,
    /// The comparison's result or target is not a known number. etcd treats such a comparison as
    /// true.
    #[error("kvraft: invalid compare option")]
    InvalidCompare,
    /// The revision was compacted away.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// The revision is in the future.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// The lease does not exist.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// A lease of that id exists already.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// The TTL exceeds [`crate::LEASE_TTL_S_MAX`].
    #[error("etcdserver: too large lease TTL")]
    LeaseTooLong,
    /// The limit on leases was reached.
    #[error("kvraft: too many leases")]
    TooManyLeases,
    /// The command's session does not exist or has expired.
    #[error("kvraft: session unknown or expired")]
    SessionUnknown,
    /// A command repeats an operation whose result the client had already acknowledged.
    #[error("kvraft: operation {op} of session {client} was already acknowledged")]
    OpAcknowledged {
        /// The session's client id.
        client: ClientId,
        /// The operation's id.
        op: OpId,
    },
    /// The session's limit on unacknowledged results was reached. The operation was not executed.
    #[error("kvraft: session {client} has too many unacknowledged results")]
    WindowFull {
        /// The session's client id.
        client: ClientId,
    },
    /// The limit on results across all sessions was reached. The operation was not executed.
    #[error("kvraft: too many unacknowledged results in all sessions")]
    ResultsFull,
    /// The limit on sessions was reached.
    #[error("kvraft: too many sessions")]
    TooManySessions,
    /// The operation was already executed, but its result was too large to store.
    #[error(
        "kvraft: operation {op} of session {client} was done, its result was too large to keep"
    )]
    ResultDropped {
        /// The session's client id.
        client: ClientId,
        /// The operation's id.
        op: OpId,
    },
    /// A transaction that writes was submitted as a query.
    #[error("kvraft: transaction writes and needs a log entry")]
    NotReadonly,
    /// The response would exceed `ANSWER_SIZE_BYTES_MAX`.
    #[error("kvraft: the answer is too large; read it in parts, with a limit")]
    AnswerTooLarge,
    /// The client is not authenticated, or a new user has no name.
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    /// A new role has no name.
    #[error("etcdserver: role name is empty")]
    RoleEmpty,
    /// A grant request contains no permission.
    #[error("etcdserver: permission not given")]
    PermissionNotGiven,
    /// `root` would lose its privileges, or a permission has an empty range.
    #[error("etcdserver: invalid auth management")]
    InvalidAuthChange,
    /// Users or roles have changed since the requester was authenticated.
    #[error("etcdserver: revision of auth store is old")]
    AuthRevisionOld,
    /// Authentication cannot be enabled without a `root` user, who is needed to disable it again.
    #[error("etcdserver: root user does not exist")]
    RootUserMissing,
    /// Authentication cannot be enabled while the `root` user lacks the `root` role.
    #[error("etcdserver: root user does not have root role")]
    RootRoleMissing,
    /// A user with that name already exists.
    #[error("etcdserver: user name already exists")]
    UserExists,
    /// The user does not exist.
    #[error("etcdserver: user name not found")]
    UserNotFound,
    /// A role with that name already exists.
    #[error("etcdserver: role name already exists")]
    RoleExists,
    /// The role does not exist.
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    /// The user does not have the role to revoke.
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    /// The role has no permission for exactly that range.
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    /// The user lacks permission.
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// Users and roles would exceed `AUTH_SIZE_BYTES_MAX`, or one of them would exceed its
    /// row limit.
    #[error("kvraft: users and roles are too large; delete some, or grant ranges instead of keys")]
    AuthFull,
    /// A `NOSPACE` alarm is raised.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    /// A `CORRUPT` alarm is raised.
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    /// The number of raised alarms is at its limit.
    #[error("kvraft: too many alarms are raised; disarm some")]
    TooManyAlarms,
    /// The write would exceed the storage quota of a prefix.
    #[error(
        "kvraft: prefix {} would exceed its quota of {size_bytes_max} bytes; delete keys under it, \
         or raise the quota",
        Escaped(prefix)
    )]
    QuotaExceeded {
        /// The quota's prefix.
        prefix: Bytes,
        /// The quota's limit.
        size_bytes_max: u64,
    },
    /// The prefix of a quota is empty or too long.
    #[error("kvraft: the prefix of a quota must have 1 to {QUOTA_PREFIX_SIZE_BYTES_MAX} bytes")]
    InvalidQuotaPrefix,
    /// The number of quotas is at its limit.
    #[error("kvraft: the limit of {QUOTA_COUNT_MAX} quotas is reached; remove some")]
    TooManyQuotas,
    /// The disks lack the space for the tombstones of a deletion. The fields name a part that fits.
    #[error(
        "kvraft: not enough disk space for this deletion, or not enough memory; delete a part \
         with \"del '{}' '{}'\", compact, and retry",
        Escaped(key),
        Escaped(range_end)
    )]
    DeletionTooLarge {
        /// The first key of the part.
        key: Bytes,
        /// The end of the part.
        range_end: Bytes,
    },
    /// The disks lack the space for the tombstones of a lease's keys.
    #[error(
        "kvraft: not enough disk space to revoke this lease; delete the first {key_count} keys \
         that 'lease timetolive --keys' lists, compact, and retry"
    )]
    RevocationTooLarge {
        /// The number of the lease's keys, in key order, whose deletion fits.
        key_count: u64,
    },
    /// The disks lack the space for even the first tombstone of a deletion.
    #[error("kvraft: no disk space for deletions; compact, or free other space on the disk")]
    NoSpaceToDelete,
    /// The command in the log cannot be decoded by this version.
    #[error("kvraft: command cannot be decoded")]
    Undecodable,
}

impl RequestError {
    /// The error's gRPC status code.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::EmptyKey
            | Self::KeyNotFound
            | Self::ValueProvided
            | Self::LeaseProvided
            | Self::TooManyOps
            | Self::DuplicateKey
            | Self::InvalidSortOption
            | Self::TooLarge
            | Self::InvalidCompare
            | Self::UserEmpty
            | Self::RoleEmpty
            | Self::PermissionNotGiven
            | Self::InvalidAuthChange
            | Self::InvalidQuotaPrefix
            | Self::AuthRevisionOld => Code::InvalidArgument,
            Self::Compacted | Self::FutureRevision | Self::LeaseTooLong => Code::OutOfRange,
            Self::LeaseNotFound => Code::NotFound,
            Self::SessionUnknown
            | Self::OpAcknowledged { .. }
            | Self::ResultDropped { .. }
            | Self::LeaseExists
            | Self::RootUserMissing
            | Self::RootRoleMissing
            | Self::UserExists
            | Self::UserNotFound
            | Self::RoleExists
            | Self::RoleNotFound
            | Self::RoleNotGranted
            | Self::PermissionNotGranted => Code::FailedPrecondition,
            Self::PermissionDenied => Code::PermissionDenied,
            Self::WindowFull { .. }
            | Self::ResultsFull
            | Self::TooManySessions
            | Self::TooManyLeases
            | Self::AnswerTooLarge
            | Self::NoSpace
            | Self::TooManyAlarms
            | Self::QuotaExceeded { .. }
            | Self::TooManyQuotas
            | Self::DeletionTooLarge { .. }
            | Self::RevocationTooLarge { .. }
            | Self::NoSpaceToDelete
            | Self::AuthFull => Code::ResourceExhausted,
            Self::Corrupt => Code::DataLoss,
            Self::NotReadonly => Code::Unimplemented,
            Self::Undecodable => Code::Internal,
        }
    }

    /// The variants without fields, indexed by their tag in the encoding.
    const PLAIN: [Self; 42] = [
        Self::EmptyKey,
        Self::KeyNotFound,
        Self::ValueProvided,
        Self::LeaseProvided,
        Self::TooManyOps,
        Self::DuplicateKey,
        Self::InvalidSortOption,
        Self::TooLarge,
        Self::InvalidCompare,
        Self::Compacted,
        Self::FutureRevision,
        Self::LeaseNotFound,
        Self::SessionUnknown,
        Self::ResultsFull,
        Self::TooManySessions,
        Self::NotReadonly,
        Self::Undecodable,
        Self::AnswerTooLarge,
        Self::LeaseExists,
        Self::LeaseTooLong,
        Self::TooManyLeases,
        Self::UserEmpty,
        Self::RoleEmpty,
        Self::PermissionNotGiven,
        Self::InvalidAuthChange,
        Self::AuthRevisionOld,
        Self::RootUserMissing,
        Self::RootRoleMissing,
        Self::UserExists,
        Self::UserNotFound,
        Self::RoleExists,
        Self::RoleNotFound,
        Self::RoleNotGranted,
        Self::PermissionNotGranted,
        Self::PermissionDenied,
        Self::AuthFull,
        Self::NoSpace,
        Self::Corrupt,
        Self::TooManyAlarms,
        Self::InvalidQuotaPrefix,
        Self::TooManyQuotas,
        Self::NoSpaceToDelete,
    ];

    /// Appends the encoding: a tag, followed by any fields.
    pub fn encode(&self, writer: &mut Writer) {
        match self {
            Self::OpAcknowledged { client, op } => {
                writer.u8(TAG_OP_ACKNOWLEDGED).u64(client.0).u64(op.0);
            }
            Self::WindowFull { client } => _ = writer.u8(TAG_WINDOW_FULL).u64(client.0),
            Self::ResultDropped { client, op } => {
                writer.u8(TAG_RESULT_DROPPED).u64(client.0).u64(op.0);
            }
            Self::QuotaExceeded { prefix, size_bytes_max } => {
                writer.u8(TAG_QUOTA_EXCEEDED).bytes(prefix).u64(*size_bytes_max);
            }
            Self::DeletionTooLarge { key, range_end } => {
                writer.u8(TAG_DELETION_TOO_LARGE).bytes(key).bytes(range_end);
            }
            Self::RevocationTooLarge { key_count } => {
                writer.u8(TAG_REVOCATION_TOO_LARGE).u64(*key_count);
            }
            plain => {
                let tag = Self::PLAIN.iter().position(|other| other == plain);
                let tag = tag.expect("PLAIN lists every variant without fields");
                writer.u8(u8::try_from(tag).expect("PLAIN is short"));
            }
        }
    }

    /// Decodes an error.
    ///
    /// # Errors
    /// Any [`DecodeError`].
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let tag = reader.u8("error tag")?;
        match tag {
            TAG_OP_ACKNOWLEDGED => Ok(Self::OpAcknowledged {
                client: ClientId(reader.u64("client")?),
                op: OpId(reader.u64("op")?),
            }),
            TAG_WINDOW_FULL => Ok(Self::WindowFull { client: ClientId(reader.u64("client")?) }),
            TAG_RESULT_DROPPED => Ok(Self::ResultDropped {
                client: ClientId(reader.u64("client")?),
                op: OpId(reader.u64("op")?),
            }),
            TAG_QUOTA_EXCEEDED => Ok(Self::QuotaExceeded {
                prefix: reader.bytes("quota prefix")?,
                size_bytes_max: reader.u64("quota")?,
            }),
            TAG_DELETION_TOO_LARGE => Ok(Self::DeletionTooLarge {
                key: reader.bytes("key")?,
                range_end: reader.bytes("range end")?,
            }),
            TAG_REVOCATION_TOO_LARGE => {
                Ok(Self::RevocationTooLarge { key_count: reader.u64("key count")? })
            }
            plain => Self::PLAIN
                .get(usize::from(plain))
                .cloned()
                .ok_or_else(|| unknown("error tag", plain)),
        }
    }
}

const TAG_OP_ACKNOWLEDGED: u8 = 128;
const TAG_WINDOW_FULL: u8 = 129;
const TAG_RESULT_DROPPED: u8 = 130;
const TAG_QUOTA_EXCEEDED: u8 = 131;
const TAG_DELETION_TOO_LARGE: u8 = 132;
const TAG_REVOCATION_TOO_LARGE: u8 = 133;

//! Backups: writes the state as an etcd backend file, and restores a data directory from one.
//!
//! With this format, etcd's tools can save, check and restore backups, and the same code migrates
//! data between etcd and kvraft in both directions.
//!
//! Records are byte-identical in both systems, so the copy has the same `HashKV` as the original.
//!
//! | bucket | contents |
//! |---|---|
//! | `key` | the records |
//! | `lease` | leases |
//! | `meta` | applied position, compaction, configuration, storage version |
//! | `members`, `members_removed`, `cluster` | members and cluster version; ignored by a restore |
//! | `auth`, `authRoles`, `authUsers` | users, roles, and whether authentication is enabled |
//! | `alarm` | the `CORRUPT` alarms that apply to the saved member; only an adoption keeps alarms |
//! | `kvraftQuotas` | prefix quotas; etcd ignores it |
//!
//! Sessions are not included, because they end with their cluster.
//!
//! [`force_new_cluster()`] recovers from permanent loss of quorum without a backup, and
//! [`survivors`] chooses the directory for it.

mod accounts;
pub mod archive;
pub mod bolt;
mod checksum;
mod etcd;
mod force_new_cluster;
mod protobuf;
mod quotas;
mod restore;
mod salvage;
mod start_revision;
mod stopped;
pub mod survivors;
mod vacancies;
mod verify;
mod write;

pub use checksum::verify_checksum;
pub use etcd::{
    Digest, MemberSummary, Missing, WalDamage, missing_in_wal, summarize_member, v2_keys,
};
pub use force_new_cluster::{
    RecoverError, Survey, force_new_cluster, force_new_cluster_with, survey,
};
pub use quotas::QuotaLimits;
pub use restore::{
    EtcdFile, NewCluster, Overrides, RestoreOptions, Restored, adopt, restore,
    restore_with_overrides,
};
pub use salvage::{LostChange, SalvageReport, salvage};
pub use start_revision::{
    Raise, check_start_revision, finish_raise, last_revision, raise_revision, schedule_raise,
    scheduled_raises,
};
pub use stopped::{Exported, export, stored_version};
pub use vacancies::{Vacancy, members_with_vacancies};
pub use verify::{verify, verify_with_progress, verify_without_hash};
pub use write::{BackupMembers, stream_backup, write_backup};

use kvraft_base::{Damage, DecodeError, DiskError, DiskErrorKind};
use kvraft_kv::StateError;
use kvraft_store::{OpenError, TableError};

use archive::ArchiveError;
use bolt::BoltError;

/// The storage version of etcd 3.6's backend. Later versions can read it, and 3.5 ignores the
/// field.
pub const STORAGE_VERSION: &str = "3.6.0";

const ALARM: &str = "alarm";
const KEY: &str = "key";
const LEASE: &str = "lease";
const META: &str = "meta";
const AUTH: &str = "auth";
const AUTH_USERS: &str = "authUsers";
const AUTH_ROLES: &str = "authRoles";

const CONSISTENT_INDEX: &[u8] = b"consistent_index";
const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";

/// The reason why a backup or restore failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file cannot be read.
    #[error(transparent)]
    File(#[from] BoltError),
    /// The file is readable, but a row is invalid.
    #[error("bucket {bucket}, key {key}: {error}")]
    Row {
        /// The row's bucket.
        bucket: &'static str,
        /// The row's key.
        key: String,
        /// The decoding error.
        error: DecodeError,
    },
    /// The file's content does not match its checksum.
    #[error("the file is damaged: its checksum is wrong")]
    WrongChecksum,
    /// The file was written with a checksum, which is gone.
    #[error("the file is truncated or damaged: the checksum at its end is missing")]
    NoChecksum,
    /// The file is a copy of etcd's working database, which never has a checksum.
    #[error("the file cannot be verified: it is a copy of etcd's database, which has no checksum")]
    RawDatabase,
    /// The member that the data is from may have diverged from the others.
    #[error("a CORRUPT alarm applies to the data, so it may differ from that of the other members")]
    CorruptAlarm,
    /// A stopped server's log lacks entries that were once durable.
    #[error("part of this server's log is lost, possibly with acknowledged writes")]
    LogIncomplete,
    /// A stopped server had detected this damage to its table.
    #[error("{0}, so keys may be missing")]
    TableDamaged(String),
    /// The file is a database, but not etcd's.
    #[error("the file has no bucket {0}: it is not an etcd v3 database")]
    NoBucket(&'static str),
    /// etcd's WAL is damaged, so it may hold writes that cannot be read.
    #[error(transparent)]
    Wal(#[from] WalDamage),
    /// The entries before etcd's WAL are in no `.snap` file, so the members are unknown.
    #[error("the WAL begins after index {index}, and no intact .snap file reaches that index")]
    NoSnap {
        /// The index before the WAL's first entry.
        index: u64,
    },
    /// Authentication is enabled without a root user, so it could never be disabled and users could
    /// never be changed.
    #[error(
        "the file is damaged: authentication is enabled, but user root with role root is missing"
    )]
    NoRoot,
    /// A record exceeds the maximum request size.
    #[error(
        "key {key} has a value of {size} bytes at revision {revision}; the limit is {most} bytes"
    )]
    TooLarge {
        /// The key.
        key: String,
        /// The revision.
        revision: i64,
        /// The record's size in bytes.
        size: usize,
        /// The limit.
        most: usize,
    },
    /// The restored records differ from those in the file.
    #[error("the copy differs from the file: checksum {found:08x} instead of {expected:08x}")]
    Differs {
        /// The checksum of the file's records.
        expected: u32,
        /// The checksum of the restored records.
        found: u32,
    },
    /// The backup archive is unusable for this operation.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The requested revision bump is too large.
    #[error("revision {revision} cannot be raised by {by}")]
    NoRoom {
        /// The newest revision in the file.
        revision: i64,
        /// The requested increment.
        by: u64,
    },
    /// The requested first revision is already in use.
    #[error("the start revision {start} is not above the data's revision {revision}")]
    StartTooLow {
        /// The requested revision.
        start: i64,
        /// The newest revision in the backup or directory.
        revision: i64,
    },
    /// The caller cancelled the operation.
    #[error("the operation was cancelled")]
    Cancelled,
    /// The state is damaged or unsupported.
    #[error(transparent)]
    State(#[from] StateError),
    /// The data directory cannot be created.
    #[error(transparent)]
    Directory(#[from] OpenError),
    /// The data directory exists, but its state cannot be recovered.
    #[error(transparent)]
    Recover(#[from] RecoverError),
}

impl BackupError {
    /// Whether the cause is a damaged or diverged data directory, from which [`salvage()`] may
    /// save more.
    #[must_use]
    pub fn is_damaged_directory(&self) -> bool {
        let error = match self {
            Self::CorruptAlarm
            | Self::LogIncomplete
            | Self::TableDamaged(_)
            | Self::State(StateError::Damage(_))
            | Self::Recover(RecoverError::StateMissing { .. }) => return true,
            Self::Recover(RecoverError::Open(error)) => error,
            _ => return false,
        };
        matches!(
            error,
            OpenError::Table(TableError::Damage(_))
                | OpenError::Damaged { .. }
                | OpenError::IdentityLost { .. }
                | OpenError::Gap { .. }
                | OpenError::TableLost { .. }
                | OpenError::LogLost { .. }
        )
    }

    /// Whether the only cause of the error is a full disk.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        match self {
            Self::Directory(OpenError::Disk(error))
            | Self::State(StateError::Damage(Damage::Disk(error))) => {
                error.kind == DiskErrorKind::Full
            }
            _ => false,
        }
    }
}

impl From<Damage> for BackupError {
    fn from(damage: Damage) -> Self {
        Self::State(damage.into())
    }
}

impl From<DiskError> for BackupError {
    fn from(error: DiskError) -> Self {
        Self::Directory(error.into())
    }
}

impl From<TableError> for BackupError {
    fn from(error: TableError) -> Self {
        Self::Directory(error.into())
    }
}

/// A callback that receives the rows of a bucket in order.
type RowSink<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), BackupError> + 'a;

/// Adds the bucket and key to a row's decoding error.
fn row_error(bucket: &'static str, key: &[u8]) -> impl FnOnce(DecodeError) -> BackupError {
    move |error| BackupError::Row { bucket, key: key.escape_ascii().to_string(), error }
}

/// A callback that receives the number of bytes copied since its last call. It returns false to
/// cancel.
pub type Progress<'a> = dyn FnMut(u64) -> bool + 'a;

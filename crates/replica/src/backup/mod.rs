//! Backups: a state as a file of etcd's backend, and a data directory made of such a file.
//!
//! Why that format: etcd's tools save, check and restore it, and the same code moves data between
//! etcd and kvraft in both directions.
//!
//! Records have the same bytes on both sides, so `HashKV` of the copy equals that of the original.
//!
//! | bucket | what is in it |
//! |---|---|
//! | `key` | the records |
//! | `lease` | leases |
//! | `meta` | applied position, compaction, configuration, version of the layout |
//! | `members`, `members_removed`, `cluster` | members and cluster version; a restore ignores them |
//! | `auth`, `authRoles`, `authUsers` | users and roles, and whether they count |
//! | `alarm` | nothing |
//!
//! What it lacks: sessions, which end with their cluster.

mod accounts;
pub mod archive;
mod checksum;
mod protobuf;
mod restore;
mod stopped;
mod v2;
mod verify;
mod wal;
mod write;

pub use checksum::{Checksum, sha256, verify_checksum};
pub use restore::{EtcdFile, NewCluster, RestoreOptions, Restored, restore};
pub use stopped::{Exported, export};
pub use v2::v2_keys;
pub use verify::verify;
pub use wal::{Missing, missing_in_wal};
pub use write::{BackupMembers, member_url, write_backup};

use kvraft_base::{Damage, DecodeError, DiskError, DiskErrorKind};
use kvraft_bolt::BoltError;
use kvraft_kv::StateError;
use kvraft_store::{OpenError, TableError};

use crate::RecoverError;
use archive::ArchiveError;

/// How etcd 3.6 names the layout of its backend. Later ones read it, and 3.5 ignores the name.
pub const STORAGE_VERSION: &str = "3.6.0";

const KEY: &str = "key";
const LEASE: &str = "lease";
const META: &str = "meta";
const AUTH: &str = "auth";
const AUTH_USERS: &str = "authUsers";
const AUTH_ROLES: &str = "authRoles";

const CONSISTENT_INDEX: &[u8] = b"consistent_index";
const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";

/// Why a backup cannot be written, or nothing be made of one.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file cannot be read.
    #[error(transparent)]
    File(#[from] BoltError),
    /// The file can be read, but what is in it contradicts itself.
    #[error("bucket {bucket}, key {key}: {error}")]
    Row {
        /// In which bucket.
        bucket: &'static str,
        /// At which key.
        key: String,
        /// What is wrong.
        error: DecodeError,
    },
    /// The file's content does not match its checksum.
    #[error("the file is damaged: its checksum is wrong")]
    WrongChecksum,
    /// The file was written with a checksum, which is gone.
    #[error("the file is truncated or damaged: the checksum at its end is missing")]
    NoChecksum,
    /// The file is a database, but not etcd's.
    #[error("the file has no bucket {0}: it is no database of etcd 3")]
    NoBucket(&'static str),
    /// Nobody could turn authentication off, or change a user.
    #[error(
        "authentication is on in the file, and it has no user root with the role root: it is damaged"
    )]
    NoRoot,
    /// A record is larger than any request may be.
    #[error("key {key} has a value of {size} bytes at revision {revision}; at most {most} fit")]
    TooLarge {
        /// The key.
        key: String,
        /// The revision.
        revision: i64,
        /// Its size.
        size: usize,
        /// The limit.
        most: usize,
    },
    /// The copy does not hold what the file does.
    #[error("the copy differs from the file: checksum {found:08x} instead of {expected:08x}")]
    Differs {
        /// Of the file's records.
        expected: u32,
        /// Of the copy's.
        found: u32,
    },
    /// A folder of backups cannot be used, or not for this.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The revision cannot grow so far.
    #[error("revision {revision} cannot be raised by {by}")]
    NoRoom {
        /// The newest in the file.
        revision: i64,
        /// The wish.
        by: u64,
    },
    /// Whoever asked for it wants it no more.
    #[error("it was given up")]
    GivenUp,
    /// The state cannot be believed.
    #[error(transparent)]
    State(#[from] StateError),
    /// The data directory cannot be made.
    #[error(transparent)]
    Directory(#[from] OpenError),
    /// The data directory is there, but its state is not.
    #[error(transparent)]
    Recover(#[from] RecoverError),
}

impl BackupError {
    /// The disk has no room, and nothing else is wrong.
    #[must_use]
    pub fn is_want_of_room(&self) -> bool {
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

/// Is given the rows of a bucket, one after the other.
type Take<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), BackupError> + 'a;

/// For a row that contradicts itself.
fn row_error(bucket: &'static str, key: &[u8]) -> impl FnOnce(DecodeError) -> BackupError {
    move |error| BackupError::Row { bucket, key: key.escape_ascii().to_string(), error }
}

/// Hears how many bytes were copied since the last time. False: give up.
pub type Progress<'a> = dyn FnMut(u64) -> bool + 'a;

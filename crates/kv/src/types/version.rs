//! Cluster versions, which select the rules for applying entries.
//!
//! Servers of different builds replay the same log, so an entry's effect depends on a replicated
//! version number and never on the build. The version starts at 1. The leader raises it with
//! [`crate::Request::RaiseVersion`] once all members support the next one.
//!
//! | version | change |
//! |--:|---|
//! | 1 | the replicated clock is the greatest wall clock that any leader has stamped |
//! | 2 | the replicated clock advances only by the time elapsed within each term |
//! | 3 | the state has a founding id, which distinguishes it from other clusters' states |
//! | 4 | leases; earlier versions reject lease commands as undecodable |
//! | 5 | users and roles; earlier versions reject their commands as undecodable |
//! | 6 | transactions check leases before keys, and the size limit counts only returned pairs |
//! | 7 | request limits and alarms are part of the state; entries may exceed the default size; writes may return more than 256 MiB |
//! | 8 | storage formats that older builds cannot read, prefix quotas, a new state hash |
//! | 9 | a deletion may carry a limit on the disk space that it uses |
//! | 10 | a server may keep its data in `member`; added members get ids that differ as doubles |
//! | 11 | `member/snap` is a folder |
//! | 12 | a forwarded command names its term, and may be resent |
//!
//! In version 1 a leader whose wall clock is ahead expires all sessions, and one whose clock is
//! behind keeps them alive. From version 2 on, the time between two leaders does not count, so
//! sessions live a little longer when the leader changes.
//!
//! Invariants: the version never decreases. A server that finds an unsupported version in its state
//! or log stops without changing anything.
//!
//! There is no downgrade: once the version is raised, older builds cannot serve the cluster.

use kvraft_base::Damage;
use serde::{Deserialize, Serialize};

/// The range of cluster versions that a build supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Versions {
    /// The oldest version whose state and entries the build can read.
    pub oldest: u32,
    /// The newest version that the build implements.
    pub newest: u32,
}

impl Versions {
    /// The versions that this build supports.
    pub const OF_BUILD: Self = Self { oldest: 1, newest: VERSION_RESENDS };

    /// Whether `version` is in the range.
    #[must_use]
    pub fn supports(self, version: u32) -> bool {
        (self.oldest..=self.newest).contains(&version)
    }

    /// Checks that `version` is supported.
    ///
    /// # Errors
    /// [`Unsupported`] if it is not.
    pub fn check(self, version: u32) -> Result<(), Unsupported> {
        if self.supports(version) { Ok(()) } else { Err(Unsupported { version, known: self }) }
    }
}

impl Default for Versions {
    fn default() -> Self {
        Self::OF_BUILD
    }
}

/// The cluster has a version that this build does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster has version {version}, but this build supports versions {} to {}; install a \
     build that supports it",
    known.oldest,
    known.newest
)]
pub struct Unsupported {
    /// The cluster's version.
    pub version: u32,
    /// The versions that this build supports.
    pub known: Versions,
}

/// The reason why a state cannot be loaded or advanced.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// The table is damaged.
    #[error(transparent)]
    Damage(#[from] Damage),
    /// The state is intact, but needs a newer or older build.
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
}

/// The initial version of every cluster, regardless of what its servers support.
pub(crate) const VERSION_FIRST: u32 = 1;

/// The first version in which the replicated clock continues from the previous leader's value.
pub(crate) const VERSION_TERM_CLOCK: u32 = 2;

/// The first version whose state has a founding id, which distinguishes it from the states of other
/// clusters.
pub(crate) const VERSION_FOUNDING: u32 = 3;

/// The first version with leases.
pub const VERSION_LEASES: u32 = 4;

/// The first version with users and roles.
pub const VERSION_AUTH: u32 = 5;

/// The first version in which transactions check leases before keys, as in etcd, and only returned
/// pairs count toward the response size limit.
pub(crate) const VERSION_TXN_CHECKS: u32 = 6;

/// First version in which request limits can be changed and alarms can be raised.
pub const VERSION_LIMITS: u32 = 7;

/// The first version in which members may write storage formats that older builds cannot read.
pub const VERSION_STORAGE: u32 = 8;

/// The first version in which a deletion may carry a limit on the disk space that it uses.
pub const VERSION_DELETION_LIMITS: u32 = 9;

/// The first version in which a server may keep its data in the folder `member` of its data
/// directory, where older builds would not find it.
pub const VERSION_MEMBER_DIRECTORY: u32 = 10;

/// The first version in which `member/snap` is a folder, which older builds take for etcd's data.
pub const VERSION_GUARD_FOLDER: u32 = 11;

/// The first version in which a leader drops the duplicates of a forwarded command.
pub const VERSION_RESENDS: u32 = 12;

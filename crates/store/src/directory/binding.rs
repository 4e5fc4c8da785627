//! The ids that bind a file to its data directory.
//!
//! Cluster and member ids are not enough, because two clusters with the same settings have the same
//! ones. The random directory id is not enough either, because a copy of a directory keeps it when
//! it becomes a new cluster.
//!
//! A binding needs no cluster version, so it also protects a cluster under a version hold.
//!
//! Invariant: a binding is stored only in bytes that older builds ignore. A file that such a build
//! has written is *unbound*, and is accepted in any directory.

use kvraft_base::{ClusterId, MemberId};

use crate::{directory::identity::Identity, error::OpenError};

/// The directory id of an unbound journal segment or file `peers`.
pub(crate) const UNBOUND: u64 = 0;

/// The owner of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Binding {
    pub(crate) cluster: ClusterId,
    pub(crate) member: MemberId,
    /// [`Identity::directory`], or [`UNBOUND`].
    pub(crate) directory: u64,
}

impl Binding {
    pub(crate) fn of(identity: &Identity) -> Self {
        Self { cluster: identity.cluster, member: identity.member, directory: identity.directory }
    }

    /// Whether both can name the same directory, perhaps before and after it became a new cluster.
    pub(crate) fn shares_directory(self, other: Self) -> bool {
        self.directory == other.directory || self.directory == UNBOUND || other.directory == UNBOUND
    }

    /// Whether both can name the same directory of the same member and cluster.
    pub(crate) fn matches(self, other: Self) -> bool {
        self.cluster == other.cluster && self.member == other.member && self.shares_directory(other)
    }

    /// Checks that the file at `path`, which has this binding, belongs to `owner`.
    pub(crate) fn check(self, path: &str, owner: Self) -> Result<(), OpenError> {
        if self.matches(owner) {
            return Ok(());
        }
        Err(OpenError::Foreign {
            path: path.into(),
            cluster: self.cluster,
            member: self.member,
            expected_cluster: owner.cluster,
            expected_member: owner.member,
        })
    }

    /// Like [`Self::check`], for a file that outlasts a conversion to a new cluster.
    pub(crate) fn check_directory(self, path: &str, owner: Self) -> Result<(), OpenError> {
        if self.shares_directory(owner) { Ok(()) } else { self.check(path, owner) }
    }
}

//! The setting `hold-cluster-version`, which keeps an upgrade reversible.
//!
//! A member with a hold reports and proposes only the versions up to it, as an older build would.
//! The leader needs every member's support, so one hold suffices, whichever build leads.
//!
//! A replicated hold would be a new kind of entry, which the older release could not apply. So the
//! hold is local, and lifting it restarts each server. It also has an environment variable, because
//! older releases reject an unknown key.
//!
//! Invariant: a hold never stops a member from serving a version that the cluster already has.

use kvraft_kv::Versions;

/// The highest cluster version to which a member agrees to rise. The default is no hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VersionHold(Option<u32>);

impl VersionHold {
    /// A hold at `version`, or `None` if this build does not support that version.
    #[must_use]
    pub fn at(version: u32) -> Option<Self> {
        Versions::OF_BUILD.supports(version).then_some(Self(Some(version)))
    }

    /// The held version, if there is a hold.
    #[must_use]
    pub fn version(self) -> Option<u32> {
        self.0
    }

    /// Whether this member may introduce `version`, or create files in its formats.
    #[must_use]
    pub fn allows(self, version: u32) -> bool {
        self.0.is_none_or(|held| version <= held)
    }

    /// The part of `supported` that this member reports to a leader, and proposes as one.
    pub(crate) fn limit(self, supported: Versions) -> Versions {
        let Versions { oldest, newest } = supported;
        Versions { oldest, newest: self.0.map_or(newest, |held| held.clamp(oldest, newest)) }
    }
}

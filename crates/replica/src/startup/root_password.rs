//! Decides whether a start must enable authentication, and how it updates the password's file.
//!
//! Entrypoint scripts pass the password to the first start only, and continue if that start fails.
//! They also pass it to only one member, so it cannot be part of the initial state. Its hash is
//! stored, and applied through ordinary requests. It never changes an existing cluster, whose
//! clients would be locked out.
//!
//! Invariant: the file is durable before the password is read and before the directory is
//! formatted, so every later start either enables authentication or is refused.

/// The state of the file that holds the hash of root's password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RootFile {
    /// The file does not exist.
    Missing,
    /// The file holds no valid hash.
    Incomplete,
    /// The file holds a hash.
    Complete,
}

/// The settings and the data directory of a start.
#[derive(Clone, Copy, Debug, Default)]
pub struct RootConditions {
    /// Whether the server joins a running cluster.
    pub is_joining: bool,
    /// Whether the settings name a root password.
    pub has_password: bool,
    /// Whether the directory has an identity file, readable or not.
    pub is_formatted: bool,
    /// Whether the directory has etcd's data.
    pub has_etcd_data: bool,
}

/// The action before a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RootStep {
    /// Leave authentication as it is.
    Skip,
    /// Delete the file, and leave authentication as it is.
    Delete,
    /// Create an empty file, and continue as for `Store`.
    Create,
    /// Read the password, store its hash, and continue as for `Enable`.
    Store,
    /// Enable authentication with the stored hash before serving.
    Enable,
    /// Refuse to start: the file would change the users of etcd's data.
    RefuseEtcdData,
    /// Refuse to start: an earlier start had a password, but did not store it.
    RefuseLostPassword,
}

impl RootConditions {
    /// Whether the settings name a password for a new directory.
    #[must_use]
    pub(crate) fn applies_password(self) -> bool {
        self.has_password && !self.is_formatted && !self.has_etcd_data
    }

    /// Decides on the action.
    #[must_use]
    pub fn decide(self, file: RootFile) -> RootStep {
        match file {
            // Replacing one member must not lock out the clients of a running cluster.
            _ if self.is_joining => RootStep::Delete,
            RootFile::Missing if self.applies_password() => RootStep::Create,
            RootFile::Missing => RootStep::Skip,
            _ if self.has_etcd_data => RootStep::RefuseEtcdData,
            _ if self.has_password => RootStep::Store,
            RootFile::Complete => RootStep::Enable,
            RootFile::Incomplete => RootStep::RefuseLostPassword,
        }
    }
}

//! The disk's own record of the operations that it failed, or served with wrong data. It shows
//! whether an error that a server reports has really occurred.

use kvraft_base::DiskError;

use super::{DiskState, SimDisk, lock};

/// An operation that failed, or a read of a sector that was corrupted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Incident {
    /// The path under which the file was opened.
    pub path: String,
    /// The returned error, or `None` for corrupt data.
    pub error: Option<DiskError>,
    /// Whether it happened to the current process.
    pub is_current: bool,
}

impl Incident {
    /// Whether a read failed or returned corrupt data.
    #[must_use]
    pub fn is_bad_read(&self) -> bool {
        self.error.as_ref().is_none_or(|error| error.operation == "read")
    }
}

impl SimDisk {
    /// Whether any recorded incident matches.
    pub fn has_incident(&self, matches: impl Fn(&Incident) -> bool) -> bool {
        lock(&self.state).incidents.iter().any(matches)
    }

    /// Forgets the incidents of earlier processes.
    pub fn forget_past_incidents(&self) {
        lock(&self.state).incidents.retain(|incident| incident.is_current);
    }
}

impl DiskState {
    /// Keeps one incident per file and error.
    pub(super) fn record_incident(&mut self, path: &str, error: Option<DiskError>) {
        self.incidents.retain(|known| known.path != path || known.error != error);
        self.incidents.push(Incident { path: path.to_owned(), error, is_current: true });
    }
}

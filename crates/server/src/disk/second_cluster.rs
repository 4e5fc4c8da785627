//! The empty file that keeps a server from serving a second cluster again.
//!
//! Only the leader of the first cluster can reveal the accident. Without this file, a supervisor's
//! restart would accept writes until that leader connects again.

use std::path::Path;

use kvraft_base::DiskError;

use super::{RealFile, layout::exists, refusal, sync_directory};

pub(super) const MARKER: &str = "second-cluster";

/// Durably marks the server's `folder` as that of a second cluster.
pub(crate) fn record(folder: &Path) -> Result<(), DiskError> {
    RealFile::create(folder.join(MARKER))?;
    sync_directory(folder)
}

/// Refuses to start on `data_dir` if the server's `folder` is marked.
pub(crate) fn check(data_dir: &Path, folder: &Path) -> Result<(), DiskError> {
    let path = folder.join(MARKER);
    if !exists(&path) {
        return Ok(());
    }
    let problem = format!(
        "an earlier start found that this directory holds a second cluster with the ids of a \
         running one. If the old directory still exists (is the volume mounted?), start with that \
         one. Otherwise save this server's writes with 'kvraft export', remove its member from the \
         other cluster, and join that cluster with an empty data directory. To keep this cluster \
         instead, stop the servers of the other one, and delete {}",
        path.display()
    );
    Err(refusal(data_dir, &problem))
}

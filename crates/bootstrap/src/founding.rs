//! Founds a cluster once, with settings that otherwise only join one.
//!
//! Settings outlive a data volume, so they cannot tell a first start from the loss of all volumes.
//! The permission to found a cluster is therefore a file on the volume, which the first start
//! deletes. With it, the server starts as any initial member does: it still votes only once all
//! other initial members are empty too. Its cluster enables authentication before it serves.
//!
//! The first start cannot delete a copy of the file that is hidden under a mount point, or that is
//! part of a machine's image. The file therefore holds its creation time, and expires.

use std::{
    fs, io,
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

use kvraft_input::Limit;
use kvraft_server::ConfigFile;

/// The file that `kvraft init install --new-cluster` creates in the data directory.
pub const NEW_CLUSTER_FILE: &str = "new-cluster.pending";

/// Only the server's own start must follow within this time. The other members may start later.
const LIFETIME_SECONDS: u64 = 60 * 60;

/// Returns the contents of a new [`NEW_CLUSTER_FILE`]: the current Unix time.
#[must_use]
pub fn new_cluster_text() -> String {
    format!("{}\n", unix_seconds())
}

/// Whether the directory has a [`NEW_CLUSTER_FILE`] that has not expired.
#[must_use]
pub fn permits_founding(data_dir: &Path) -> bool {
    let text = Limit::CONFIG.read_text(&data_dir.join(NEW_CLUSTER_FILE)).unwrap_or_default();
    // A clock that was reset to the past must not make an old file valid again.
    text.trim()
        .parse::<u64>()
        .is_ok_and(|created| created.abs_diff(unix_seconds()) < LIFETIME_SECONDS)
}

fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Logs why a server that joins does not use the [`NEW_CLUSTER_FILE`] in its directory, if any.
pub(crate) fn warn_if_expired(data_dir: &Path) {
    let path = data_dir.join(NEW_CLUSTER_FILE);
    if path.exists() && !permits_founding(data_dir) {
        tracing::warn!(
            path = %path.display(),
            "the permission to found a cluster has expired, so this server waits for an existing \
             one. If the server has run before, mount its data volume. If the cluster has never \
             run, copy the server's folder again, run 'kvraft init install FOLDER --new-cluster', \
             and restart the server"
        );
    }
}

/// Turns the settings of a server without data into those of an initial member, if its directory
/// permits that. Returns whether it does.
pub(crate) fn apply(file: &mut ConfigFile) -> bool {
    if !permits_founding(&file.data_dir) || file.options.restore_from.is_set() {
        return false;
    }
    file.join.clear();
    // A sole initial member with `auto-rejoin` would wait for a cluster instead.
    file.auto_rejoin &= file.members.len() > 1;
    true
}

/// Durably deletes the permission, if there is one.
pub(crate) fn finish(data_dir: &Path) -> io::Result<()> {
    let path = data_dir.join(NEW_CLUSTER_FILE);
    if !path.exists() {
        return Ok(());
    }
    fs::remove_file(path)?;
    fs::File::open(data_dir)?.sync_all()
}

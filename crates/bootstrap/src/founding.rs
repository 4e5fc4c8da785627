//! Founds a cluster once, with settings that otherwise only join one.
//!
//! Settings outlive a data volume, so they cannot tell a first start from the loss of all volumes.
//! The permission to found a cluster is therefore a file on the volume, which the first start
//! deletes. With it, the server starts as any initial member does: it still votes only once all
//! other initial members are empty too. Its cluster enables authentication before it serves.

use std::{fs, io, path::Path};

use kvraft_server::ConfigFile;

/// The file that `kvraft init install --new-cluster` creates in the data directory.
pub const NEW_CLUSTER_FILE: &str = "new-cluster.pending";

/// Turns the settings of a server without data into those of an initial member, if its directory
/// permits that. Returns whether it does.
pub(crate) fn apply(file: &mut ConfigFile) -> bool {
    if !file.data_dir.join(NEW_CLUSTER_FILE).exists() || file.options.restore_from.is_set() {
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

//! The steps of a [conversion to a new cluster](crate::form_new_cluster) after its commit point.

use kvraft_base::Disk;

use crate::{
    directory::{
        identity::write_identity,
        new_cluster::{NEW_CLUSTER_PATH, read_marker},
    },
    error::OpenError,
    journal::publish_new_cluster_segment,
};

/// Completes a conversion whose marker is in place. Returns whether there was a marker.
pub(crate) fn finish(disk: &dyn Disk) -> Result<bool, OpenError> {
    let Some((segment, identity)) = read_marker(disk)? else { return Ok(false) };
    // A killed process may have renamed the marker without making the rename durable.
    disk.sync_dir("")?;
    publish_new_cluster_segment(disk, segment)?;
    write_identity(disk, &identity)?;
    disk.remove(NEW_CLUSTER_PATH)?;
    disk.sync_dir("")?;
    Ok(true)
}

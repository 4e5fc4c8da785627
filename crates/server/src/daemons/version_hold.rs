//! Checks and logs a [`VersionHold`] at startup.

use std::path::Path;

use kvraft_base::DiskError;
use kvraft_kv::Versions;
use kvraft_replica::VersionHold;

use crate::disk::{layout::holds_etcd_data, refusal};

/// Rejects etcd's data under a hold, because its conversion has the newest cluster version.
pub(super) fn check_adoption(data_dir: &Path, hold: VersionHold) -> Result<(), DiskError> {
    let newest = Versions::OF_BUILD.newest;
    if hold.allows(newest) || !holds_etcd_data(data_dir) {
        return Ok(());
    }
    let problem = format!(
        "it holds etcd's data, which this build converts to cluster version {newest}, but \
         hold-cluster-version is lower. Remove that setting, or KVRAFT_HOLD_CLUSTER_VERSION, on \
         all members; no older release can run on the result"
    );
    Err(refusal(data_dir, &problem))
}

/// `cluster_version` is that of the stored state.
pub(super) fn log(hold: VersionHold, cluster_version: u32) {
    let Some(held) = hold.version() else { return };
    if hold.allows(cluster_version) {
        tracing::info!(hold = held, "holding the cluster version, as hold-cluster-version is set");
    } else {
        tracing::warn!(
            hold = held,
            cluster_version,
            "hold-cluster-version is below the cluster version, which never decreases; to return \
             to an older release, restore a backup with that release"
        );
    }
}

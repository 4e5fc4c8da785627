//! Deletes a replaced member's data when the new member needs its space.
//!
//! Invariant: data is deleted only while the disk is nearly full and the cluster has a leader, and
//! after a peer has proven that the data belongs to this cluster.

use std::time::{Duration, Instant};

use tokio::time;

use super::{
    REMINDER_INTERVAL, REPLACED_DIRECTORY, Rejoiner, blocking,
    old_data::{delete_replaced, is_space_needed, read_provenance},
};
use crate::config::ServerConfig;

/// The interval at which the free space is measured while there is old data.
const MEASURE_INTERVAL: Duration = Duration::from_millis(100);

impl Rejoiner {
    /// Waits for at least `pause`, and meanwhile deletes the old data if that becomes necessary.
    pub(super) async fn wait_and_reclaim(
        &mut self,
        pause: Duration,
        config: &ServerConfig,
        has_leader: impl Fn() -> bool + Copy,
    ) {
        if !config.data_dir.join(REPLACED_DIRECTORY).is_dir() {
            return time::sleep(pause).await;
        }
        let start = Instant::now();
        while start.elapsed() < pause {
            self.reclaim_space(config, has_leader).await;
            time::sleep(MEASURE_INTERVAL).await;
        }
    }

    /// Deletes the old data if that is necessary and safe. A failure is only logged.
    pub(super) async fn reclaim_space(
        &mut self,
        config: &ServerConfig,
        has_leader: impl Fn() -> bool,
    ) {
        let (data_dir, kept) = (config.data_dir.clone(), config.data_dir.join(REPLACED_DIRECTORY));
        let is_due = self.reclaim_tried_at.is_none_or(|at| at.elapsed() >= REMINDER_INTERVAL);
        let reserve_bytes = config.limits.store().reserve_size_bytes;
        if !(is_due && has_leader() && kept.is_dir() && is_space_needed(&data_dir, reserve_bytes)) {
            return;
        }
        self.reclaim_tried_at = Some(Instant::now());
        let path = kept.display().to_string();
        let provenance = blocking(move || read_provenance(&kept)).await;
        let (_, reports) = self.query_peers().await;
        if !provenance.is_ok_and(|it| it.belongs_to(config.cluster, &reports)) {
            tracing::warn!(
                path,
                "the disk is nearly full, but the old data cannot be shown to belong to this \
                 cluster; delete it if it is not needed"
            );
        } else if has_leader() {
            match blocking(move || delete_replaced(&data_dir)).await {
                Ok(()) => tracing::warn!(path, "the disk is nearly full; deleted the old data"),
                Err(error) => tracing::error!(%error, "cannot delete the old data"),
            }
        }
    }
}

//! Deletes a replaced member's data when [`ReclaimConditions::decide`] decides to.

use std::time::{Duration, Instant};

use kvraft_replica::startup::{Query, ReclaimConditions, ReclaimStep};
use tokio::time;

use super::Starter;
use crate::{
    config::ServerConfig,
    daemons::server::Server,
    disk::{
        old_data::{OldData, delete_replaced, find_replaced, free_bytes, read_provenance},
        total_size,
    },
    os::blocking::on_thread,
};

/// The interval at which the free space is measured while there is old data.
const MEASURE_INTERVAL: Duration = Duration::from_millis(100);

impl Starter {
    /// The folders of old data that the settings allow this server to reclaim.
    pub(super) fn old_data(&self) -> Vec<OldData> {
        match self.startup.settings.may_rejoin() {
            true => find_replaced(&self.config.data_dir),
            false => Vec::new(),
        }
    }

    /// Deletes the old data that is superseded, or whose space is needed.
    pub(super) async fn reclaim_before_start(&mut self) {
        for old in self.old_data() {
            let measure = measurer(&self.config);
            let is_superseded = old.is_superseded;
            self.reclaim(old, || ReclaimConditions { is_superseded, ..measure() }).await;
        }
    }

    /// Waits for at least `pause`, and meanwhile deletes the old data if its space is needed.
    pub(super) async fn wait_and_reclaim(&mut self, pause: Duration, server: &Server) {
        if self.old_data().is_empty() {
            return time::sleep(pause).await;
        }
        let measure = measurer(&self.config);
        let status = &server.edge().status_cache;
        let conditions = || ReclaimConditions {
            may_have_leader: status.has_leader(),
            is_current_leader: status.snapshot().is_current_leader,
            ..measure()
        };
        let start = Instant::now();
        while start.elapsed() < pause {
            let now = kvraft_base::Instant::ZERO + self.created_at.elapsed();
            if self.reclaimer.begin_attempt(now, conditions()) {
                for old in self.old_data() {
                    self.reclaim(old, conditions).await;
                }
            }
            time::sleep(MEASURE_INTERVAL).await;
        }
    }

    /// Deletes one folder if that is necessary and safe. A failure is only logged.
    async fn reclaim(
        &mut self,
        OldData { path: folder, .. }: OldData,
        conditions: impl Fn() -> ReclaimConditions,
    ) {
        if !conditions().allow_deletion() {
            return;
        }
        let path = folder.display().to_string();
        let read = folder.clone();
        // An unreadable directory has no ids, so it is kept.
        let old_data = on_thread(move || read_provenance(&read)).await.unwrap_or_default();
        let reports = self.queries.run(Query::Full, None).await.reports(&self.startup.settings);
        match conditions().decide(&old_data, self.config.cluster, &reports) {
            ReclaimStep::Keep => {}
            ReclaimStep::Unproven => tracing::warn!(
                path,
                "cannot free the space of the old data, because no peer proves that it belongs to \
                 this cluster; delete it if it is not needed"
            ),
            ReclaimStep::Delete(proof) => {
                match on_thread(move || delete_replaced(&folder, proof)).await {
                    Ok(()) => tracing::warn!(path, "deleted the old data to free its space"),
                    Err(error) => tracing::error!(%error, "cannot delete the old data"),
                }
            }
        }
    }
}

/// Returns a function that measures the conditions of a server that has not started yet.
fn measurer(config: &ServerConfig) -> impl Fn() -> ReclaimConditions + use<> {
    let data_dir = config.data_dir.clone();
    let reserve_bytes = config.reserve_on(total_size(&data_dir));
    move || ReclaimConditions {
        may_have_leader: true,
        is_current_leader: false,
        is_superseded: false,
        free_bytes: free_bytes(&data_dir),
        reserve_bytes,
    }
}

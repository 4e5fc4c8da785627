//! Times the table's compactions and requested defragmentations for the metrics, and reports on the
//! key index and the record segments.

use std::time::{Duration, Instant};

use kvraft_base::Index;
use kvraft_kv::IndexStatus;
use kvraft_replica::{TableIn, TableLane};

use super::migration_log::MigrationLog;
use crate::observe::metrics::Operations;

/// The minimum time between log lines about the progress of building the key index.
const INDEX_LOG_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct UpkeepTimer {
    compaction: Option<Compaction>,
    defragmenting_since: Option<Instant>,
    index: IndexStatus,
    index_logged_at: Option<Instant>,
    migration: MigrationLog,
}

/// The compactions in progress, which are timed as one.
struct Compaction {
    began: Instant,
    /// The log index of the last one.
    index: Index,
    /// The total number of records to remove.
    record_count: usize,
}

impl UpkeepTimer {
    /// Starts to time the compaction at `index`, or adds it to those in progress.
    fn add_compaction(&mut self, index: Index, record_count: usize) {
        let begin = || Compaction { began: Instant::now(), index, record_count: 0 };
        let compaction = self.compaction.get_or_insert_with(begin);
        compaction.index = index;
        compaction.record_count += record_count;
    }

    /// Starts to time the compactions and defragmentations that `inputs` request.
    pub(super) fn before_step(&mut self, inputs: &[TableIn], metrics: &Operations) {
        for input in inputs {
            match input {
                TableIn::Remove(removed) => {
                    self.add_compaction(removed.index(), removed.record_count());
                }
                TableIn::Index(request) => {
                    if let Some(at) = request.compaction() {
                        self.add_compaction(at, 0);
                    }
                }
                TableIn::Defragment => {
                    self.defragmenting_since.get_or_insert_with(Instant::now);
                    metrics.set_defragmenting(true);
                }
                _ => {}
            }
        }
    }

    /// Reports the table's progress, and the duration of the work that the step has finished.
    pub(super) fn after_step(&mut self, lane: &TableLane, metrics: &Operations) {
        self.observe_index(lane.index_status(), metrics);
        let migration = lane.migration();
        metrics.set_segments(
            lane.segment_count(),
            migration.as_ref().map_or(0, |it| it.remaining_count),
        );
        self.migration.observe(migration);
        if let Some(finished) = self.compaction.take_if(|it| lane.is_compacted(it.index)) {
            metrics.on_compacted(finished.record_count, finished.began.elapsed());
        }
        if lane.defragmented().is_some()
            && let Some(began) = self.defragmenting_since.take()
        {
            metrics.set_defragmenting(false);
            metrics.on_defragmented(began.elapsed());
        }
    }

    fn observe_index(&mut self, status: IndexStatus, metrics: &Operations) {
        let before = std::mem::replace(&mut self.index, status);
        metrics.set_index(status.run_count, status.size_bytes);
        if let Some(compaction) = &mut self.compaction {
            let found = status.removed_count.saturating_sub(before.removed_count);
            compaction.record_count += usize::try_from(found).unwrap_or_default();
        }
        let is_due = self.index_logged_at.is_none_or(|at| at.elapsed() >= INDEX_LOG_INTERVAL);
        if status.needed_bytes.is_some() && before.needed_bytes.is_none() {
            tracing::warn!(
                needed_bytes = status.needed_bytes,
                "not enough disk space to move the key index to the disk; it stays in memory until \
                 more space is free"
            );
        } else if is_due && let Some(target_revision) = status.building_upto {
            self.index_logged_at = Some(Instant::now());
            tracing::info!(revision = status.indexed, target_revision, "building the key index");
        } else if before.building_upto.is_some() && status.building_upto.is_none() {
            let IndexStatus { indexed: revision, size_bytes, .. } = status;
            tracing::info!(revision, size_bytes, "moved the key index to the disk");
        }
    }
}

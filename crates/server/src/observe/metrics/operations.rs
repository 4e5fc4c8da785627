//! Metrics of linearizable reads, lease renewals, compaction, the key index, defragmentation and
//! backups.

use std::time::{Duration, Instant};

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use super::{Histogram, Registry};

/// A linearizable read counts as slow after this long, the time at which etcd retries it.
const SLOW_READ_DURATION: Duration = Duration::from_millis(500);

pub(crate) struct Operations {
    slow_reads: Counter,
    failed_reads: Counter,
    renewed_leases: Counter,
    compacted_records: Counter,
    compactions: Histogram,
    index_runs: Gauge,
    index_size: Gauge,
    defragmenting: Gauge,
    defragmentations: Histogram,
    backups: Histogram,
    segments: Gauge,
    unmigrated_records: Gauge,
}

impl Operations {
    /// The histograms have etcd's buckets.
    pub(super) fn new(r: &mut Registry) -> Self {
        let mut compactions = Histogram::doubling(Duration::from_millis(100), 14);
        compactions.unit = Duration::from_millis(1);
        Self {
            slow_reads: r.create(
                "etcd_server_slow_read_indexes_total",
                "Linearizable reads that waited more than 500 ms for the leader or for applying",
            ),
            failed_reads: r.create(
                "etcd_server_read_indexes_failed_total",
                "Linearizable reads that failed because no leader confirmed them in time",
            ),
            renewed_leases: r.create(
                "etcd_debugging_lease_renewed_total",
                "Lease renewals requested through this member",
            ),
            compacted_records: r.create(
                "etcd_debugging_mvcc_db_compaction_keys_total",
                "Key revisions that compaction has removed from the table",
            ),
            compactions: r.add(
                "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
                "Time to remove compacted revisions from the table",
                compactions,
            ),
            index_runs: r.create(
                "kvraft_index_runs",
                "Sorted runs of the key index on disk; 0 while the index is in memory",
            ),
            index_size: r.create("kvraft_index_size_bytes", "Size of the key index on disk"),
            defragmenting: r
                .create("etcd_disk_defrag_inflight", "1 while a requested defragmentation runs"),
            defragmentations: r.add(
                "etcd_disk_backend_defrag_duration_seconds",
                "Duration of requested defragmentations",
                Histogram::doubling(Duration::from_millis(100), 13),
            ),
            backups: r.add(
                "etcd_disk_backend_snapshot_duration_seconds",
                "Time to send a backup",
                Histogram::doubling(Duration::from_millis(10), 17),
            ),
            segments: r.create("kvraft_record_segments", "Files that hold the table's records"),
            unmigrated_records: r.create(
                "kvraft_unmigrated_records",
                "Records that the migration after an upgrade has yet to move to segment files",
            ),
        }
    }

    /// Times a linearizable read until the result is dropped.
    pub(crate) fn time_read(&self) -> ReadTimer<'_> {
        ReadTimer { operations: self, began: Instant::now(), has_failed: None }
    }

    pub(crate) fn on_lease_renewed(&self) {
        self.renewed_leases.inc();
    }

    /// Records that the table has finished removing the revisions of one or more compactions.
    pub(crate) fn on_compacted(&self, record_count: usize, took: Duration) {
        self.compacted_records.inc_by(record_count as u64);
        self.compactions.observe(took);
    }

    pub(crate) fn set_index(&self, run_count: usize, size_bytes: u64) {
        self.index_runs.set(i64::try_from(run_count).unwrap_or(i64::MAX));
        self.index_size.set(i64::try_from(size_bytes).unwrap_or(i64::MAX));
    }

    pub(crate) fn set_segments(&self, segment_count: usize, unmigrated_count: u64) {
        self.segments.set(i64::try_from(segment_count).unwrap_or(i64::MAX));
        self.unmigrated_records.set(i64::try_from(unmigrated_count).unwrap_or(i64::MAX));
    }

    pub(crate) fn set_defragmenting(&self, is_running: bool) {
        self.defragmenting.set(is_running.into());
    }

    pub(crate) fn on_defragmented(&self, took: Duration) {
        self.defragmentations.observe(took);
    }

    pub(crate) fn on_backup_written(&self, took: Duration) {
        self.backups.observe(took);
    }
}

/// A guard that records a linearizable read on drop, so that cancelled reads are counted too.
pub(crate) struct ReadTimer<'a> {
    operations: &'a Operations,
    began: Instant,
    /// `None` while the read has no outcome.
    has_failed: Option<bool>,
}

impl ReadTimer<'_> {
    pub(crate) fn finish(mut self, has_failed: bool) {
        self.has_failed = Some(has_failed);
    }
}

impl Drop for ReadTimer<'_> {
    fn drop(&mut self) {
        let is_slow = self.began.elapsed() > SLOW_READ_DURATION;
        if is_slow {
            self.operations.slow_reads.inc();
        }
        // A cancelled read counts as failed only if it was slow.
        if self.has_failed.unwrap_or(is_slow) {
            self.operations.failed_reads.inc();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_count_as_slow_or_failed() {
        for (age_s, has_failed, expected) in [
            (1, Some(false), (1, 0)),
            (1, Some(true), (1, 1)),
            // The client gave up.
            (1, None, (1, 1)),
        ] {
            let operations = Operations::new(&mut Registry::default());
            let began = Instant::now().checked_sub(Duration::from_secs(age_s)).unwrap();
            drop(ReadTimer { operations: &operations, began, has_failed });
            let Operations { slow_reads, failed_reads, .. } = operations;
            assert_eq!((slow_reads.get(), failed_reads.get()), expected);
        }
    }
}

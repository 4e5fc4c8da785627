//! Metrics of linearizable reads, lease renewals, compaction, defragmentation and backups.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use super::{Histogram, text::Text};

/// etcd counts a read index as slow when it retries the request, after this long.
const SLOW_READ_DURATION: Duration = Duration::from_millis(500);

pub(crate) struct Operations {
    slow_reads: AtomicU64,
    failed_reads: AtomicU64,
    renewed_leases: AtomicU64,
    compacted_records: AtomicU64,
    compactions: Histogram,
    defragmenting: AtomicU64,
    defragmentations: Histogram,
    backups: Histogram,
}

impl Operations {
    /// The histograms have etcd's buckets.
    pub(super) fn new() -> Self {
        Self {
            slow_reads: AtomicU64::new(0),
            failed_reads: AtomicU64::new(0),
            renewed_leases: AtomicU64::new(0),
            compacted_records: AtomicU64::new(0),
            compactions: Histogram::doubling(Duration::from_millis(100), 14),
            defragmenting: AtomicU64::new(0),
            defragmentations: Histogram::doubling(Duration::from_millis(100), 13),
            backups: Histogram::doubling(Duration::from_millis(10), 17),
        }
    }

    /// Times a linearizable read until the result is dropped.
    pub(crate) fn time_read(&self) -> ReadTimer<'_> {
        ReadTimer { operations: self, began: Instant::now(), has_failed: None }
    }

    pub(crate) fn on_lease_renewed(&self) {
        self.renewed_leases.fetch_add(1, Ordering::Relaxed);
    }

    /// The table has removed all records of one or more compactions.
    pub(crate) fn on_compacted(&self, record_count: usize, took: Duration) {
        self.compacted_records.fetch_add(record_count as u64, Ordering::Relaxed);
        self.compactions.count(took);
    }

    pub(crate) fn set_defragmenting(&self, is_running: bool) {
        self.defragmenting.store(is_running.into(), Ordering::Relaxed);
    }

    pub(crate) fn on_defragmented(&self, took: Duration) {
        self.defragmentations.count(took);
    }

    pub(crate) fn on_backup_written(&self, took: Duration) {
        self.backups.count(took);
    }

    pub(super) fn write(&self, text: &mut Text) {
        for (name, help, count) in [
            (
                "etcd_server_slow_read_indexes_total",
                "Linearizable reads that waited more than 500 ms for the leader or for applying.",
                &self.slow_reads,
            ),
            (
                "etcd_server_read_indexes_failed_total",
                "Linearizable reads that failed because no leader confirmed them in time.",
                &self.failed_reads,
            ),
            (
                "etcd_debugging_lease_renewed_total",
                "Lease renewals requested through this member.",
                &self.renewed_leases,
            ),
            (
                "etcd_debugging_mvcc_db_compaction_keys_total",
                "Revisions of keys that compaction has removed from the table.",
                &self.compacted_records,
            ),
        ] {
            text.counter(name, help, count.load(Ordering::Relaxed));
        }
        let help = "1 while a requested defragmentation runs.";
        text.gauge("etcd_disk_defrag_inflight", help, self.defragmenting.load(Ordering::Relaxed));
        for (name, help, times) in [
            (
                "etcd_disk_backend_defrag_duration_seconds",
                "Duration of requested defragmentations.",
                &self.defragmentations,
            ),
            (
                "etcd_disk_backend_snapshot_duration_seconds",
                "Time to write the file of a backup.",
                &self.backups,
            ),
        ] {
            text.head(name, "histogram", help);
            text.histogram(name, &[], times);
        }
        let name = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds";
        text.head(name, "histogram", "Time until the table has removed what was compacted.");
        text.histogram_in(Duration::from_millis(1), name, &[], &self.compactions);
    }
}

/// Counts a linearizable read when it is dropped, so that reads whose client gave up count too.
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
            self.operations.slow_reads.fetch_add(1, Ordering::Relaxed);
        }
        if self.has_failed.unwrap_or(is_slow) {
            self.operations.failed_reads.fetch_add(1, Ordering::Relaxed);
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
            let operations = Operations::new();
            let began = Instant::now().checked_sub(Duration::from_secs(age_s)).unwrap();
            drop(ReadTimer { operations: &operations, began, has_failed });
            let Operations { slow_reads, failed_reads, .. } = operations;
            assert_eq!((slow_reads.into_inner(), failed_reads.into_inner()), expected);
        }
    }
}

//! Validates the [`Limits`], and converts them to the options of the crates that enforce them.

use std::time::Duration;

use kvraft_base::limits::{ENTRY_SIZE_BYTES_MAX, REQUEST_SIZE_BYTES_CEILING, TXN_OPS_CEILING};
use kvraft_kv::RequestLimits;
use kvraft_replica::{
    MachineOptions, NodeOptions,
    policy::client_memory::{REQUEST_OVERHEAD_BYTES, URGENT_SIZE_BYTES_MAX},
};
use kvraft_store::Options;

use super::{ConfigError, Limits};

impl Limits {
    /// Checks each limit. An error names the key.
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let must_be_positive = [
            ("table-cache-size", self.table_cache_size),
            ("checkpoint-size", self.checkpoint_size),
            ("overlay-size", self.overlay_size),
            ("waiting-size", self.waiting_size),
            ("unread-size", self.unread_size),
            ("unapplied-entries", self.unapplied_entries),
            ("uncommitted-size", self.uncommitted_size),
            ("applying-size", self.applying_size),
            ("log-window-size", self.log_window_size),
            ("append-size", self.append_size),
            ("inflight-appends", self.inflight_appends),
            ("inflight-size", self.inflight_size),
            ("max-request-bytes", self.max_request_bytes),
            ("max-txn-ops", self.max_txn_ops),
        ];
        if let Some((key, _)) = must_be_positive.iter().find(|(_, number)| *number == 0) {
            return Err(limit_error(key, 0, "is too small: at least 1"));
        }
        if to_usize(self.max_request_bytes) > REQUEST_SIZE_BYTES_CEILING {
            let number = self.max_request_bytes;
            return Err(limit_error("max-request-bytes", number, "is too large: at most 32MiB"));
        }
        if to_usize(self.max_txn_ops) > TXN_OPS_CEILING {
            let text = "is too large: at most 65536";
            return Err(limit_error("max-txn-ops", self.max_txn_ops, text));
        }
        if self.journal_segment_size < SEGMENT_SIZE_MIN {
            let number = self.journal_segment_size;
            return Err(limit_error("journal-segment-size", number, "is too small: at least 4KiB"));
        }
        if self.journal_segment_size > SEGMENT_SIZE_MAX {
            let number = self.journal_segment_size;
            return Err(limit_error("journal-segment-size", number, "is too large: at most 1GiB"));
        }
        if self.append_size > ENTRY_SIZE_BYTES_MAX as u64 {
            let text = "exceeds the maximum entry size, 1638400 bytes";
            return Err(limit_error("append-size", self.append_size, text));
        }
        if self.overlay_size < self.checkpoint_size {
            let text = "is less than checkpoint-size, so no checkpoint would ever start";
            return Err(limit_error("overlay-size", self.overlay_size, text));
        }
        if self.snapshot_rate < SNAPSHOT_RATE_MIN {
            let text = "is too small: at least 64KiB";
            return Err(limit_error("snapshot-rate", self.snapshot_rate, text));
        }
        if self.watch_progress_notify_interval < PROGRESS_INTERVAL_MIN {
            let millis = u64::from(self.watch_progress_notify_interval.subsec_millis());
            let text = "ms is too short: at least 100ms";
            return Err(limit_error("watch-progress-notify-interval", millis, text));
        }
        if self.checkpoint_interval.is_zero() {
            return Err(limit_error("checkpoint-interval", 0, "is too short: at least 1ms"));
        }
        Ok(())
    }

    /// Returns the store's options.
    #[must_use]
    pub(crate) fn store(&self) -> Options {
        Options {
            segment_size_bytes: self.journal_segment_size,
            retained_size_bytes: self.retained_size,
            reserve_size_bytes: self.disk_reserve,
            quota_size_bytes: self.quota,
            cache_size_bytes: to_usize(self.table_cache_size),
            ..Options::default()
        }
    }

    /// Returns the options for `Node`.
    #[must_use]
    pub(crate) fn node(&self) -> NodeOptions {
        NodeOptions {
            // Four times the IO layer's request limit, so that the IO layer's limit is reached
            // first. A cancelled request frees its slot there at once, but keeps its slot in the
            // node until it completes.
            waiting_count_max: request_count_max(self.waiting_size_max()).saturating_mul(4),
            unapplied_count_max: self.unapplied_entries,
            retain_count: self.retained_entries,
            reserve_size_bytes: self.disk_reserve,
            snapshot_rate: self.snapshot_rate,
            request_limits: RequestLimits {
                size_bytes_max: to_usize(self.max_request_bytes),
                txn_ops_max: to_usize(self.max_txn_ops),
            },
            ..NodeOptions::default()
        }
    }

    /// Returns the options for `MachineLane`.
    #[must_use]
    pub(crate) fn machine(&self) -> MachineOptions {
        MachineOptions {
            checkpoint_size_bytes: to_usize(self.checkpoint_size),
            checkpoint_interval: self.checkpoint_interval,
            overlay_size_bytes_max: to_usize(self.overlay_size),
            ..MachineOptions::default()
        }
    }

    /// The memory limit for pending client requests, in bytes.
    #[must_use]
    pub(crate) fn waiting_size_max(&self) -> usize {
        to_usize(self.waiting_size)
    }

    /// The memory limit for unread responses, in bytes.
    #[must_use]
    pub(crate) fn unread_size_max(&self) -> usize {
        to_usize(self.unread_size)
    }

    pub(super) fn set_raft(&self, raft: &mut kvraft_raft::Config) {
        raft.append_size_bytes_max = to_usize(self.append_size);
        raft.inflight_count_max = to_usize(self.inflight_appends);
        raft.inflight_bytes_max = to_usize(self.inflight_size);
        raft.window_bytes_max = to_usize(self.log_window_size);
        raft.apply_bytes_max = to_usize(self.applying_size);
        raft.uncommitted_bytes_max = to_usize(self.uncommitted_size);
    }
}

/// Maximum number of admitted requests for a budget of `size_bytes_max`.
fn request_count_max(size_bytes_max: usize) -> usize {
    size_bytes_max.saturating_add(URGENT_SIZE_BYTES_MAX) / REQUEST_OVERHEAD_BYTES
}

fn limit_error(key: &'static str, number: u64, why: &'static str) -> ConfigError {
    ConfigError::Limit { key, number, why }
}

/// Converts a limit to `usize`. Saturates, since a limit beyond the address space is never reached.
fn to_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// The minimum `watch-progress-notify-interval`, as in etcd.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The minimum `snapshot-rate` in bytes per second, which sends one chunk every two seconds. At a
/// lower rate, a snapshot would hardly ever finish.
const SNAPSHOT_RATE_MIN: u64 = 64 * 1024;

/// The smallest segment size that the journal supports.
const SEGMENT_SIZE_MIN: u64 = 4 * 1024;

/// The maximum journal segment size. It is limited because startup reads a whole segment; the
/// journal's checksums would allow a size 1,000 times larger.
const SEGMENT_SIZE_MAX: u64 = 1 << 30;

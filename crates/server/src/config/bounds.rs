//! A server's limits on retained, in-flight and queued data.
//!
//! Invariant: the defaults come from the crates that enforce the limits, and are not duplicated
//! here.

use std::time::Duration;

use kvraft_base::{
    ClusterId, MemberId,
    limits::{ENTRY_SIZE_BYTES_MAX, REQUEST_SIZE_BYTES_CEILING, TXN_OPS_CEILING},
};
use kvraft_kv::{RequestLimits, WatchOptions};
use kvraft_replica::{
    DiskSize, MachineOptions, MemoryBudget, MemoryShare, NodeOptions, OpenOptions,
    policy::client_memory::{REQUEST_OVERHEAD_BYTES, URGENT_SIZE_BYTES_MAX},
};
use kvraft_store::Options;
use serde::{Deserialize, Serialize};

use super::{ConfigError, units};

/// The table `[limits]` of a configuration file. Sizes are bytes.
///
/// A server with little memory lowers the sizes of caches and queues that are at their defaults;
/// see the option `memory-limit`. On a disk under 512 MiB, it also lowers the reserve and file
/// sizes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Limits {
    /// Maximum size of a journal segment. At least 4 KiB.
    #[serde(with = "units::size")]
    pub journal_segment_size: u64,
    /// Entries retained in the journal before the checkpoint, so that a slightly lagging follower
    /// needs no snapshot.
    pub retained_entries: u64,
    /// Maximum total size of the retained entries. For a connected follower that needs them, a
    /// leader with ample disk space retains up to eight times this size and `retained_entries`.
    #[serde(with = "units::size")]
    pub retained_size: u64,
    /// Requests that write a value are rejected when free disk space is below this. 0 disables the
    /// check.
    #[serde(with = "units::size")]
    pub disk_reserve: u64,
    /// Requests that write a value are rejected when the table exceeds this size. 0 disables the
    /// quota.
    #[serde(with = "units::size_or_off")]
    pub quota: u64,
    /// Memory for cached record values. The size of the table's page cache derives from it.
    #[serde(with = "units::size")]
    pub table_cache_size: u64,
    /// A checkpoint is taken when this much has changed since the last one.
    #[serde(with = "units::size")]
    pub checkpoint_size: u64,
    /// A checkpoint is also taken after this long, even if less than `checkpoint_size` has changed.
    #[serde(with = "units::time")]
    pub checkpoint_interval: Duration,
    /// Maximum size of changes that are not checkpointed. Above it, applying pauses until the table
    /// catches up.
    #[serde(with = "units::size")]
    pub overlay_size: u64,
    /// Memory for pending client requests, each charged its size plus 2 KiB. Beyond it, requests
    /// wait.
    #[serde(with = "units::size")]
    pub waiting_size: u64,
    /// Memory for responses that clients have not read yet. Further responses wait.
    #[serde(with = "units::size")]
    pub unread_size: u64,
    /// Maximum number of committed but unapplied entries. Beyond it, proposals wait.
    pub unapplied_entries: u64,
    /// Maximum size of uncommitted proposals. Beyond it, proposals wait.
    #[serde(with = "units::size")]
    pub uncommitted_size: u64,
    /// Maximum size of entries passed to the state machine but not yet applied.
    #[serde(with = "units::size")]
    pub applying_size: u64,
    /// Maximum size of the recent log entries that are kept in memory.
    #[serde(with = "units::size")]
    pub log_window_size: u64,
    /// Maximum size of the entries in one Append. A single entry is always allowed.
    #[serde(with = "units::size")]
    pub append_size: u64,
    /// Maximum number of in-flight Appends per follower.
    pub inflight_appends: u64,
    /// Maximum size of in-flight Appends per follower.
    #[serde(with = "units::size")]
    pub inflight_size: u64,
    /// A leader's total snapshot send rate, in bytes per second. At least 64 KiB. There is no value
    /// for "unlimited"; use a large rate instead.
    #[serde(with = "units::size")]
    pub snapshot_rate: u64,
    /// The interval of progress notifications for idle watchers that request them.
    #[serde(with = "units::time")]
    pub watch_progress_notify_interval: Duration,
    /// Maximum size of a write request, up to 32 MiB. The cluster uses the highest value of all
    /// members.
    #[serde(with = "units::size")]
    pub max_request_bytes: u64,
    /// Maximum operations in one branch of a transaction, up to 65,536. The cluster uses the
    /// highest value of all members.
    pub max_txn_ops: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self::within(MemoryBudget::new(u64::MAX), DiskSize::UNKNOWN)
    }
}

impl Limits {
    /// The defaults under a memory limit, on a disk of the given size.
    pub(super) fn within(budget: MemoryBudget, disk: DiskSize) -> Self {
        let mut options = OpenOptions::new(MemberId(1), ClusterId(1));
        options.limit_memory(budget);
        options.limit_disk(disk);
        let OpenOptions { raft, store, node, machine, .. } = options;
        Self {
            journal_segment_size: store.segment_size_bytes,
            retained_entries: node.retain_count,
            retained_size: store.retained_size_bytes,
            disk_reserve: store.reserve_size_bytes,
            quota: store.quota_size_bytes,
            table_cache_size: store.cache_size_bytes as u64,
            checkpoint_size: machine.checkpoint_size_bytes as u64,
            checkpoint_interval: machine.checkpoint_interval,
            overlay_size: machine.overlay_size_bytes_max as u64,
            waiting_size: WAITING_SIZE_DEFAULT.min(budget.size_of(MemoryShare::Requests)),
            unread_size: UNREAD_SIZE_DEFAULT.min(budget.size_of(MemoryShare::Responses)),
            unapplied_entries: node.unapplied_count_max,
            uncommitted_size: raft.uncommitted_bytes_max as u64,
            applying_size: raft.apply_bytes_max as u64,
            log_window_size: raft.window_bytes_max as u64,
            append_size: raft.append_size_bytes_max as u64,
            inflight_appends: raft.inflight_count_max as u64,
            inflight_size: raft.inflight_bytes_max as u64,
            snapshot_rate: node.snapshot_rate,
            watch_progress_notify_interval: WatchOptions::default().progress_interval,
            max_request_bytes: node.request_limits.size_bytes_max as u64,
            max_txn_ops: node.request_limits.txn_ops_max as u64,
        }
    }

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
    pub fn store(&self) -> Options {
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
    pub fn node(&self) -> NodeOptions {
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
    pub fn machine(&self) -> MachineOptions {
        MachineOptions {
            checkpoint_size_bytes: to_usize(self.checkpoint_size),
            checkpoint_interval: self.checkpoint_interval,
            overlay_size_bytes_max: to_usize(self.overlay_size),
            ..MachineOptions::default()
        }
    }

    /// The memory limit for pending client requests, in bytes.
    #[must_use]
    pub fn waiting_size_max(&self) -> usize {
        to_usize(self.waiting_size)
    }

    /// The memory limit for unread responses, in bytes.
    #[must_use]
    pub fn unread_size_max(&self) -> usize {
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

/// The default memory for pending requests: enough for 32,768 small ones, or 40 of maximum size.
const WAITING_SIZE_DEFAULT: u64 = 64 << 20;

/// The default memory for unread responses: enough for four of maximum size.
const UNREAD_SIZE_DEFAULT: u64 = 1 << 30;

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

//! Declares the settings of the table `[limits]`.
//!
//! Invariant: the defaults come from the crates that enforce the limits, and are not duplicated
//! here.

use std::time::Duration;

use kvraft_base::{ClusterId, MemberId};
use kvraft_kv::WatchOptions;
use kvraft_replica::{DiskSize, MemoryBudget, MemoryShare, OpenOptions};

use super::{
    declare::declare_settings,
    format::{Parsed, Plain, Size, SizeOrOff},
};

/// The default memory for pending requests: enough for 32,768 small ones, or 40 of maximum size.
const WAITING_SIZE_DEFAULT: u64 = 64 << 20;

/// The default memory for unread responses: enough for four of maximum size.
const UNREAD_SIZE_DEFAULT: u64 = 1 << 30;

impl Default for Limits {
    fn default() -> Self {
        Self::within(MemoryBudget::new(u64::MAX), DiskSize::UNKNOWN)
    }
}

impl Limits {
    /// The defaults under a memory limit, on a disk of the given size.
    pub(super) fn within(budget: MemoryBudget, disk: DiskSize) -> Self {
        let mut core = OpenOptions::new(MemberId(1), ClusterId(1));
        core.limit_memory(budget);
        core.limit_disk(disk);
        Self::with_defaults(&core, budget)
    }
}

declare_settings! {
    /// The table `[limits]` of a configuration file. Sizes are bytes.
    ///
    /// A server with little memory lowers the sizes of caches and queues that are not set; see the
    /// option `memory-limit`. On a disk under 512 MiB, it also lowers the reserve and file sizes.
    struct Limits(core: &OpenOptions, budget: MemoryBudget) {}

    "Limits" {
        pub journal_segment_size: u64 as Size {
            key: "journal-segment-size",
            default: core.store.segment_size_bytes,
            help: "size of a journal file, from 4KiB to 1GiB",
        }
        pub retained_entries: u64 as Plain {
            key: "retained-entries",
            default: core.node.retain_count,
            etcd: ["retained-entries"],
            help: "entries kept behind the checkpoint for lagging followers",
        }
        pub retained_size: u64 as Size {
            key: "retained-size",
            default: core.store.retained_size_bytes,
            etcd: ["retained-size"],
            help: "the size of the retained entries; the oldest are dropped first. A leader \
                   [raises both limits](../internals/storage.md#snapshots) for a connected \
                   follower that needs more",
        }
        pub disk_reserve: u64 as Size {
            key: "disk-reserve",
            default: core.store.reserve_size_bytes,
            help: "free space below which the disk is [nearly \
                   full](../guides/operations.md#low-disk-space); 0 disables it",
        }
        pub quota: u64 as SizeOrOff {
            key: "quota",
            default: core.store.quota_size_bytes,
            etcd: ["quota-backend-bytes"],
            help: "size limit of [data and history](../guides/operations.md#quota) in the table",
        }
        pub table_cache_size: u64 as Size {
            key: "table-cache-size",
            default: core.store.cache_size_bytes as u64,
            help: "the cache of record values; the table's page cache takes another `max(size / 8, \
                   min(size, 8 MiB))`; briefly doubled after a \
                   [rewrite](../internals/storage.md#free-space)",
        }
        pub checkpoint_size: u64 as Size {
            key: "checkpoint-size",
            default: core.machine.checkpoint_size_bytes as u64,
            help: "changes in memory that start a checkpoint; so do `max(4096, size / 2 KiB)` \
                   entries",
        }
        pub checkpoint_interval: Duration as Parsed {
            key: "checkpoint-interval",
            default: core.machine.checkpoint_interval,
            help: "time until a smaller checkpoint starts",
        }
        pub overlay_size: u64 as Size {
            key: "overlay-size",
            default: core.machine.overlay_size_bytes_max as u64,
            help: "changes in memory before applying pauses; at least `checkpoint-size`",
        }
        pub waiting_size: u64 as Size {
            key: "waiting-size",
            default: WAITING_SIZE_DEFAULT.min(budget.size_of(MemoryShare::Requests)),
            help: "each pool of [memory for requests](#memory-for-requests)",
        }
        pub unread_size: u64 as Size {
            key: "unread-size",
            default: UNREAD_SIZE_DEFAULT.min(budget.size_of(MemoryShare::Responses)),
            help: "responses that are being built or not yet read; beyond it, those over 4 KiB \
                   [wait](../internals/memory.md#requests-and-responses). By default, an \
                   unresponsive client is [disconnected](#further-options) after 2 minutes",
        }
        pub unapplied_entries: u64 as Plain {
            key: "unapplied-entries",
            default: core.node.unapplied_count_max,
            help: "committed, unapplied entries before writes wait",
        }
        pub uncommitted_size: u64 as Size {
            key: "uncommitted-size",
            default: core.raft.uncommitted_bytes_max as u64,
            help: "proposed, uncommitted writes before more wait; at most twice `log-window-size`",
        }
        pub applying_size: u64 as Size {
            key: "applying-size",
            default: core.raft.apply_bytes_max as u64,
            help: "entries queued for the state machine",
        }
        pub log_window_size: u64 as Size {
            key: "log-window-size",
            default: core.raft.window_bytes_max as u64,
            help: "recent log in memory; once applied, up to a quarter is kept for lagging \
                   followers",
        }
        pub append_size: u64 as Size {
            key: "append-size",
            default: core.raft.append_size_bytes_max as u64,
            help: "size of an Append, at most 1600KiB; one entry always fits",
        }
        pub inflight_appends: u64 as Plain {
            key: "inflight-appends",
            default: core.raft.inflight_count_max as u64,
            help: "unacknowledged Appends per follower",
        }
        pub inflight_size: u64 as Size {
            key: "inflight-size",
            default: core.raft.inflight_bytes_max as u64,
            help: "the total size of `inflight-appends`; set it to at least the bandwidth-delay \
                   product",
        }
        pub max_request_bytes: u64 as Size {
            key: "max-request-bytes",
            default: core.node.request_limits.size_bytes_max as u64,
            etcd: ["max-request-bytes"],
            help: "size of a write request, up to 32MiB; see [request limits](#request-limits)",
        }
        pub max_txn_ops: u64 as Plain {
            key: "max-txn-ops",
            default: core.node.request_limits.txn_ops_max as u64,
            etcd: ["max-txn-ops"],
            help: "operations per transaction branch, up to 65536",
        }
        pub snapshot_rate: u64 as Size {
            key: "snapshot-rate",
            default: core.node.snapshot_rate,
            help: "snapshot bytes that a leader sends per second; at least 64KiB",
        }
        pub watch_progress_notify_interval: Duration as Parsed {
            key: "watch-progress-notify-interval",
            default: WatchOptions::default().progress_interval,
            etcd: [
                "experimental-watch-progress-notify-interval",
                "watch-progress-notify-interval",
            ],
            help: "interval of progress notifications to idle watchers; at least 100ms",
        }
    }
}

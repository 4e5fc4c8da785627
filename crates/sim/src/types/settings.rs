//! The settings of a run, such as `set network-loss 20000`. Each is declared by one row.
//!
//! The last rows are *sizes*: server options that are constant in production. With a small size, a
//! few requests reach a limit that otherwise takes thousands. A size's row lists the values that
//! seeds draw. A plan may set any value from the smallest to the largest of them.
//!
//! Invariant: a configuration is [`ClusterConfig::plain`] plus the settings in its lines. Omitted
//! settings keep their defaults, so a plan stays valid when new settings are added.

use std::{collections::BTreeSet, time::Duration};

use kvraft_raft::LeaseReads;
use kvraft_replica::{MemoryBudget, SNAPSHOT_CHUNK_BYTES, policy::Retention};
use kvraft_store::Options;

use super::{OVERLAY_SIZE_BYTES_MAX, UNAPPLIED_COUNT_MAX, WAITING_COUNT_MAX};
use crate::settings::{Setting, is_delay, settings};

/// The clock drift that leases tolerate, in parts per million, or `none`. Simulated leases have no
/// additional margin.
impl Setting for Option<LeaseReads> {
    fn word(&self) -> String {
        self.map_or_else(|| "none".to_owned(), |lease| lease.drift_ppm_max.to_string())
    }

    fn parse(word: &str) -> Option<Self> {
        if word == "none" {
            return Some(None);
        }
        let drift_ppm_max = word.parse().ok()?;
        Some(Some(LeaseReads { drift_ppm_max, margin: Duration::ZERO }))
    }
}

/// Leader priorities such as `2,1,0`, or `none`.
impl Setting for Vec<u8> {
    fn word(&self) -> String {
        let numbers: Vec<_> = self.iter().map(u8::to_string).collect();
        if self.is_empty() { "none".to_owned() } else { numbers.join(",") }
    }

    fn parse(word: &str) -> Option<Self> {
        if word == "none" {
            return Some(Self::new());
        }
        word.split(',').map(|number| number.parse().ok()).collect()
    }
}

/// A number of revisions, a time, or `none`.
impl Setting for Option<Retention> {
    fn word(&self) -> String {
        match self {
            Some(Retention::Revisions(count)) => count.to_string(),
            Some(Retention::Time(time)) => time.word(),
            None => "none".to_owned(),
        }
    }

    fn parse(word: &str) -> Option<Self> {
        if word == "none" {
            return Some(None);
        }
        let revisions = word.parse().ok().map(Retention::Revisions);
        revisions.or_else(|| Duration::parse(word).map(Retention::Time)).map(Some)
    }
}

fn is_size(size_bytes: &usize) -> bool {
    (1..=1 << 30).contains(size_bytes)
}

settings! {
    /// One run's configuration.
    ClusterConfig {
        /// The number of events kept as text for the report. It does not affect the run.
        trace_line_count: usize = 0,
        /// The sizes that a plan sets after `memory-mib`, which therefore does not cap them.
        uncapped_sizes: BTreeSet<&'static str> = BTreeSet::new(),
    }

    /// The default configuration: three healthy servers without small limits or delays.
    plain;

    /// The initial number of servers.
    "servers": servers: u64 = 3, "1 to 7", |count| (1..=7).contains(count);
    /// The end of the fault phase, after which a quorum is repaired.
    "first-phase": faults_until: Duration = Duration::from_millis(8_000),
        "a time such as 4.000s, up to 600s", |time: &Duration| *time <= Duration::from_secs(600);
    /// Whether some servers stay broken after the fault phase. Otherwise all members are
    /// repaired.
    "leave-broken": leave_broken: bool = false, "yes or no", |_| true;
    /// Whether the black-box linearizability search also checks this run's client history.
    "search": searched: bool = false, "yes or no", |_| true;
    /// Whether an additional client sends each repaired server a write and a read.
    "probe-servers": probes_servers: bool = true, "yes or no", |_| true;
    /// The number of operators that share the plan's membership changes.
    "operators": operators: u64 = 1, "1 to 8", |count| (1..=8).contains(count);
    /// The number of clients that watch.
    "watchers": watchers: u64 = 0, "up to 8", |count| *count <= 8;
    /// The number of clients that hold locks.
    "lock-holders": holders: u64 = 0, "up to 8", |count| *count <= 8;
    /// The number of clients that overload a server. With any, servers schedule requests.
    "greedy-clients": greedy_clients: u64 = 0, "up to 4", |count| *count <= 4;
    /// Whether clients must authenticate, while their permissions keep changing.
    "accounts": accounts: bool = false, "yes or no", |_| true;
    /// Whether a coordinator monitors the servers and hints which should lead.
    "coordinator": coordinator: bool = false, "yes or no", |_| true;
    /// Whether servers that lose their data rejoin automatically. Operators then change no members.
    "auto-rejoin": auto_rejoin: bool = false, "yes or no", |_| true;
    /// Whether a new cluster needs all initial members, as with `kvraft server`. Otherwise it needs
    /// a majority, as with etcd's flags.
    "all-founders": all_founders: bool = false, "yes or no", |_| true;
    /// The leader priorities of servers 1, 2 and so on. The list repeats for later servers. If it
    /// is empty, all have the default.
    "priorities": leader_priorities: Vec<u8> = Vec::new(),
        "`none` or numbers up to 255, such as 2,1,0", |_| true;
    /// Raft's election timeout.
    "election-timeout": election_timeout: Duration = Duration::from_millis(300),
        "a time such as 0.300s, up to 60s", is_delay;
    /// Raft's heartbeat interval.
    "heartbeat": heartbeat_interval: Duration = Duration::from_millis(30),
        "a time such as 0.030s, up to 60s", is_delay;
    /// Enables lease reads, with a drift bound that the clocks respect.
    "lease-drift": lease: Option<LeaseReads> = None,
        "`none` or a number in parts per million", |_| true;
    /// Whether disk operations take no time.
    "free-disks": free_disks: bool = true, "yes or no", |_| true;
    /// The size of a server's in-memory log, in bytes.
    "window-bytes": window_size_bytes: usize = 1 << 20, "1 to 2^30", is_size;
    /// The size of a journal segment, in bytes.
    "segment-bytes": segment_size_bytes: u64 = 1 << 20,
        "4096 to 2^30", |size| (4_096..=1 << 30).contains(size);
    /// The size of a record segment, in bytes.
    "record-segment-bytes": record_segment_size_bytes: u64 =
        Options::default().record_segment_size_bytes,
        "1 to 2^30", |size| (1..=1 << 30).contains(size);
    /// The interval of scrubbing and of hash comparisons. 0 disables both.
    "scrub-interval": scrub_interval: Duration = Duration::ZERO,
        "a time such as 2.000s, from 0.1s to 60s, or 0s",
        |time: &Duration| time.is_zero() || (100..=60_000).contains(&time.as_millis());
    /// Whether members compare their hashes at the scrub interval. A comparison reads every record,
    /// so it finds damage even if the scrubber does not.
    "compare-hashes": compares_hashes: bool = true, "yes or no", |_| true;
    /// Whether a server's state is made to diverge after the history check, to test the `CORRUPT`
    /// alarm.
    "diverge": diverges: bool = false, "yes or no", |_| true;
    /// The key index writes its in-memory changes to the disk once it has this many. 0 selects the
    /// production thresholds, which no simulation reaches, so the index stays in memory.
    "index-run-changes": index_run_changes: u64 = 0, "up to a million", |count| *count <= 1_000_000;
    /// The maximum delay before the state machine receives a new list of the key index's runs.
    "index-lag": index_lag: Duration = Duration::ZERO,
        "a time such as 0.050s, up to 0.1s", |time: &Duration| time.as_millis() <= 100;
    /// Whether servers lose power while they receive a snapshot, during the fault phase.
    "interrupt-snapshots": interrupts_snapshots: bool = false, "yes or no", |_| true;
    /// The number of log entries kept from before the last checkpoint, for lagging followers.
    "retain-entries": retain_count: u64 = 1_000, "up to a million", |count| *count <= 1_000_000;
    /// The disk space that a server keeps free, in bytes. 0 disables the reserve.
    "disk-reserve": disk_reserve: u64 = 0, "up to 2^30", |size| *size <= 1 << 30;
    /// The table size above which requests that write a value are rejected, in bytes. 0 means
    /// unlimited.
    "quota": quota: u64 = 0, "up to 2^30", |size| *size <= 1 << 30;
    /// The minimum value size, in bytes.
    "value-bytes": value_size_bytes: usize = 0, "up to 10000", |size| *size <= 10_000;
    /// The size of applied changes that triggers a checkpoint, in bytes.
    "checkpoint-bytes": checkpoint_size_bytes: usize = 1 << 20, "1 to 2^30", is_size;
    /// The interval between checkpoints.
    "checkpoint-interval": checkpoint_interval: Duration = Duration::from_millis(2_000),
        "a time such as 0.200s, from 1 ms to 60s",
        |time: &Duration| (Duration::from_millis(1)..=Duration::from_secs(60)).contains(time);
    /// The table size in bytes from which a checkpoint records the table's free pages, so that
    /// crash recovery need not scan for them.
    "quick-repair-bytes": quick_repair_bytes: u64 = Options::default().quick_repair_from_bytes,
        "up to 2^40", |size| *size <= 1 << 40;
    /// The table file is rewritten when its free space reaches this many bytes and exceeds half of
    /// the file.
    "rewrite-bytes": rewrite_bytes: u64 = Options::default().rewrite_from_bytes,
        "up to 2^40", |size| *size <= 1 << 40;
    /// The maximum number of pending requests per server.
    "waiting-requests": waiting_count_max: usize = WAITING_COUNT_MAX, "1 to 2^30", is_size;
    /// The number of unapplied log entries above which commands are rejected.
    "unapplied-entries": unapplied_count_max: u64 = UNAPPLIED_COUNT_MAX,
        "1 to a million", |count| (1..=1_000_000).contains(count);
    /// The maximum size of applied changes that are not yet in the table, in bytes. At this size,
    /// the state machine waits for a checkpoint.
    "overlay-bytes": overlay_size_bytes_max: usize = OVERLAY_SIZE_BYTES_MAX, "1 to 2^30", is_size;
    /// Servers 1 to `old_servers` start with an older build, which does not support the newest
    /// cluster version.
    "old-servers": old_servers: u64 = 0, "0 to 7", |count| *count <= 7;
    /// Whether added servers also start with the older build.
    "old-newcomers": old_newcomers: bool = false, "yes or no", |_| true;
    /// Whether the run includes idle periods in which the cluster must stay stable.
    "steady": is_steady: bool = false, "yes or no", |_| true;
    /// Whether recovery from power loss is tested on copies of the disks, while the servers keep
    /// running.
    "rehearsals": is_rehearsed: bool = false, "yes or no", |_| true;
    /// A follower that lags by more than this many bytes catches up over the separate connection
    /// for bulk transfers.
    "catch-up-bytes": catch_up_size_bytes: usize = 4 << 20, "1 to 2^30", is_size;
    /// Size of a snapshot's chunks, in bytes.
    "chunk-bytes": chunk_size_bytes: usize = SNAPSHOT_CHUNK_BYTES, "1 to 2^30", is_size;
    /// Whether servers publish their names and addresses.
    "announce": announces: bool = false, "yes or no", |_| true;
    /// Whether servers delay clients while their permissions are unknown.
    "catch-up": has_permission_gate: bool = false, "yes or no", |_| true;
    /// Whether servers slow their upkeep under load.
    "pace-upkeep": paces_upkeep: bool = false, "yes or no", |_| true;
    /// Whether servers apply etcd's checks to membership changes.
    "check-members": checks_members: bool = false, "yes or no", |_| true;
    /// Whether servers queue the requests of heavy clients, even without greedy clients.
    "fair-scheduling": schedules_fairly: bool = false, "yes or no", |_| true;
    /// Whether gets go through the log.
    "replicate-reads": replicates_reads: bool = false, "yes or no", |_| true;
    /// Whether servers leave the choice of a leader to the coordinator, if there is one.
    "coord-chooses-leader": coord_chooses_leader: bool = false, "yes or no", |_| true;
    /// The history that auto-compaction retains.
    "retain": retention: Option<Retention> = None,
        "`none`, a number of revisions, or a time such as 3.000s", |_| true;

    sizes;

    /// The work of the state machine in one step.
    "slice-bytes": slice_bytes in [256, 2 << 10, 1 << 20] =>
        |it, size| it.machine.slice_size_bytes = size;
    /// The entries that the state machine applies in one step.
    "applied-entries": applied_entries in [1, 3, 1_000] =>
        |it, size| it.machine.apply_count_max = size;
    /// The payload of one Append.
    "append-bytes": append_bytes in [200, 4 << 10] =>
        |it, size| it.raft.append_size_bytes_max = size;
    /// The unacknowledged Appends for one follower.
    "appends-in-flight": appends_in_flight in [1, 4] =>
        |it, size| it.raft.inflight_count_max = size;
    /// The committed entries that Raft hands out at once.
    "apply-bytes": apply_bytes in [200, 4 << 10] => |it, size| it.raft.apply_bytes_max = size;
    /// The operations of one transaction.
    "txn-ops": txn_ops in [3, 64, 500] => |it, size| it.node.request_limits.txn_ops_max = size;
    /// The responses that one watch stream buffers.
    "watch-stream-bytes": watch_stream_bytes in [4 << 10, 1 << 20] => |it, size| {
        it.watch.stream_size_bytes_max = size;
        it.watch.streams_size_bytes_max = 2 * size;
    };
    /// The size from which a watch response counts as large.
    "watch-large-bytes": watch_large_bytes in [2 << 10, 64 << 10] => |it, size| {
        it.watch.large_size_bytes = size;
        it.watch.large_buffers_size_bytes_max = 2 * size;
    };
    /// A fragment of a watch response.
    "watch-fragment-bytes": watch_fragment_bytes in [60, 300] =>
        |it, size| it.watch.fragment_size_bytes = size;
    /// The interval of progress notifications.
    "watch-progress-ms": watch_progress_ms in [100, 1_000] =>
        |it, size| it.watch.progress_interval = Duration::from_millis(size as u64);
    /// A block of the key index on disk.
    "index-block-bytes": index_block_bytes in [512, 4_072] =>
        |it, size| it.machine.index.block_size_bytes = size;
    /// The records that the key index covers in memory before a flush.
    "index-record-bytes": index_record_bytes in [16 << 10, 256 << 20] =>
        |it, size| it.machine.index.memtable_size_bytes_max = size as u64;
    /// The children of a node of the key index.
    "index-children": index_children in [3, 4] =>
        |it, size| it.machine.index.child_count_max = size;
    /// The keys in a chunk of the log of key counts.
    "count-chunk-keys": count_chunk_keys in [2, 8] =>
        |it, size| it.machine.index.count_chunk_length = size;
    /// The log of key counts.
    "count-log-bytes": count_log_bytes in [256, 4 << 10] =>
        |it, size| it.machine.index.count_log_size_bytes_max = size;
    /// The pairs that a response carries without deferring them.
    "inline-bytes": inline_bytes in [0, 100, 1_000] =>
        |it, size| it.machine.reads.inline_size_bytes_max = size;
    /// A page of a range.
    "page-bytes": page_bytes in [1, 500, 4 << 10] =>
        |it, size| it.machine.reads.page_size_bytes = size;
    /// The keys that a deferred response copies.
    "copied-key-bytes": copied_key_bytes in [0, 200] =>
        |it, size| it.machine.reads.heads_size_bytes_max = size;
    /// The pairs that a read gathers.
    "gathered-bytes": gathered_bytes in [0, 500] =>
        |it, size| it.machine.reads.gathered_size_bytes_max = size;
    /// A page of users, roles and leases.
    "metadata-bytes": metadata_bytes in [200, 1_000] =>
        |it, size| it.machine.reads.metadata_size_bytes_max = size;
    /// The data that one step of scrubbing or hashing reads.
    "scrub-bytes": scrub_bytes in [8 << 10, 256 << 10] =>
        |it, size| it.integrity.slice_size_bytes = size;
    /// The cache of records.
    "cache-bytes": cache_bytes in [256 << 10, 64 << 20] =>
        |it, size| it.store.cache_size_bytes = size;
    /// The journal entries that are retained for lagging followers.
    "retained-bytes": retained_bytes in [2 << 10, 16 << 10, 64 << 20] =>
        |it, size| it.store.retained_size_bytes = size as u64;
    /// The unacknowledged entries for one follower.
    "in-flight-bytes": in_flight_bytes in [1 << 10, 8 << 20] =>
        |it, size| it.raft.inflight_bytes_max = size;
    /// The uncommitted entries of a leader.
    "uncommitted-bytes": uncommitted_bytes in [1 << 10, 32 << 20] =>
        |it, size| it.raft.uncommitted_bytes_max = size;
    /// The jitter of an election after a known failure of the leader.
    "fail-over-ms": fail_over_ms in [1, 100] => |it, size| {
        it.raft.fail_over_jitter_max =
            it.raft.election_timeout.min(Duration::from_millis(size as u64));
    };
    /// The bytes per second of an outgoing snapshot.
    "snapshot-rate": snapshot_rate in [256 << 10, 64 << 20] =>
        |it, size| it.node.snapshot_rate = size as u64;
    /// The limit on a request.
    "request-bytes": request_bytes in [2 << 20] =>
        |it, size| it.node.request_limits.size_bytes_max = size;
    /// With 1, the only initial member waits for peers before it founds a cluster.
    "lone-founder-waits": lone_founder_waits in [0, 1] => |it, size| {
        it.node.founding_delay =
            if size > 0 { it.raft.election_timeout * 2 } else { Duration::ZERO }
    };
    /// The time after which a watch stream counts as stalled.
    "watch-stall-ms": watch_stall_ms in [150, 1_000] =>
        |it, size| it.watch.stall_timeout = Duration::from_millis(size as u64);
    /// The delay of the next batch of watch events, per response.
    "watch-batch-us": watch_batch_us in [0, 1_000] =>
        |it, size| it.watch.batch_delay = Duration::from_micros(size as u64);
    /// One write to a record segment. The limits for joined reads follow from it.
    "record-buffer-bytes": record_buffer_bytes in [128, 1 << 10, 64 << 10] =>
        |it, size| it.store.record_buffer_size_bytes = size;
    /// The memory limit. It also caps the sizes above, unless a plan sets them after it.
    "memory-mib": memory_mib in [64, 128, 1_024] =>
        |it, size| it.limit_memory(MemoryBudget::new((size as u64) << 20));
    /// The size from which the events of one revision are deferred.
    "watch-revision-bytes": watch_revision_bytes in [0, 500] =>
        |it, size| it.watch.revision_size_bytes_max = size;
}

//! The settings of a run, such as `set network-loss 20000`. Each is declared by one row.
//!
//! Invariant: a configuration is [`ClusterConfig::plain`] plus the settings in its lines. Omitted
//! settings keep their defaults, so a plan stays valid when new settings are added.

use std::time::Duration;

use kvraft_raft::LeaseReads;
use kvraft_replica::SNAPSHOT_CHUNK_BYTES;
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

fn is_size(size_bytes: &usize) -> bool {
    (1..=1 << 30).contains(size_bytes)
}

settings! {
    /// One run's configuration.
    ClusterConfig {
        /// The number of events kept as text for the report. It does not affect the run.
        trace_line_count: usize = 0,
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
}

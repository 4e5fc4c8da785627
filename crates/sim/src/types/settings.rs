//! The text form of a run's settings, such as `set network-loss 20000`.
//!
//! Invariant: a configuration is [`ClusterConfig::plain`] plus the settings in its lines. Omitted
//! settings keep their defaults, so a plan stays valid when new settings are added.

use std::time::Duration;

use kvraft_raft::LeaseReads;
use kvraft_replica::SNAPSHOT_CHUNK_BYTES;
use kvraft_store::Options;

use super::{ClusterConfig, OVERLAY_SIZE_BYTES_MAX, UNAPPLIED_COUNT_MAX, WAITING_COUNT_MAX};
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
    /// The default configuration: three healthy servers without small limits or delays.
    ClusterConfig { trace_line_count: 0 }, SETTINGS;
    "servers": servers = 3, "1 to 7", |count| (1..=7).contains(count);
    "first-phase": faults_until = Duration::from_millis(8_000), "a time such as 4.000s, up to 600s",
        |time: &Duration| *time <= Duration::from_secs(600);
    "leave-broken": leave_broken = false, "yes or no", |_| true;
    "search": searched = false, "yes or no", |_| true;
    "operators": operators = 1, "1 to 8", |count| (1..=8).contains(count);
    "watchers": watchers = 0, "up to 8", |count| *count <= 8;
    "lock-holders": holders = 0, "up to 8", |count| *count <= 8;
    "greedy-clients": greedy_clients = 0, "up to 4", |count| *count <= 4;
    "accounts": accounts = false, "yes or no", |_| true;
    "coordinator": coordinator = false, "yes or no", |_| true;
    "auto-rejoin": auto_rejoin = false, "yes or no", |_| true;
    "all-founders": all_founders = false, "yes or no", |_| true;
    "priorities": leader_priorities = Vec::new(), "`none` or numbers up to 255, such as 2,1,0",
        |_| true;
    "election-timeout": election_timeout = Duration::from_millis(300),
        "a time such as 0.300s, up to 60s", is_delay;
    "heartbeat": heartbeat_interval = Duration::from_millis(30), "a time such as 0.030s, up to 60s",
        is_delay;
    "lease-drift": lease = None, "`none` or a number in parts per million", |_| true;
    "free-disks": free_disks = true, "yes or no", |_| true;
    "window-bytes": window_size_bytes = 1 << 20, "1 to 2^30", is_size;
    "segment-bytes": segment_size_bytes = 1 << 20, "4096 to 2^30",
        |size| (4_096..=1 << 30).contains(size);
    "record-segment-bytes": record_segment_size_bytes = Options::default().record_segment_size_bytes,
        "1 to 2^30", |size| (1..=1 << 30).contains(size);
    "scrub-interval": scrub_interval = Duration::ZERO,
        "a time such as 2.000s, from 0.1s to 60s, or 0s",
        |time: &Duration| time.is_zero() || (100..=60_000).contains(&time.as_millis());
    "compare-hashes": compares_hashes = true, "yes or no", |_| true;
    "diverge": diverges = false, "yes or no", |_| true;
    "index-run-changes": index_run_changes = 0, "up to a million", |count| *count <= 1_000_000;
    "index-lag": index_lag = Duration::ZERO, "a time such as 0.050s, up to 0.1s",
        |time: &Duration| time.as_millis() <= 100;
    "interrupt-snapshots": interrupts_snapshots = false, "yes or no", |_| true;
    "retain-entries": retain_count = 1_000, "up to a million", |count| *count <= 1_000_000;
    "disk-reserve": disk_reserve = 0, "up to 2^30", |size| *size <= 1 << 30;
    "quota": quota = 0, "up to 2^30", |size| *size <= 1 << 30;
    "value-bytes": value_size_bytes = 0, "up to 10000", |size| *size <= 10_000;
    "checkpoint-bytes": checkpoint_size_bytes = 1 << 20, "1 to 2^30", is_size;
    "checkpoint-interval": checkpoint_interval = Duration::from_millis(2_000),
        "a time such as 0.200s, from 1 ms to 60s",
        |time: &Duration| (Duration::from_millis(1)..=Duration::from_secs(60)).contains(time);
    "quick-repair-bytes": quick_repair_bytes = Options::default().quick_repair_from_bytes,
        "up to 2^40", |size| *size <= 1 << 40;
    "rewrite-bytes": rewrite_bytes = Options::default().rewrite_from_bytes, "up to 2^40",
        |size| *size <= 1 << 40;
    "waiting-requests": waiting_count_max = WAITING_COUNT_MAX, "1 to 2^30", is_size;
    "unapplied-entries": unapplied_count_max = UNAPPLIED_COUNT_MAX, "1 to a million",
        |count| (1..=1_000_000).contains(count);
    "overlay-bytes": overlay_size_bytes_max = OVERLAY_SIZE_BYTES_MAX, "1 to 2^30", is_size;
    "old-servers": old_servers = 0, "0 to 7", |count| *count <= 7;
    "old-newcomers": old_newcomers = false, "yes or no", |_| true;
    "steady": is_steady = false, "yes or no", |_| true;
    "rehearsals": is_rehearsed = false, "yes or no", |_| true;
    "catch-up-bytes": catch_up_size_bytes = 4 << 20, "1 to 2^30", is_size;
    "chunk-bytes": chunk_size_bytes = SNAPSHOT_CHUNK_BYTES, "1 to 2^30", is_size;
}

//! The text form of a run's settings, such as `set network-loss 20000`.
//!
//! Invariant: a configuration is [`ClusterConfig::plain`] plus the settings in its lines. Omitted
//! settings keep their defaults, so a plan stays valid when new settings are added.

use std::time::Duration;

use kvraft_raft::LeaseReads;

use super::config::ClusterConfig;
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
    ClusterConfig, SETTINGS, and its network;
    "servers": (servers), "1 to 7", |count| (1..=7).contains(count);
    "first-phase": (faults_until), "a time such as 4.000s, up to 600s",
        |time: &Duration| *time <= Duration::from_secs(600);
    "leave-broken": (leave_broken), "yes or no", |_| true;
    "search": (searched), "yes or no", |_| true;
    "operators": (operators), "1 to 8", |count| (1..=8).contains(count);
    "watchers": (watchers), "up to 8", |count| *count <= 8;
    "lock-holders": (holders), "up to 8", |count| *count <= 8;
    "greedy-clients": (greedy_clients), "up to 4", |count| *count <= 4;
    "accounts": (accounts), "yes or no", |_| true;
    "coordinator": (coordinator), "yes or no", |_| true;
    "auto-rejoin": (auto_rejoin), "yes or no", |_| true;
    "priorities": (leader_priorities), "`none` or numbers up to 255, such as 2,1,0", |_| true;
    "election-timeout": (election_timeout), "a time such as 0.300s, up to 60s", is_delay;
    "heartbeat": (heartbeat_interval), "a time such as 0.030s, up to 60s", is_delay;
    "lease-drift": (lease), "`none` or a number in parts per million", |_| true;
    "free-disks": (free_disks), "yes or no", |_| true;
    "window-bytes": (window_size_bytes), "1 to 2^30", is_size;
    "segment-bytes": (segment_size_bytes), "4096 to 2^30",
        |size| (4_096..=1 << 30).contains(size);
    "record-segment-bytes": (record_segment_size_bytes), "1 to 2^30",
        |size| (1..=1 << 30).contains(size);
    "scrub-interval": (scrub_interval), "a time such as 2.000s, from 0.1s to 60s, or 0s",
        |time: &Duration| time.is_zero() || (100..=60_000).contains(&time.as_millis());
    "compare-hashes": (compares_hashes), "yes or no", |_| true;
    "diverge": (diverges), "yes or no", |_| true;
    "index-run-changes": (index_run_changes), "up to a million", |count| *count <= 1_000_000;
    "index-lag": (index_lag), "a time such as 0.050s, up to 0.1s",
        |time: &Duration| time.as_millis() <= 100;
    "interrupt-snapshots": (interrupts_snapshots), "yes or no", |_| true;
    "retain-entries": (retain_count), "up to a million", |count| *count <= 1_000_000;
    "disk-reserve": (disk_reserve), "up to 2^30", |size| *size <= 1 << 30;
    "quota": (quota), "up to 2^30", |size| *size <= 1 << 30;
    "value-bytes": (value_size_bytes), "up to 10000", |size| *size <= 10_000;
    "checkpoint-bytes": (checkpoint_size_bytes), "1 to 2^30", is_size;
    "checkpoint-interval": (checkpoint_interval), "a time such as 0.200s, from 1 ms to 60s",
        |time: &Duration| (Duration::from_millis(1)..=Duration::from_secs(60)).contains(time);
    "quick-repair-bytes": (quick_repair_bytes), "up to 2^40", |size| *size <= 1 << 40;
    "rewrite-bytes": (rewrite_bytes), "up to 2^40", |size| *size <= 1 << 40;
    "waiting-requests": (waiting_count_max), "1 to 2^30", is_size;
    "unapplied-entries": (unapplied_count_max), "1 to a million",
        |count| (1..=1_000_000).contains(count);
    "overlay-bytes": (overlay_size_bytes_max), "1 to 2^30", is_size;
    "old-servers": (old_servers), "0 to 7", |count| *count <= 7;
    "old-newcomers": (old_newcomers), "yes or no", |_| true;
    "steady": (is_steady), "yes or no", |_| true;
    "rehearsals": (is_rehearsed), "yes or no", |_| true;
    "catch-up-bytes": (catch_up_size_bytes), "1 to 2^30", is_size;
    "chunk-bytes": (chunk_size_bytes), "1 to 2^30", is_size;
}

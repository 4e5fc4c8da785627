//! Process metrics from the OS. Those read from `/proc` are available only on Linux.

use std::{fs, path::Path, time::Duration};

use prometheus_client::metrics::counter::ConstCounter;

use super::Registry;
use crate::os::{memory::size_in, open_files::open_files_max};

/// The clock tick rate of `/proc/self/stat`, which is the same on all supported systems.
const TICKS_PER_SECOND: f64 = 100.0;

pub(super) fn collect(scrape: &mut Registry, started_at: Duration) {
    let started_at = started_at.as_secs_f64();
    scrape.gauge("process_start_time_seconds", "Start time since the Unix epoch", started_at);
    let now = crate::os::wall_time().as_secs_f64();
    scrape.gauge("kvraft_time_seconds", "Current time since the Unix epoch", now);
    let help = "1 if the program was started as etcd, or as kvraft etcd";
    scrape.flag("kvraft_started_as_etcd", help, is_started_as_etcd());
    // Counting is slow with many connections, so it is done once.
    let open_count = open_files();
    for (limit, used) in [("os_fd_limit", "os_fd_used"), ("process_max_fds", "process_open_fds")] {
        scrape.gauge(limit, "Limit on open file descriptors", open_files_max() as u64);
        if let Some(count) = open_count {
            scrape.gauge(used, "Open file descriptors", count);
        }
    }
    if let Some(seconds) = processor_time().map(ConstCounter::new) {
        scrape.register("process_cpu_seconds_total", "User and system CPU time", seconds);
    }
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    for (key, name, help) in [
        ("VmRSS:", "process_resident_memory_bytes", "Resident memory of the process"),
        ("VmSize:", "process_virtual_memory_bytes", "Virtual memory of the process"),
    ] {
        if let Some(size) = size_in(&status, key) {
            scrape.gauge(name, help, size);
        }
    }
}

/// No setting shows this, because etcd's flags are translated into ordinary ones.
fn is_started_as_etcd() -> bool {
    std::env::args_os().take(2).any(|word| Path::new(&word).file_stem() == Some("etcd".as_ref()))
}

/// Counts open descriptors, except the one used for counting.
fn open_files() -> Option<u64> {
    Some(fs::read_dir("/proc/self/fd").ok()?.count().saturating_sub(1) as u64)
}

fn processor_time() -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // Skip to the last `)`, because the process name before it may contain any character.
    let (_, fields) = stat.rsplit_once(')')?;
    // These are the fields `utime` and `stime`.
    let ticks = fields.split_ascii_whitespace().skip(11).take(2).map(str::parse::<f64>);
    Some(ticks.sum::<Result<f64, _>>().ok()? / TICKS_PER_SECOND)
}

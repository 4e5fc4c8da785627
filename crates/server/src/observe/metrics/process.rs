//! Process metrics from the OS. Those read from `/proc` are available only on Linux.

use std::{
    fs,
    time::{SystemTime, UNIX_EPOCH},
};

use super::text::Text;
use crate::os::open_files::open_files_max;

/// The clock tick rate of `/proc/self/stat`, which is the same on all supported systems.
const TICKS_PER_SECOND: f64 = 100.0;

pub(super) fn write(text: &mut Text, began: SystemTime) {
    let began = began.duration_since(UNIX_EPOCH).unwrap_or_default();
    let help = "Start time of the process since unix epoch in seconds.";
    text.gauge("process_start_time_seconds", help, began.as_secs_f64());
    let (limit, used) = (open_files_max(), open_files());
    text.gauge("process_max_fds", "Maximum number of open file descriptors.", limit);
    text.gauge("os_fd_limit", "The file descriptor limit.", limit);
    if let Some(used) = used {
        text.gauge("process_open_fds", "Number of open file descriptors.", used);
        text.gauge("os_fd_used", "The number of used file descriptors.", used);
    }
    if let Some(seconds) = processor_time() {
        let help = "Total user and system CPU time spent in seconds.";
        text.counter("process_cpu_seconds_total", help, seconds);
    }
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    for (key, name, help) in [
        ("VmRSS:", "process_resident_memory_bytes", "Resident memory size in bytes."),
        ("VmSize:", "process_virtual_memory_bytes", "Virtual memory size in bytes."),
    ] {
        if let Some(size) = size_of(&status, key) {
            text.gauge(name, help, size);
        }
    }
}

/// Counts open descriptors, except the one used for counting.
fn open_files() -> Option<usize> {
    Some(fs::read_dir("/proc/self/fd").ok()?.count().saturating_sub(1))
}

fn processor_time() -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The process name before it may contain any character.
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks = fields.split_ascii_whitespace().skip(11).take(2).map(str::parse::<f64>);
    Some(ticks.sum::<Result<f64, _>>().ok()? / TICKS_PER_SECOND)
}

/// A size that `/proc/self/status` gives in kB.
fn size_of(status: &str, key: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(key))?;
    let size: u64 = line.split_ascii_whitespace().next()?.parse().ok()?;
    Some(size * 1024)
}

//! Child processes that are killed on drop, and their resource usage.

use std::fs;

use anyhow::{Context, Result};
pub(crate) use kvraft_launcher::Guard;

/// Clock ticks per second in `/proc/PID/stat`: fixed at 100 for user space on Linux.
const TICKS_PER_SECOND: u64 = 100;

/// Returns a process's CPU time in microseconds and its resident memory in KiB.
pub(crate) fn usage(pid: u32) -> Result<(u64, u64)> {
    let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}"));
    let stat = read("stat").with_context(|| format!("process {pid} does not exist"))?;
    parse_usage(&stat, &read("status")?).with_context(|| format!("reading /proc/{pid}"))
}

/// Returns the bytes that a process has written to files, and the part of them that never reached
/// the disk because the file was deleted first.
pub(crate) fn written_bytes(pid: u32) -> Result<(u64, u64)> {
    let path = format!("/proc/{pid}/io");
    let text = fs::read_to_string(&path).with_context(|| format!("reading {path}"))?;
    let count = |name: &str| -> Result<u64> {
        let count = text.lines().find_map(|line| line.strip_prefix(name));
        Ok(count.with_context(|| format!("{path} has no {name}"))?.trim().parse()?)
    };
    Ok((count("write_bytes:")?, count("cancelled_write_bytes:")?))
}

fn parse_usage(stat: &str, status: &str) -> Option<(u64, u64)> {
    // The second field, the name, may contain spaces and parentheses, so count from its end.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks: u64 = fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let resident_kib = resident.split_whitespace().next()?.parse().ok()?;
    Some((ticks * 1_000_000 / TICKS_PER_SECOND, resident_kib))
}

#[cfg(test)]
mod tests {
    use super::parse_usage;

    #[test]
    fn usage_is_parsed_despite_parentheses_in_the_name() {
        let stat = "7 (a) b) S 1 7 7 0 -1 0 0 0 0 0 150 50 0 0 20 0 1 0 9 0 0";
        let used = parse_usage(stat, "Name:\ta\nVmRSS:\t  2048 kB\n");
        assert_eq!(used, Some((2_000_000, 2048)));
        assert!(parse_usage("7 (a", "").is_none());
    }
}

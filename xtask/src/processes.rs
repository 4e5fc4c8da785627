//! Child processes that are killed on drop, and their resource usage.

use std::fs;

use anyhow::{Context, Result};
pub(crate) use kvraft_launcher::Guard;

pub(crate) fn resident_kib(pid: u32) -> Result<u64> {
    status_number(pid, "VmRSS:")
}

pub(crate) fn status_number(pid: u32, name: &str) -> Result<u64> {
    field(pid, "status", name)
}

/// Returns the user and system time of all threads of a process.
pub(crate) fn cpu_seconds(pid: u32) -> Result<f64> {
    let path = format!("/proc/{pid}/stat");
    let text = fs::read_to_string(&path).with_context(|| format!("reading {path}"))?;
    // The fields follow the program's name, and count hundredths of a second.
    let fields = text.rsplit(')').next().unwrap_or_default().split_whitespace();
    Ok(fields.skip(11).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>()? / 100.0)
}

/// Returns the bytes that a process has written to files, and the part of them that never reached
/// the disk because the file was deleted first.
pub(crate) fn written_bytes(pid: u32) -> Result<(u64, u64)> {
    Ok((field(pid, "io", "write_bytes:")?, field(pid, "io", "cancelled_write_bytes:")?))
}

/// Reads the number that follows `name` at the start of a line in `/proc/PID/FILE`.
fn field(pid: u32, file: &str, name: &str) -> Result<u64> {
    let path = format!("/proc/{pid}/{file}");
    let text = fs::read_to_string(&path).with_context(|| format!("reading {path}"))?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
    Ok(value.with_context(|| format!("{path} has no {name}"))?.parse()?)
}

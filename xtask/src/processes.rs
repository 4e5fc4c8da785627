//! Child processes that are killed on drop, and their resource usage.

use std::fs;
use std::io::Read as _;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::run::{signal, wait_for};

/// Clock ticks per second in `/proc/PID/stat`: fixed at 100 for user space on Linux.
const TICKS_PER_SECOND: u64 = 100;

/// A process that does not outlive its owner.
#[derive(Debug)]
pub(crate) struct Guard {
    pub(crate) child: Child,
}

impl Guard {
    /// Starts `command` and discards its output.
    pub(crate) fn quiet(command: &mut Command) -> Result<Self> {
        Self::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))
    }

    /// Starts `command` and writes its stdout and stderr to `log`.
    pub(crate) fn logged(command: &mut Command, log: fs::File) -> Result<Self> {
        Self::spawn(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log))
    }

    /// Starts `command` without changing its standard streams.
    pub(crate) fn spawn(command: &mut Command) -> Result<Self> {
        let name = command.get_program().to_string_lossy().into_owned();
        Ok(Self { child: command.spawn().with_context(|| format!("starting {name}"))? })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits until the process exits, with any status.
    pub(crate) fn wait_for_end(&mut self, timeout: Duration) -> Result<ExitStatus> {
        wait_for("a process to exit", timeout, || {
            self.child.try_wait()?.context("the process is still running")
        })
    }

    /// Waits until the process exits successfully.
    pub(crate) fn wait(&mut self, timeout: Duration) -> Result<()> {
        let status = self.wait_for_end(timeout)?;
        ensure!(status.success(), "the process exited with {status}");
        Ok(())
    }

    /// Sends the signal `name` and waits for a successful exit.
    pub(crate) fn stop(&mut self, name: &str, timeout: Duration) -> Result<()> {
        signal(self.pid(), name)?;
        self.wait(timeout).with_context(|| format!("after SIG{name}"))
    }

    /// Sends SIGINT and returns the process's stdout, which must be piped.
    pub(crate) fn interrupt(mut self) -> Result<String> {
        signal(self.pid(), "INT")?;
        let mut text = String::new();
        let mut stdout = self.child.stdout.take().context("stdout is not piped")?;
        stdout.read_to_string(&mut text).context("reading the output of a process")?;
        Ok(text)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // Ignore errors: the process may have exited already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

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

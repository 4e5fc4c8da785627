//! Finds and stops the processes of a command that has lost its lock.
//!
//! No single property identifies them. At a terminal the command shares its caller's process group,
//! `timeout` and `setsid` leave the group, a daemon loses its parent, and `env -i` clears the
//! environment. So a process belongs to the command if its group, its parent or a marker in its
//! environment does.
//!
//! Limitations: without Linux's `/proc`, only the command and its own group are stopped. Processes
//! of other users, as under `sudo`, cannot be signalled. A process that has left the group, lost its
//! parent and cleared its environment is not found.

use std::{
    collections::BTreeSet,
    fs, process,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use rustix::process::{
    Pid, Signal, kill_process, kill_process_group, test_kill_process, test_kill_process_group,
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time for which SIGKILL is repeated. A process may start another just before it is killed.
const KILL_TIME_MAX: Duration = Duration::from_secs(5);

/// Returns a marker: a unique name for an empty environment variable. With one name for all locks,
/// a nested lock would overwrite it. A lock's key would not do, because two clusters can share it.
pub(super) fn new_marker() -> String {
    format!("KVRAFT_LOCK_MARKER_{}_{:X}", process::id(), kvraft_server::random_u64())
}

/// The command's first process.
#[derive(Clone, Copy, Debug)]
pub(super) struct Root {
    pub(super) pid: Pid,
    /// Whether the command has its own process group, which includes its children.
    pub(super) leads_group: bool,
}

impl Root {
    /// Signals the process, or its own group.
    pub(super) fn signal(self, signal: Signal) {
        // Ignore errors: the command may have just exited.
        let _ = match self.leads_group {
            true => kill_process_group(self.pid, signal),
            false => kill_process(self.pid, signal),
        };
    }

    fn exists(self) -> bool {
        match self.leads_group {
            true => test_kill_process_group(self.pid).is_ok(),
            false => test_kill_process(self.pid).is_ok(),
        }
    }
}

/// The processes of one command.
pub(super) struct Processes {
    root: Root,
    /// The marker as an entry of the environment.
    entry: Vec<u8>,
    /// The ids that the last search found. They remain members if they lose their parent.
    members: BTreeSet<i32>,
    is_root_terminated: bool,
}

impl Processes {
    pub(super) fn new(root: Root, marker: &str) -> Self {
        let entry = format!("{marker}=").into_bytes();
        let members = BTreeSet::from([root.pid.as_raw_pid()]);
        Self { root, entry, members, is_root_terminated: false }
    }

    /// Notes that the root already got SIGTERM. Many programs abort their cleanup at a second one.
    pub(super) fn with_terminated_root(self) -> Self {
        Self { is_root_terminated: true, ..self }
    }

    /// Sends SIGTERM, and SIGKILL after `kill_after`. Blocks until all processes have exited.
    pub(super) fn stop(mut self, kill_after: Duration) -> Result<()> {
        let started = Instant::now();
        let mut signal = Some(Signal::TERM);
        while self.signal(signal) {
            if started.elapsed() > kill_after.saturating_add(KILL_TIME_MAX) {
                bail!("the lock is lost, but processes {:?} could not be stopped", self.members);
            }
            sleep(POLL_INTERVAL);
            signal = (started.elapsed() >= kill_after).then_some(Signal::KILL);
        }
        Ok(())
    }

    /// Sends `signal`, if any, to all processes. Returns whether there were any.
    fn signal(&mut self, signal: Option<Signal>) -> bool {
        let Some(table) = read_table() else {
            if let Some(signal) = signal {
                self.root.signal(signal);
            }
            return self.root.exists();
        };
        self.search(&table);
        if let Some(signal) = signal {
            let skips_root = self.is_root_terminated && signal == Signal::TERM;
            let pids = self.members.iter().copied().filter_map(Pid::from_raw);
            for pid in pids.filter(|pid| !(skips_root && *pid == self.root.pid)) {
                // Ignore errors: the next search shows whether the process remains.
                let _ = kill_process(pid, signal);
            }
        }
        !self.members.is_empty()
    }

    fn search(&mut self, table: &[Process]) {
        let is_member = |process: &&Process| {
            self.members.contains(&process.pid)
                || self.root.leads_group && process.group == self.root.pid.as_raw_pid()
                || self.has_marker(process.pid)
        };
        let mut unvisited: Vec<_> = table.iter().filter(is_member).collect();
        self.members.clear();
        while let Some(process) = unvisited.pop() {
            if self.members.insert(process.pid) {
                unvisited.extend(table.iter().filter(|child| child.parent == process.pid));
            }
        }
    }

    fn has_marker(&self, pid: i32) -> bool {
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environment.split(|byte| *byte == 0).any(|entry| entry == self.entry)
    }
}

/// A process that has not exited.
struct Process {
    pid: i32,
    parent: i32,
    group: i32,
}

/// Lists all processes, unless `/proc` is missing or has the ids of another PID namespace.
fn read_table() -> Option<Vec<Process>> {
    if fs::read_link("/proc/self").ok()?.to_str()?.parse() != Ok(process::id()) {
        return None;
    }
    let entries = fs::read_dir("/proc").ok()?.flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    Some(pids.filter_map(read_process).collect())
}

fn read_process(pid: i32) -> Option<Process> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The fields follow the program's name, which may contain spaces and parentheses.
    let fields: Vec<_> = stat.rsplit_once(')')?.1.split_ascii_whitespace().collect();
    let [state, parent, group, ..] = fields[..] else { return None };
    // A process whose main thread has ended is a zombie too, but has other threads.
    let thread_count = *fields.get(17)?;
    if matches!(state, "Z" | "X") && thread_count == "1" {
        return None;
    }
    Some(Process { pid, parent: parent.parse().ok()?, group: group.parse().ok()? })
}

//! Identifies the process that opened a connection, and notices when processes exit.

use std::{collections::BTreeMap, fs, path::Path};

use super::injector::Injector;
use crate::{
    cluster::links::has_open,
    findings::clients::{Process, ProcessId, Role},
};

/// The commands that act for their caller.
const TOOLS: [&str; 9] =
    ["etcdctl", "kvraft", "curl", "wget", "grpcurl", "timeout", "stdbuf", "xargs", "flock"];

/// Maximum number of ancestors that are recorded for a process.
const ANCESTOR_COUNT_MAX: usize = 32;

/// The relevant fields of `/proc/PID/stat`.
#[derive(Debug, PartialEq, Eq)]
struct Status {
    name: String,
    parent: u32,
    /// Distinguishes processes that had the same id.
    start_time: u64,
}

impl Status {
    /// Returns `None` if the process has exited.
    fn read(pid: u32) -> Option<Self> {
        Self::parse(&String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/stat")).ok()?))
    }

    fn parse(text: &str) -> Option<Self> {
        let (name, rest) = text.split_once('(')?.1.rsplit_once(')')?;
        let fields: Vec<_> = rest.split_ascii_whitespace().collect();
        // A process whose main thread has ended is a zombie too, but has other threads.
        let has_exited = matches!(*fields.first()?, "Z" | "X") && fields.get(17) == Some(&"1");
        let (parent, start_time) = (fields.get(1)?.parse().ok()?, fields.get(19)?.parse().ok()?);
        (!has_exited).then(|| Self { name: name.to_owned(), parent, start_time })
    }
}

/// The recorded processes that are still running, with their start times. All methods block.
#[derive(Debug, Default)]
pub(super) struct Senders(BTreeMap<u32, (ProcessId, u64)>);

impl Senders {
    /// Records the exits since the last call.
    pub(super) fn reap(&mut self, injector: &Injector) {
        self.0.retain(|pid, (id, start_time)| {
            let is_running = Status::read(*pid).is_some_and(|it| it.start_time == *start_time);
            if !is_running {
                injector.record(|recorder, now| recorder.exit(now, *id));
            }
            is_running
        });
    }

    /// Finds the process that has `socket` open, and records it with its ancestors.
    pub(super) fn identify(&mut self, injector: &Injector, socket: &Path) -> Option<ProcessId> {
        // Exits must be recorded before the processes that started after them.
        self.reap(injector);
        let known = self.0.keys().rev().copied().find(|pid| has_open(*pid, socket));
        let pid = known.or_else(|| newest_first().into_iter().find(|it| has_open(*it, socket)))?;
        self.register(injector, pid, ANCESTOR_COUNT_MAX)
    }

    fn register(&mut self, injector: &Injector, pid: u32, depth: usize) -> Option<ProcessId> {
        let Status { name, parent, start_time } = Status::read(pid)?;
        if let Some((id, _)) = self.0.get(&pid) {
            // The name changes when a process executes another program.
            injector.record(|recorder, _| recorder.rename(*id, name));
            return Some(*id);
        }
        let role = role(pid, &name, parent);
        let is_root = parent <= 1 || parent == std::process::id() || depth == 0;
        let parent = (!is_root).then(|| self.register(injector, parent, depth - 1)).flatten();
        let process = Process { pid, name, role, parent, ..Process::default() };
        let id = injector.record(|recorder, now| recorder.add_process(now, process))?;
        self.0.insert(pid, (id, start_time));
        Some(id)
    }
}

/// Whether `name` is that of a tool, with an optional version as in `etcdctl-v3.5`.
fn is_tool(name: &str) -> bool {
    TOOLS.iter().filter_map(|tool| name.strip_prefix(tool)).any(|suffix| {
        let version = suffix.trim_start_matches(['-', '_', '.', 'v']);
        suffix.is_empty() || version.starts_with(|it: char| it.is_ascii_digit())
    })
}

fn role(pid: u32, name: &str, parent: u32) -> Role {
    let program = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    let command_line = |pid| fs::read(format!("/proc/{pid}/cmdline")).ok();
    if is_tool(name) || std::env::current_exe().is_ok_and(|own| own == program) {
        Role::Tool
    } else if program.to_string_lossy().ends_with("sh") && command_line(pid) == command_line(parent)
    {
        Role::Subshell
    } else {
        Role::Program
    }
}

/// The ids of all processes. A new connection most likely belongs to a new process.
fn newest_first() -> Vec<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut pids: Vec<u32> =
        entries.filter_map(|it| it.file_name().to_str()?.parse().ok()).collect();
    pids.sort_unstable_by(|first, second| second.cmp(first));
    pids
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tool_name_may_be_followed_only_by_a_version() {
        let names = ["etcdctl", "etcdctl-v3.5", "flocker", "kvraft-demo"];
        assert_eq!(names.map(is_tool), [true, true, false, false]);
    }

    #[test]
    fn status_allows_any_name_and_omits_zombies() {
        let line = |state| format!("9 (a) b) {state} 7 9 9 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 555 0");
        let status = Status { name: "a) b".to_owned(), parent: 7, start_time: 555 };
        assert_eq!(Status::parse(&line("S")), Some(status));
        assert_eq!([Status::parse(&line("Z")), Status::parse("9 (a")], [None, None]);
    }
}

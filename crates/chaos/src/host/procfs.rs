//! Linux's process table.

use std::{fs, io};

use futures::future::BoxFuture;
use tokio::net::TcpStream;

use super::{
    ProcessStatus, ProcessTable, Role,
    sockets::{has_open, remote_inode},
};

/// The commands that act for their caller.
const TOOLS: [&str; 9] =
    ["etcdctl", "kvraft", "curl", "wget", "grpcurl", "timeout", "stdbuf", "xargs", "flock"];

pub(crate) struct Procfs;

impl ProcessTable for Procfs {
    fn remote_socket<'a>(&self, stream: &'a TcpStream) -> BoxFuture<'a, io::Result<u32>> {
        Box::pin(remote_inode(stream))
    }

    fn has_socket(&self, pid: u32, socket: u32) -> bool {
        has_open(pid, format!("socket:[{socket}]").as_ref())
    }

    fn newest_first(&self) -> Vec<u32> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let mut pids: Vec<u32> =
            entries.filter_map(|it| it.file_name().to_str()?.parse().ok()).collect();
        pids.sort_unstable_by(|first, second| second.cmp(first));
        pids
    }

    fn status(&self, pid: u32) -> Option<ProcessStatus> {
        parse_status(&String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/stat")).ok()?))
    }

    fn role(&self, pid: u32, status: &ProcessStatus) -> Role {
        let program = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
        let command_line = |pid| fs::read(format!("/proc/{pid}/cmdline")).ok();
        if is_tool(&status.name) || std::env::current_exe().is_ok_and(|own| own == program) {
            Role::Tool
        } else if program.to_string_lossy().ends_with("sh")
            && command_line(pid) == command_line(status.parent)
        {
            Role::Subshell
        } else {
            Role::Program
        }
    }
}

/// Parses `/proc/PID/stat`. Returns `None` if the process has exited.
fn parse_status(text: &str) -> Option<ProcessStatus> {
    let (name, rest) = text.split_once('(')?.1.rsplit_once(')')?;
    let fields: Vec<_> = rest.split_ascii_whitespace().collect();
    // A process whose main thread has ended is a zombie too, but has other threads.
    let has_exited = matches!(*fields.first()?, "Z" | "X") && fields.get(17) == Some(&"1");
    let parent = fields.get(1)?.parse().ok()?;
    let start_time = fields.get(19)?.parse().ok()?;
    (!has_exited).then(|| ProcessStatus { name: name.to_owned(), parent, start_time })
}

/// Whether `name` is that of a tool, with an optional version as in `etcdctl-v3.5`.
fn is_tool(name: &str) -> bool {
    TOOLS.iter().filter_map(|tool| name.strip_prefix(tool)).any(|suffix| {
        let version = suffix.trim_start_matches(['-', '_', '.', 'v']);
        suffix.is_empty() || version.starts_with(|it: char| it.is_ascii_digit())
    })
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
        let status = ProcessStatus { name: "a) b".to_owned(), parent: 7, start_time: 555 };
        assert_eq!(parse_status(&line("S")), Some(status));
        assert_eq!([parse_status(&line("Z")), parse_status("9 (a")], [None, None]);
    }
}

//! Removes the processes and files of a run, however this process ends.
//!
//! Destructors do not run after SIGKILL, and neither etcd nor a user's command notices that its
//! parent has died. So a small shell process reads the current process groups from a pipe. When the
//! pipe closes, it kills them and removes the run's directory.

use std::{
    collections::BTreeSet,
    io::Write as _,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};

/// The cleanup script. It retries `rm` once, because a server that is being killed may still create
/// a file during the first attempt.
const SCRIPT: &str = r#"trap '' HUP INT TERM
groups=
while read -r line; do groups=$line; done
for group in $groups; do kill -s KILL -- "-$group"; done
rm -rf -- "$1" || { sleep 1; rm -rf -- "$1"; }"#;

/// The owner of a run's directory and process groups.
#[derive(Debug)]
pub(crate) struct Janitor {
    directory: PathBuf,
    state: Mutex<(Child, BTreeSet<u32>)>,
}

impl Janitor {
    /// Creates a temporary directory, and starts the process that removes it.
    pub(crate) fn start() -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("kvraft-chaos-").tempdir();
        let directory = directory.context("cannot create a temporary directory; check TMPDIR")?;
        let shell = Command::new("/bin/sh")
            .args(["-c", SCRIPT, "kvraft-chaos-cleanup"])
            .arg(directory.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .context("cannot start /bin/sh, which cleans up after a run")?;
        Ok(Self { directory: directory.keep(), state: Mutex::new((shell, BTreeSet::new())) })
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Starts `command` in a new process group, which also shields it from the terminal's Ctrl-C.
    /// Returns the process and the group's id.
    pub(crate) fn spawn(
        &self,
        command: &mut tokio::process::Command,
    ) -> std::io::Result<(tokio::process::Child, u32)> {
        let child = command.process_group(0).kill_on_drop(true).spawn()?;
        let group = child.id().expect("a process has an id until it is awaited");
        self.update(|groups| groups.insert(group));
        Ok((child, group))
    }

    /// Kills a process group, and forgets it, because its id may be reused.
    pub(crate) fn kill(&self, group: u32) {
        signal_group(group, Signal::KILL);
        self.update(|groups| groups.remove(&group));
    }

    /// Kills all remaining groups, and waits until the directory is removed.
    pub(crate) fn finish(&self) {
        // `wait` closes the pipe first. It fails only if there is no process to wait for.
        drop(self.state.lock().0.wait());
    }

    fn update(&self, change: impl FnOnce(&mut BTreeSet<u32>) -> bool) {
        let (shell, groups) = &mut *self.state.lock();
        change(groups);
        let mut line: String = groups.iter().map(|group| format!("{group} ")).collect();
        line.push('\n');
        // Ignore a write error, which means that the cleanup shell was killed. A run that ends
        // normally stops its processes without that shell.
        drop(shell.stdin.as_mut().map(|pipe| pipe.write_all(line.as_bytes())));
    }
}

impl Drop for Janitor {
    fn drop(&mut self) {
        self.finish();
    }
}

/// Sends a signal to a process group. Does nothing if the group has no processes left.
pub(crate) fn signal_group(group: u32, signal: Signal) {
    if let Some(group) = Pid::from_raw(group.cast_signed()) {
        let _gone = kill_process_group(group, signal);
    }
}

/// Whether a process group has any process left.
pub(crate) fn group_exists(group: u32) -> bool {
    Pid::from_raw(group.cast_signed()).is_some_and(|group| test_kill_process_group(group).is_ok())
}

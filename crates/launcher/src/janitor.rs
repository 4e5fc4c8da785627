//! Removes the processes and files of a run, however this process ends.
//!
//! Destructors do not run after SIGKILL, and neither etcd nor a user's command notices that its
//! parent has died. So a small shell process reads the current process groups from a pipe. When the
//! pipe closes, it kills them and removes the run's directory, if any.

use std::{
    collections::BTreeSet,
    io::Write as _,
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Child, Command, Stdio},
    sync::Arc,
};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use rustix::process::kill_process_group;

use crate::guard::send;

/// The cleanup script. It retries `rm` once, because a server that is being killed may still create
/// a file during the first attempt.
const SCRIPT: &str = r#"trap '' HUP INT TERM
groups=
while read -r line; do groups=$line; done
for group in $groups; do kill -s KILL -- "-$group"; done
[ -z "$1" ] || rm -rf -- "$1" || { sleep 1; rm -rf -- "$1"; }"#;

/// The owner of a run's directory and process groups.
#[derive(Debug)]
pub struct Janitor {
    state: Mutex<(Child, BTreeSet<u32>)>,
}

impl Janitor {
    /// Starts the cleanup process, which removes `directory` when the run ends.
    pub fn start(directory: Option<&Path>) -> Result<Arc<Self>> {
        let shell = Command::new("/bin/sh")
            .args(["-c", SCRIPT, "kvraft-cleanup"])
            .args(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .context("cannot start /bin/sh, which cleans up after a run")?;
        Ok(Arc::new(Self { state: Mutex::new((shell, BTreeSet::new())) }))
    }

    /// Adds a process group to those that are killed when the run ends.
    pub fn adopt(&self, group: u32) {
        self.update(|groups| groups.insert(group));
    }

    /// Kills a process group, and forgets it, because its id may be reused.
    pub fn kill(&self, group: u32) {
        // Ignore errors: the group may have no processes left.
        drop(send(kill_process_group, group, "KILL"));
        self.update(|groups| groups.remove(&group));
    }

    /// Kills all remaining groups, and waits until the directory is removed.
    pub fn finish(&self) {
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

//! A helper process that stops a command if the `kvraft lock` that holds its lock is killed.
//!
//! The kernel's parent-death signal reaches only the command's first process, which may ignore it.
//! The guard reads a pipe from the holder, so the end of its input means that the holder is gone.

use std::{
    io,
    process::{ExitCode, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result};
use rustix::process::Pid;
use tokio::{io::AsyncWriteExt as _, process::Child};

use super::{
    command::own_program,
    processes::{Processes, Root},
};

/// The holder's handle. Dropping it stops the command.
pub(super) struct Guard(Child);

impl Guard {
    /// Starts a guard. It precedes the command, so that no command runs without one.
    pub(super) fn start(marker: &str, kill_after: Duration) -> Result<Self> {
        let mut guard = own_program()?;
        guard.args(["lock-guard", marker, &kill_after.as_millis().to_string()]);
        guard.stdin(Stdio::piped()).stdout(Stdio::null());
        // In its own group, the guard survives Ctrl-C and a signal to the holder's group.
        guard.process_group(0);
        guard.spawn().map(Self).context("cannot start a process")
    }

    /// Names the command to stop.
    pub(super) async fn watch(&mut self, root: Root) {
        let pipe = self.0.stdin.as_mut().expect("the guard's input is a pipe");
        let text = format!("{} {}", root.pid, root.leads_group);
        // Ignore errors: if the guard was killed, the command still has its parent-death signal.
        drop(pipe.write_all(text.as_bytes()).await);
    }

    /// Ends the guard without stopping anything. A command may leave daemons behind on purpose.
    pub(super) async fn dismiss(mut self) {
        // Ignore errors: the guard may have been killed already.
        drop(self.0.kill().await);
    }
}

/// Stop a command when the process that holds its lock is killed
#[derive(clap::Args, Debug)]
pub(crate) struct GuardArgs {
    /// The marker in the command's environment
    marker: String,
    /// Milliseconds from SIGTERM to SIGKILL
    kill_after_ms: u64,
}

/// `kvraft lock-guard`. Waits for the end of its input, which names the command, and stops that.
pub(crate) fn run(args: &GuardArgs) -> Result<ExitCode> {
    let text = io::read_to_string(io::Read::take(io::stdin(), 64)).context("reading the holder")?;
    // Without input, the holder has not started its command.
    let Some((pid, leads_group)) = text.split_once(' ') else { return Ok(ExitCode::SUCCESS) };
    let pid = Pid::from_raw(pid.parse::<u32>()?.try_into()?).context("invalid process id")?;
    let mut processes =
        Processes::new(Root { pid, leads_group: leads_group.parse()? }, &args.marker);
    if cfg!(target_os = "linux") {
        processes = processes.with_terminated_root();
    }
    processes.stop(Duration::from_millis(args.kill_after_ms))?;
    Ok(ExitCode::SUCCESS)
}

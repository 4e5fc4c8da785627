//! Child processes that are killed on drop, and signals.

use std::{
    fs::File,
    io::Read as _,
    os::unix::process::CommandExt as _,
    process::{Child, Command, ExitStatus, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::Janitor;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A process that does not outlive its owner.
#[derive(Debug)]
pub struct Guard {
    /// The process, with its pipes.
    pub child: Child,
    /// Set if the process leads a group, which then receives its signals.
    janitor: Option<Arc<Janitor>>,
}

impl Guard {
    /// Starts `command` without changing its standard streams.
    pub fn spawn(command: &mut Command) -> Result<Self> {
        let name = command.get_program().to_string_lossy().into_owned();
        let child = command.spawn().with_context(|| format!("cannot start {name}"))?;
        Ok(Self { child, janitor: None })
    }

    /// Starts `command` and discards its output.
    pub fn quiet(command: &mut Command) -> Result<Self> {
        Self::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))
    }

    /// Starts `command` and writes its stdout and stderr to `log`.
    pub fn logged(command: &mut Command, log: File) -> Result<Self> {
        Self::spawn(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log))
    }

    /// Like [`Self::logged`], in a new process group, so that a wrapper's children end with it.
    pub(crate) fn in_group(
        command: &mut Command,
        log: File,
        janitor: Arc<Janitor>,
    ) -> Result<Self> {
        let mut guard = Self::logged(command.process_group(0), log)?;
        janitor.adopt(guard.pid());
        guard.janitor = Some(janitor);
        Ok(guard)
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal, such as `TERM`.
    pub fn signal(&self, name: &str) -> Result<()> {
        send(
            if self.janitor.is_some() { kill_process_group } else { kill_process },
            self.pid(),
            name,
        )
    }

    /// Waits until the process exits, with any status.
    pub fn wait_for_end(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let start = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            ensure!(start.elapsed() < timeout, "the process did not exit within {timeout:?}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until the process exits successfully.
    pub fn wait(&mut self, timeout: Duration) -> Result<()> {
        let status = self.wait_for_end(timeout)?;
        ensure!(status.success(), "the process exited with {status}");
        Ok(())
    }

    /// Sends the signal `name` and waits for a successful exit.
    pub fn stop(&mut self, name: &str, timeout: Duration) -> Result<()> {
        self.signal(name)?;
        self.wait(timeout).with_context(|| format!("after SIG{name}"))
    }

    /// Sends SIGINT and returns the process's stdout, which must be piped.
    pub fn interrupt(mut self) -> Result<String> {
        self.signal("INT")?;
        let mut text = String::new();
        let mut stdout = self.child.stdout.take().context("stdout is not piped")?;
        stdout.read_to_string(&mut text).context("cannot read the output of a process")?;
        Ok(text)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.janitor.iter().for_each(|janitor| janitor.kill(self.child.id()));
        // Ignore errors: the process may have exited already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Sends a signal, such as `TERM`, to one process.
pub fn signal(pid: u32, name: &str) -> Result<()> {
    send(kill_process, pid, name)
}

pub(crate) fn send(
    kill: fn(Pid, Signal) -> rustix::io::Result<()>,
    pid: u32,
    name: &str,
) -> Result<()> {
    let signal = match name {
        "CONT" => Signal::CONT,
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        _ => bail!("unknown signal {name}: use CONT, HUP, INT, KILL, STOP or TERM"),
    };
    let target = i32::try_from(pid).ok().and_then(Pid::from_raw);
    let target = target.with_context(|| format!("{pid} is not a process id"))?;
    kill(target, signal).with_context(|| format!("cannot send SIG{name} to process {pid}"))
}

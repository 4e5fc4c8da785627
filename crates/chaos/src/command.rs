//! The user's command: its process group, its output and its end.

pub(crate) mod environment;

use std::{
    collections::VecDeque,
    fmt,
    io::{self, IsTerminal as _},
    os::unix::process::ExitStatusExt as _,
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow};
use kvraft_launcher::{Janitor, last_lines};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use serde::Serialize;
use tokio::{
    io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::unix::pipe,
    process::{Child, Command},
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::command::environment::{ENDPOINT_VARIABLES, ENDPOINTS_PLACEHOLDER};

/// The time between SIGTERM and SIGKILL.
const STOP_TIME_MAX: Duration = Duration::from_secs(5);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The longest wait for remaining output. A daemonized descendant may keep the pipe open.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(1);

const OUTPUT_SIZE_BYTES_MAX: usize = 256 * 1024;

/// The destination of a command's output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandOutput {
    /// This process's standard output and standard error.
    Inherit,
    /// This process's standard error, which keeps standard output free for JSON.
    StandardError,
    /// The last 256 KiB of output are stored in the run's report.
    Capture,
    /// Like `Inherit`, and the output is also captured.
    InheritAndCapture,
    /// Like `StandardError`, and the output is also captured.
    StandardErrorAndCapture,
}

impl CommandOutput {
    /// The same destination, with a copy in the run's report. The command then writes to pipes
    /// instead of a terminal.
    #[must_use]
    pub fn with_capture(self) -> Self {
        match self {
            Self::Inherit => Self::InheritAndCapture,
            Self::StandardError => Self::StandardErrorAndCapture,
            Self::Capture | Self::InheritAndCapture | Self::StandardErrorAndCapture => self,
        }
    }
}

/// The way in which a command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "ending", rename_all = "kebab-case")]
pub enum Ending {
    /// The command exited.
    Exited {
        /// Its exit code.
        code: i32,
    },
    /// A signal ended the command.
    Signaled {
        /// The signal's number.
        signal: i32,
    },
    /// A simulated program panicked. It is never restarted, so that its assertions fail the run.
    Panicked,
    /// The command was stopped as planned, after [`Options::stop_after`](crate::Options).
    Stopped,
    /// The command was stopped because it exceeded a timeout.
    TimedOut,
}

impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exited { code } => write!(f, "exited with {code}"),
            Self::Signaled { signal } => write!(f, "was ended by signal {signal}"),
            Self::Panicked => f.write_str("panicked"),
            Self::Stopped => f.write_str("ran until it was stopped"),
            Self::TimedOut => f.write_str("timed out and was stopped"),
        }
    }
}

/// The result of [`Options::check`](crate::Options).
#[derive(Clone, Debug, Serialize)]
pub struct CheckReport {
    /// How the check ended.
    #[serde(flatten)]
    pub(crate) ending: Ending,
    /// Whether it exited with 0.
    pub(crate) has_passed: bool,
    /// The last part of its output.
    pub(crate) output: String,
}

impl fmt::Display for CheckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.has_passed {
            return f.write_str("the check passed");
        }
        write!(f, "the check {}", self.ending)?;
        match last_lines(&self.output) {
            tail if tail.is_empty() => Ok(()),
            tail => write!(f, "; its output ends with:\n{tail}"),
        }
    }
}

/// The result of a user's command.
#[derive(Clone, Debug, Serialize)]
pub struct CommandReport {
    /// How the command ended.
    #[serde(flatten)]
    pub ending: Ending,
    /// Whether the command contacted the cluster.
    pub has_connected: bool,
    /// The number of times that a replica was restarted.
    pub(crate) restart_count: usize,
    /// The last part of the command's output, if the output was captured.
    pub output: String,
}

impl CommandReport {
    /// The stable name of the command's failure, if it failed.
    #[must_use]
    pub(crate) fn failure(&self) -> Option<&'static str> {
        match self.ending {
            Ending::Exited { code: 0 } | Ending::Stopped if self.has_connected => None,
            Ending::Exited { code: 0 } | Ending::Stopped => Some("never-connected"),
            Ending::TimedOut if !self.has_connected => Some("never-connected"),
            Ending::Panicked => Some("command-panicked"),
            Ending::TimedOut => Some("command-timed-out"),
            Ending::Exited { .. } | Ending::Signaled { .. } => Some("command-failed"),
        }
    }
}

impl fmt::Display for CommandReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let advice = match self.ending {
            Ending::TimedOut if self.has_connected => {
                "; raise --timeout, or use --until-judged or --stop-after for a service"
            }
            Ending::TimedOut => " (--connect-timeout)",
            _ => "",
        };
        write!(f, "the command {}{advice}", self.ending)?;
        if !self.has_connected {
            write!(
                f,
                "\nit never connected to the cluster: read the endpoints from {}, or pass \
                 {ENDPOINTS_PLACEHOLDER} as an argument",
                ENDPOINT_VARIABLES.join(", ")
            )?;
        }
        Ok(())
    }
}

/// The last part of the captured output of one or more commands.
#[derive(Clone, Debug, Default)]
pub struct Tail(Arc<Mutex<VecDeque<u8>>>);

impl Tail {
    /// Appends output, and drops the oldest bytes beyond the size limit.
    pub fn append(&self, bytes: &[u8]) {
        let mut output = self.0.lock();
        output.extend(bytes);
        let excess = output.len().saturating_sub(OUTPUT_SIZE_BYTES_MAX);
        output.drain(..excess);
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(self.0.lock().make_contiguous()).into_owned()
    }
}

/// A running command and its descendants.
pub(crate) struct UserCommand {
    child: Child,
    /// `None` once the group is killed, because its id may then be reused.
    group: Option<u32>,
    janitor: Arc<Janitor>,
    readers: JoinSet<()>,
}

impl UserCommand {
    pub(crate) fn start(
        mut command: Command,
        destination: CommandOutput,
        output: &Tail,
        janitor: Arc<Janitor>,
    ) -> Result<Self> {
        // Never pass a terminal as stdin: the command runs in a background process group, so
        // reading from the terminal would suspend it.
        if destination == CommandOutput::Capture || io::stdin().is_terminal() {
            command.stdin(Stdio::null());
        }
        let mut readers = JoinSet::new();
        match destination {
            CommandOutput::Inherit => {}
            CommandOutput::StandardError => {
                command.stdout(io::stderr());
            }
            CommandOutput::Capture => {
                let pipe = capture(&mut readers, output, tokio::io::sink())?;
                command.stdout(pipe.try_clone()?).stderr(pipe);
            }
            CommandOutput::InheritAndCapture => {
                command.stdout(capture(&mut readers, output, tokio::io::stdout())?);
                command.stderr(capture(&mut readers, output, tokio::io::stderr())?);
            }
            CommandOutput::StandardErrorAndCapture => {
                let pipe = capture(&mut readers, output, tokio::io::stderr())?;
                command.stdout(pipe.try_clone()?).stderr(pipe);
            }
        }
        // A process group of its own also shields the command from the terminal's Ctrl-C.
        let spawned = command.process_group(0).kill_on_drop(true).spawn();
        let program = command.as_std().get_program();
        let child = spawned.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => anyhow!("command not found: {}", program.display()),
            _ => anyhow!("cannot start the command {}: {error}", program.display()),
        })?;
        let group = child.id().expect("a process has an id until it is awaited");
        janitor.adopt(group);
        Ok(Self { child, group: Some(group), janitor, readers })
    }

    /// Waits until the command exits. This is cancel-safe.
    pub(crate) async fn wait(&mut self) -> Result<Ending> {
        let status = self.child.wait().await.context("cannot wait for the command")?;
        Ok(match status.code() {
            Some(code) => Ending::Exited { code },
            None => Ending::Signaled { signal: status.signal().unwrap_or_default() },
        })
    }

    /// Stops the command if it still runs, and kills its descendants.
    pub(crate) async fn stop(&mut self) {
        let Some(id) = self.group else { return };
        if matches!(self.child.try_wait(), Ok(None))
            && let Some(group) = Pid::from_raw(id.cast_signed())
        {
            let _gone = kill_process_group(group, Signal::TERM);
            let stopped = async {
                drop(self.child.wait().await);
                // Wait for the whole process group: if the command is a shell, it exits at once,
                // while the program that it started is still shutting down.
                while test_kill_process_group(group).is_ok() {
                    sleep(STOP_POLL_INTERVAL).await;
                }
            };
            timeout(STOP_TIME_MAX, stopped).await.ok();
        }
        self.janitor.kill(id);
        self.group = None;
        let drained = async { while self.readers.join_next().await.is_some() {} };
        timeout(DRAIN_TIME_MAX, drained).await.ok();
    }
}

/// Returns a pipe whose content a new task appends to `output`, and writes to `copy`.
fn capture(
    readers: &mut JoinSet<()>,
    output: &Tail,
    mut copy: impl AsyncWrite + Send + Unpin + 'static,
) -> io::Result<io::PipeWriter> {
    let (receiver, sender) = io::pipe()?;
    let mut receiver = pipe::Receiver::from_owned_fd(receiver.into())?;
    let output = output.clone();
    readers.spawn(async move {
        let mut buffer = vec![0; 16 * 1024];
        while let Ok(size @ 1..) = receiver.read(&mut buffer).await {
            output.append(&buffer[..size]);
            // A closed destination must not end the capture.
            copy.write_all(&buffer[..size]).await.ok();
            copy.flush().await.ok();
        }
    });
    Ok(sender)
}

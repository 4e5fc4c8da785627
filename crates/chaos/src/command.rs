//! The user's command: its environment, its output and its end.

use std::{
    collections::VecDeque,
    ffi::OsString,
    fmt,
    io::{self, IsTerminal as _},
    net::SocketAddr,
    os::unix::process::ExitStatusExt as _,
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow};
use kvraft_launcher::Janitor;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use serde::Serialize;
use tokio::{
    io::AsyncReadExt as _,
    net::unix::pipe,
    process::{Child, Command},
    task::JoinSet,
    time::{sleep, timeout},
};

/// The text in a command's arguments that is replaced with the comma-separated endpoints.
pub const ENDPOINTS_PLACEHOLDER: &str = "{endpoints}";

const ENDPOINT_VARIABLES: [&str; 3] = ["ETCDCTL_ENDPOINTS", "ETCD_ENDPOINTS", "KVRAFT_ENDPOINTS"];

/// Variables with which etcdctl and kvraft would discover another cluster.
const DISCOVERY_VARIABLES: [&str; 2] = ["ETCDCTL_DISCOVERY_SRV", "KVRAFT_COORD"];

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
    /// The command was stopped as planned, after [`Options::stop_after`](crate::Options).
    Stopped,
    /// The command was stopped because it exceeded a timeout.
    TimedOut,
}

/// The result of a user's command.
#[derive(Clone, Debug, Serialize)]
pub struct CommandReport {
    /// How the command ended.
    #[serde(flatten)]
    pub ending: Ending,
    /// Whether the command contacted the cluster.
    pub has_connected: bool,
    /// The last part of the command's output, if the output was captured.
    pub output: String,
}

impl CommandReport {
    /// The stable name of the command's failure, if it failed.
    #[must_use]
    pub fn failure(&self) -> Option<&'static str> {
        match self.ending {
            Ending::Exited { code: 0 } | Ending::Stopped if self.has_connected => None,
            Ending::Exited { code: 0 } | Ending::Stopped => Some("never-connected"),
            Ending::TimedOut if !self.has_connected => Some("never-connected"),
            Ending::TimedOut => Some("command-timed-out"),
            Ending::Exited { .. } | Ending::Signaled { .. } => Some("command-failed"),
        }
    }
}

impl fmt::Display for CommandReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the command ")?;
        match self.ending {
            Ending::Exited { code } => write!(f, "exited with {code}"),
            Ending::Signaled { signal } => write!(f, "was ended by signal {signal}"),
            Ending::Stopped => f.write_str("ran until it was stopped"),
            Ending::TimedOut if self.has_connected => f.write_str(
                "timed out and was stopped; raise --timeout, or use --stop-after for a service",
            ),
            Ending::TimedOut => f.write_str("timed out and was stopped (--connect-timeout)"),
        }?;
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

/// A running command and its descendants.
pub(crate) struct UserCommand<'a> {
    child: Child,
    group: u32,
    janitor: &'a Janitor,
    output: Arc<Mutex<VecDeque<u8>>>,
    reader: JoinSet<()>,
}

impl<'a> UserCommand<'a> {
    pub(crate) fn start(
        words: &[OsString],
        endpoints: &[SocketAddr],
        destination: CommandOutput,
        janitor: &'a Janitor,
    ) -> Result<Self> {
        let (program, arguments) = words.split_first().context("the command is empty")?;
        let endpoints = endpoints.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let mut command = Command::new(program);
        command.args(arguments.iter().map(|word| match word.to_str() {
            Some(text) => text.replace(ENDPOINTS_PLACEHOLDER, &endpoints).into(),
            None => word.clone(),
        }));
        command.envs(ENDPOINT_VARIABLES.map(|name| (name, &endpoints)));
        for name in DISCOVERY_VARIABLES {
            command.env_remove(name);
        }
        // Never pass a terminal as stdin: the command runs in a background process group, so
        // reading from the terminal would suspend it.
        if destination == CommandOutput::Capture || io::stdin().is_terminal() {
            command.stdin(Stdio::null());
        }
        let (output, mut reader) = (Arc::default(), JoinSet::new());
        match destination {
            CommandOutput::Inherit => {}
            CommandOutput::StandardError => {
                command.stdout(io::stderr());
            }
            CommandOutput::Capture => {
                let (receiver, sender) = io::pipe()?;
                command.stdout(sender.try_clone()?).stderr(sender);
                let receiver = pipe::Receiver::from_owned_fd(receiver.into())?;
                reader.spawn(keep_tail(receiver, Arc::clone(&output)));
            }
        }
        // A process group of its own also shields the command from the terminal's Ctrl-C.
        let spawned = command.process_group(0).kill_on_drop(true).spawn();
        let child = spawned.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => anyhow!("command not found: {}", program.display()),
            _ => anyhow!("cannot start the command {}: {error}", program.display()),
        })?;
        let group = child.id().expect("a process has an id until it is awaited");
        janitor.adopt(group);
        Ok(Self { child, group, janitor, output, reader })
    }

    /// Waits until the command exits. This is cancel-safe.
    pub(crate) async fn wait(&mut self) -> Result<Ending> {
        let status = self.child.wait().await.context("cannot wait for the command")?;
        Ok(match status.code() {
            Some(code) => Ending::Exited { code },
            None => Ending::Signaled { signal: status.signal().unwrap_or_default() },
        })
    }

    /// Stops the command if it still runs, kills its descendants, and returns the captured output.
    pub(crate) async fn stop(mut self) -> String {
        if matches!(self.child.try_wait(), Ok(None))
            && let Some(group) = Pid::from_raw(self.group.cast_signed())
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
        self.janitor.kill(self.group);
        drop(timeout(DRAIN_TIME_MAX, self.reader.join_next()).await);
        String::from_utf8_lossy(self.output.lock().make_contiguous()).into_owned()
    }
}

async fn keep_tail(mut pipe: pipe::Receiver, output: Arc<Mutex<VecDeque<u8>>>) {
    let mut buffer = vec![0; 16 * 1024];
    while let Ok(size @ 1..) = pipe.read(&mut buffer).await {
        let mut output = output.lock();
        output.extend(&buffer[..size]);
        let excess = output.len().saturating_sub(OUTPUT_SIZE_BYTES_MAX);
        output.drain(..excess);
    }
}

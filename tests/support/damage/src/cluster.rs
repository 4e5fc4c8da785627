//! The servers of a template or a case, and the commands that run beside them.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context as _, Result, ensure};
use kvraft_harness::deref_to_field;
use kvraft_launcher::{Guard, Janitor, Log, Program, without_settings};

use crate::{Options, case::Setup};

/// The ports of three members, and the peer port of a member that never starts.
pub(crate) const PORT_COUNT: u16 = 7;

/// Small files keep the copies fast, and short timeouts keep the cases short. A read of a damaged
/// value fails after 2 s, so `request-timeout` must be longer.
const SETTINGS: [&str; 6] = [
    "limits.journal-segment-size=32KiB",
    "limits.disk-reserve=4MiB",
    "limits.checkpoint-interval=100ms",
    "heartbeat-interval=200ms",
    "election-timeout=700ms",
    "request-timeout=3s",
];

/// The processes, to which it dereferences, and the settings of the commands.
pub(crate) struct Cluster {
    processes: kvraft_launcher::Cluster,
    program: PathBuf,
    /// The folder for logs, and the working directory of commands.
    pub(crate) folder: PathBuf,
    is_killed: bool,
}

/// The result of a command.
pub(crate) struct Output {
    pub(crate) is_success: bool,
    /// Standard output and standard error.
    pub(crate) text: String,
}

deref_to_field!(Cluster, processes: kvraft_launcher::Cluster);

impl Cluster {
    pub(crate) fn new(options: &Options, setup: Setup, folder: &Path, port: u16) -> Result<Self> {
        let program = Program::Kvraft(options.kvraft.clone());
        let names = (1..=setup.member_count).map(|number| format!("m{number}"));
        let mut processes =
            kvraft_launcher::Cluster::new(&program, folder, names, port, options.timeout())?;
        processes.token = Some("damage");
        let mut settings = SETTINGS.to_vec();
        settings.extend(setup.is_log_released.then_some("limits.retained-entries=2"));
        settings.extend(setup.has_member_directory().then_some("member-directory=true"));
        let janitor = Janitor::start(None)?;
        for member in &mut processes.servers {
            member.flags = vec!["--flight-recorder=off".to_owned()];
            member.flags.extend(settings.iter().map(|setting| format!("--set={setting}")));
            member.janitor = Some(janitor.clone());
        }
        Ok(Self {
            processes,
            program: options.kvraft.clone(),
            folder: folder.to_owned(),
            is_killed: setup.is_killed,
        })
    }

    /// Stops the running members with the signal of the setup.
    pub(crate) fn end_all(&mut self) -> Result<()> {
        self.processes.end_all_with(if self.is_killed { "KILL" } else { "TERM" })
    }

    /// Runs a command of the program against this cluster. Its output is kept in `commands.log`.
    pub(crate) fn run(&self, arguments: &[&str]) -> Result<Output> {
        let endpoints: Vec<_> = self.servers.iter().map(|it| it.client.as_str()).collect();
        let mut command = without_settings(self.program.as_os_str());
        command.args(arguments).current_dir(&self.folder).stdin(Stdio::null());
        command.env("KVRAFT_ENDPOINTS", endpoints.join(","));
        let mut log = Log::new(self.folder.join("commands.log"));
        let status = Guard::logged(&mut command, log.open()?)?.wait_for_end(self.timeout);
        let status = status.with_context(|| format!("kvraft {}", arguments.join(" ")))?;
        let text = log.read();
        ensure!(!is_panic(&text), "kvraft {} panicked: {text}", arguments.join(" "));
        Ok(Output { is_success: status.success(), text })
    }

    /// Retries `attempt` until it succeeds, or the timeout has passed.
    pub(crate) fn retry<T>(&self, attempt: impl FnMut() -> Result<T>) -> Result<T> {
        kvraft_wait::retry(self.timeout, attempt)
    }

    /// Retries a command until it succeeds.
    pub(crate) fn run_until_success(&self, arguments: &[&str]) -> Result<()> {
        self.retry(|| {
            let output = self.run(arguments)?;
            ensure!(output.is_success, "kvraft {}: {}", arguments.join(" "), output.text);
            Ok(())
        })
    }
}

pub(crate) fn is_panic(output: &str) -> bool {
    output.contains("panicked")
}

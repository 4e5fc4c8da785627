//! The options of a run.

use std::{ffi::OsString, fmt, path::PathBuf, time::Duration};

use tokio_util::sync::CancellationToken;

use crate::{
    cluster::program::ServerProgram, command::CommandOutput, plan::requests::RequestOptions,
};

/// Everything about a run except its faults.
#[derive(Clone, Debug)]
pub struct Options {
    /// The program of the servers.
    pub program: ServerProgram,
    /// The user's command and its arguments; empty for the built-in test.
    pub command: Vec<OsString>,
    /// The destination of the command's output.
    pub output: CommandOutput,
    /// Whether the command's requests pass through the request proxy, which reports mistakes.
    pub inspects_requests: bool,
    /// The options for request faults.
    pub requests: RequestOptions,
    /// Stops the user's command this long after its first request. That does not count as a
    /// failure.
    pub stop_after: Option<Duration>,
    /// Stops the user's command once no fault or judgement is pending, but not before
    /// `stop_after`, or else the plan's duration. That does not count as a failure.
    pub runs_until_judged: bool,
    /// Runs this many copies of the user's command, and restarts those that exit.
    pub replica_count: Option<usize>,
    /// A shell command that must succeed after the faults.
    pub check: Option<String>,
    /// The client port of server 1. The other servers use the following ports.
    pub first_port: Option<u16>,
    /// How long to wait for the first request of the user's command.
    pub connect_timeout: Duration,
    /// The longest time that the command may run.
    pub timeout: Duration,
    /// Whether to poll the servers' roles, for [`Report::page`](crate::Report::page).
    pub records_roles: bool,
    /// A directory that receives the plan, report, logs and requests of a run that is not clean.
    pub out: Option<PathBuf>,
    /// Ends the run early, with the error [`Interrupted`].
    pub cancel: CancellationToken,
}

impl Options {
    /// Creates the options of the built-in test.
    #[must_use]
    pub fn new(program: ServerProgram) -> Self {
        Self {
            program,
            command: Vec::new(),
            output: CommandOutput::Capture,
            inspects_requests: true,
            requests: RequestOptions::default(),
            stop_after: None,
            runs_until_judged: false,
            replica_count: None,
            check: None,
            first_port: None,
            connect_timeout: Duration::from_secs(120),
            timeout: Duration::from_secs(600),
            records_roles: false,
            out: None,
            cancel: CancellationToken::new(),
        }
    }

    /// Whether the command is expected to run until it is stopped.
    pub(crate) fn is_service(&self) -> bool {
        self.stop_after.is_some() || self.runs_until_judged
    }
}

/// The error of a run that [`Options::cancel`] ended.
#[derive(Clone, Copy, Debug)]
pub struct Interrupted;

impl fmt::Display for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("interrupted")
    }
}

impl std::error::Error for Interrupted {}

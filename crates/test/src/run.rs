//! One run of a plan, in a real process of its own.
//!
//! Libraries keep state in statics, so only a new process repeats a run. The test therefore starts
//! its own executable again, where the same test reaches [`child::main`]. The two processes
//! exchange files in a temporary directory.

mod addresses;
mod advice;
pub(crate) mod child;
pub(crate) mod effects;
mod host;
mod logs;
mod panics;
pub(crate) mod runtime;
mod workloads;
mod workspace;

use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, Result};
use kvraft_chaos::Plan;
use kvraft_launcher::Log;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use self::{effects::Effects, workspace::Workspace};
use crate::settings::Test;

/// Marks the process of a run, and names its directory.
pub(crate) const RUN_VARIABLE: &str = "KVRAFT_TEST_RUN";
/// Passes the command that replays a run, for its report.
const REPLAY_VARIABLE: &str = "KVRAFT_TEST_REPLAY";
/// Passes a name that no other run on the machine has.
const NAME_VARIABLE: &str = "KVRAFT_TEST_NAME";

pub(crate) const PLAN_FILE: &str = "run.plan";
pub(crate) const PAGE_FILE: &str = "run.html";
pub(crate) const BACKTRACE_FILE: &str = "backtrace.log";
const LOG_FILE: &str = "process.log";
const TRACE_FILE: &str = "trace.log";
const OUTCOME_FILE: &str = "outcome.json";

/// The failure of a run that produced no report.
const ABORTED: &str = "run-aborted";
pub(crate) const NOT_DETERMINISTIC: &str = "not-deterministic";

const DIRECTORY_PREFIX: &str = "run-";

/// The result that a run's process returns.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    /// The stable names of the failures, worst first.
    pub(crate) failures: Vec<String>,
    /// The names of the unproven findings that do not fail the run.
    pub(crate) suspicions: Vec<String>,
    pub(crate) report: String,
    pub(crate) virtual_time: Duration,
    /// The number of injected faults and repairs.
    pub(crate) fault_count: usize,
    pub(crate) effects: Effects,
    /// Whether the run did not start or did not finish. It is then neither repeated nor shrunk.
    pub(crate) is_aborted: bool,
}

impl Outcome {
    fn aborted(failure: &str, report: String) -> Self {
        Self { failures: vec![failure.to_owned()], report, is_aborted: true, ..Self::default() }
    }
}

/// Creates the directory for a test's runs, and removes those that a killed test has left behind.
/// The returned lock protects the new runs from a concurrent process of the same test.
pub(crate) fn prepare_directory(directory: &Path) -> io::Result<File> {
    fs::create_dir_all(directory)?;
    let lock = File::open(directory)?;
    if lock.try_lock().is_ok() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(DIRECTORY_PREFIX) {
                fs::remove_dir_all(entry.path())?;
            }
        }
        lock.unlock()?;
    }
    lock.lock_shared()?;
    Ok(lock)
}

/// A finished run. Dropping it removes its files.
pub(crate) struct Run {
    pub(crate) plan: Plan,
    pub(crate) outcome: Outcome,
    pub(crate) has_fixed_addresses: bool,
    directory: TempDir,
}

impl Run {
    /// Runs `plan`. `replay` is the command that the report offers.
    pub(crate) fn execute(test: &Test, plan: &Plan, replay: &str) -> Result<Self> {
        let parent = test.directory();
        let directory =
            tempfile::Builder::new().prefix(DIRECTORY_PREFIX).rand_bytes(12).tempdir_in(&parent)?;
        let workspace = Workspace::create(&parent, plan.seed)
            .with_context(|| format!("cannot create a directory in {}", parent.display()))?;
        fs::create_dir(files(workspace.path(), plan.seed))?;
        fs::write(workspace.path().join(PLAN_FILE), plan.to_string())?;

        let output = Log::new(workspace.path().join(LOG_FILE)).open()?;
        let mut command = test.command();
        command.env(RUN_VARIABLE, workspace.path()).env(REPLAY_VARIABLE, replay);
        command.env(NAME_VARIABLE, directory.path().file_name().unwrap_or_default());
        // Concurrent runs draw the same names for their temporary files.
        command.env("TMPDIR", workspace.path());
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let ended = addresses::run_with_fixed_addresses(&mut command);
        workspace.move_to(directory.path())?;
        let (status, has_fixed_addresses) =
            ended.context("cannot start the test's executable again")?;

        let outcome = match fs::read(directory.path().join(OUTCOME_FILE)) {
            Ok(json) if status.success() => serde_json::from_slice(&json)?,
            _ => {
                let report = format!(
                    "seed {} ended without a report ({status}):\n{}\n\nrepeat: {replay}\n",
                    plan.seed,
                    Log::new(directory.path().join(LOG_FILE)).tail()
                );
                Outcome::aborted(ABORTED, report)
            }
        };
        Ok(Self { plan: plan.clone(), outcome, has_fixed_addresses, directory })
    }

    /// Describes the first line in which the traces of two runs differ.
    pub(crate) fn find_difference(&self, other: &Self) -> Result<Option<String>> {
        let open = |run: &Self| File::open(run.files().join(TRACE_FILE)).map(BufReader::new);
        let mut first_lines = open(self)?.lines();
        let mut second_lines = open(other)?.lines();
        let mut number = 0_u64;
        loop {
            number += 1;
            let first = first_lines.next().transpose()?;
            let second = second_lines.next().transpose()?;
            if first != second {
                return Ok(Some(format!(
                    "line {number} of {TRACE_FILE}:\n  first run:  {}\n  second run: {}",
                    first.as_deref().unwrap_or("(end)"),
                    second.as_deref().unwrap_or("(end)")
                )));
            }
            if first.is_none() {
                return Ok(None);
            }
        }
    }

    /// Moves the run's trace, logs and page to `destination`, and replaces older ones.
    pub(crate) fn keep(&self, destination: &Path) -> Result<()> {
        let context = || format!("cannot replace {}", destination.display());
        if destination.exists() {
            fs::remove_dir_all(destination).with_context(context)?;
        }
        fs::rename(self.directory.path().join(PLAN_FILE), self.files().join(PLAN_FILE))?;
        fs::rename(self.files(), destination).with_context(context)
    }

    fn files(&self) -> PathBuf {
        files(self.directory.path(), self.plan.seed)
    }
}

/// The folder in which `kvraft_chaos` saves a failed run. The trace and the page are added to it.
fn files(directory: &Path, seed: u64) -> PathBuf {
    directory.join(format!("seed-{seed}"))
}

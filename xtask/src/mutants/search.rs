//! Searches for one mutant, with one process for each seed.
//!
//! The control runs the seeds without a mutant, and records the switches that each one reaches. Runs
//! are deterministic, so a mutant cannot change a seed that does not reach its switch. Such a seed
//! is charged the control's CPU time without running again.
//!
//! Invariants:
//! - a failure counts only if its seed passes in the control, and it occurs within the time limit;
//! - each process is bounded in CPU time, real time and memory.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::planted::switches::{REACH_PREFIX, REACH_VARIABLE, VARIABLE};
use crate::processes::{Guard, cpu_seconds, resident_kib};

/// A run that makes no progress for this many CPU seconds is in an endless loop.
const STUCK_SECONDS: &str = "10";
/// The exit code of `hunt` for such a run.
const STUCK_CODE: i32 = 3;
/// SIGABRT, which follows a stack overflow, a failed allocation or a panic during a panic.
const ABORT_SIGNAL: i32 = 6;
const RESIDENT_KIB_MAX: u64 = 3 << 20;
/// A process that uses no CPU time for this long is deadlocked.
const IDLE_MAX: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The result of one seed.
#[derive(Default)]
pub(super) struct Run {
    seconds: f64,
    /// The violated check, or the reason why the process ended early.
    failure: Option<String>,
    /// `None` unless the run finished.
    trace_hash: Option<String>,
    /// The switches that the run evaluated.
    reached: BTreeSet<String>,
}

/// The result of the search for one mutant.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Outcome {
    /// The first failing seed, and its failure.
    pub(super) found: Option<(u64, String)>,
    pub(super) seconds: f64,
    /// The number of seeds that called the mutated function.
    pub(super) reached_count: u64,
    /// The number of finished seeds whose events differ from the control's.
    pub(super) changed_count: u64,
}

/// The runs without a mutant that fit into the time limit.
pub(super) struct Control {
    runs: Vec<(u64, Run)>,
    seconds_max: f64,
}

impl Control {
    /// Calls `run` with consecutive seeds and the remaining CPU seconds.
    pub(super) fn record(
        mut seed: u64,
        seconds_max: f64,
        run: impl Fn(u64, f64) -> Result<Run>,
    ) -> Result<Self> {
        let mut runs = Vec::new();
        let mut remaining = seconds_max;
        loop {
            let run = run(seed, remaining)?;
            // A process that aborts at once has no measurable CPU time.
            remaining -= run.seconds.max(0.01);
            if remaining <= 0.0 {
                return Ok(Self { runs, seconds_max });
            }
            runs.push((seed, run));
            seed = seed.wrapping_add(1);
        }
    }

    pub(super) fn seed_count(&self) -> usize {
        self.runs.len()
    }

    pub(super) fn failed_seeds(&self) -> Vec<u64> {
        self.runs.iter().filter(|(_, run)| run.failure.is_some()).map(|(seed, _)| *seed).collect()
    }

    /// Calls `run` with the seeds that reach the mutant `id`, until one fails.
    pub(super) fn search(
        &self,
        id: &str,
        run: impl Fn(u64, f64) -> Result<Run>,
    ) -> Result<Outcome> {
        let mut outcome = Outcome::default();
        for (seed, control) in &self.runs {
            if outcome.found.is_some() || outcome.seconds >= self.seconds_max {
                break;
            }
            if control.failure.is_some() || !control.reached.contains(id) {
                outcome.seconds += control.seconds;
                continue;
            }
            let run = run(*seed, self.seconds_max - outcome.seconds)?;
            outcome.seconds += run.seconds;
            outcome.reached_count += 1;
            outcome.changed_count +=
                u64::from(run.trace_hash.is_some() && run.trace_hash != control.trace_hash);
            if outcome.seconds <= self.seconds_max {
                outcome.found = run.failure.map(|failure| (*seed, failure));
            }
        }
        Ok(outcome)
    }
}

/// Runs one seed with the mutant `id`, or with none if `id` is empty.
pub(super) fn run_seed(binary: &Path, id: &str, seed: u64, seconds_max: f64) -> Result<Run> {
    let mut command = Command::new(binary);
    command.env(VARIABLE, id).env(REACH_VARIABLE, "1");
    command.args(["--jobs=1", "--seeds=1", "--stuck-seconds", STUCK_SECONDS]);
    command.args([format!("--from={seed}"), format!("--seconds={}", seconds_max.ceil())]);
    let log = tempfile::NamedTempFile::new()?;
    let mut guard = Guard::logged(&mut command, log.reopen()?)?;
    let failed = |why: &str, seconds| Run { seconds, failure: Some(why.into()), ..Run::default() };
    let mut seconds = 0.0;
    let mut active_at = Instant::now();
    let status = loop {
        std::thread::sleep(POLL_INTERVAL);
        let used = cpu_seconds(guard.pid())?;
        if used > seconds {
            seconds = used;
            active_at = Instant::now();
        }
        if let Some(status) = guard.child.try_wait()? {
            break status;
        }
        if resident_kib(guard.pid()).is_ok_and(|size| size > RESIDENT_KIB_MAX) {
            return Ok(failed("memory limit", seconds));
        }
        if active_at.elapsed() > IDLE_MAX {
            return Ok(failed("deadlock", seconds));
        }
    };
    let log = fs::read_to_string(log)?;
    match (status.code(), status.signal()) {
        (Some(0), _) => parse(&log),
        (Some(STUCK_CODE), _) => Ok(failed("endless loop", seconds)),
        // The simulator catches panics only during events.
        (Some(101), _) | (_, Some(ABORT_SIGNAL)) => Ok(failed("abort", seconds)),
        _ => bail!("seed {seed} with mutant {id:?} exited with {status}: {log}"),
    }
}

fn parse(log: &str) -> Result<Run> {
    let result: Value = serde_json::from_str(log.lines().last().unwrap_or_default())?;
    let reached = log.lines().filter_map(|line| line.strip_prefix(REACH_PREFIX));
    let reached: BTreeSet<_> = reached.map(str::to_owned).collect();
    let failure = result["check"].as_str().map(str::to_owned);
    ensure!(failure.is_some() || !reached.is_empty(), "the run reported no switch: {log}");
    let trace_hash = if result["seeds"] == 1 { result["trace_hash"].as_str() } else { None };
    let seconds = result["seconds"].as_f64().context("'seconds' is missing")?;
    Ok(Run { seconds, failure, trace_hash: trace_hash.map(str::to_owned), reached })
}

#[cfg(test)]
mod tests {
    use super::{Control, Outcome, Run};

    /// Each seed takes a second, odd seeds reach `m`, and seed 1 fails.
    fn control() -> Control {
        let run = |seed, _| {
            let reached = (seed % 2 == 1).then(|| "m".to_owned()).into_iter().collect();
            let failure = (seed == 1).then(|| "recovery".to_owned());
            Ok(Run { seconds: 1.0, failure, trace_hash: None, reached })
        };
        Control::record(0, 5.5, run).unwrap()
    }

    fn search(id: &str, seconds: f64) -> Outcome {
        let fail = |_, _| Ok(Run { seconds, failure: Some("progress".into()), ..Run::default() });
        control().search(id, fail).unwrap()
    }

    #[test]
    fn seed_that_fails_in_the_control_is_charged_but_does_not_count() {
        assert_eq!(control().failed_seeds(), [1]);
        let found = Some((3, "progress".to_owned()));
        let expected = Outcome { found, seconds: 3.5, reached_count: 1, changed_count: 0 };
        assert_eq!(search("m", 0.5), expected);
    }

    #[test]
    fn unreached_mutant_survives_without_a_run() {
        assert_eq!(search("other", 0.5), Outcome { seconds: 5.0, ..Outcome::default() });
    }

    #[test]
    fn failure_after_the_time_limit_does_not_count() {
        assert_eq!(search("m", 3.0).found, None);
    }
}

//! Simulates consecutive seeds until a named check fails, shrinks that run, and prints the result
//! as one line of JSON. `cargo xtask bugs` builds it with the planted bugs.
//!
//! `kvraft sim` is slow to build, because it includes the server, the client and their
//! dependencies. This binary contains little more than the simulator.
//!
//! Invariants:
//! - only the named check counts; other failures are reported separately;
//! - all times are CPU time of the process, so results do not depend on the machine's load;
//! - the program exits with code 3 if a server's `step` function loops forever.

use std::{
    cell::RefCell,
    path::{Path, PathBuf},
    process::ExitCode,
    str::FromStr,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use clap::Parser;
use cpu_time::ProcessTime;
#[cfg(test)]
use kvraft_features_core as _;
use kvraft_sim::{
    Choices, Counter, Report, Rule, Scenario, Shrink as _, page, record_past_violation,
    record_scenario,
    sweep::{Executor, Minimized, Sweep, SweepOptions, Totals, minimize},
};
use serde_json::{Value, json};

/// The allocator of `kvraft`, so that a search takes as long as in `kvraft sim`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The CPU seconds of the process when a run last checked for cancellation.
static POLLED_AT_SECONDS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The location of this thread's last panic.
    static PANIC_LOCATION: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Searches consecutive seeds for a violation of one check.
#[derive(Parser)]
#[command(name = "hunt")]
struct Arguments {
    /// Run this plan instead of searching, and write its page to the --out directory
    #[arg(long, value_name = "FILE", requires = "out")]
    plan: Option<PathBuf>,
    /// Continue the plan's first phase after a violation, to show what its clients observe
    #[arg(long, requires = "plan")]
    play_on: bool,
    /// The first seed
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Maximum number of seeds
    #[arg(long, default_value_t = u64::MAX, hide_default_value = true)]
    seeds: u64,
    /// The name of the check that must fail; `any`; `deterministic`: two runs of a seed must
    /// differ; or `happens:COUNTER`: this coverage counter must stay at zero
    #[arg(long, default_value = "any")]
    check: Goal,
    /// Time limit for the search, in CPU seconds
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Time limit for shrinking the failing run, in CPU seconds; 0 disables shrinking
    #[arg(long, default_value_t = 0)]
    shrink_seconds: u64,
    /// Exit with code 3 if no run makes progress for this many CPU seconds
    #[arg(long, default_value_t = 120)]
    stuck_seconds: u64,
    /// Number of threads
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Write the failing run to this directory, as `run.plan` and `run.html`
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Print progress to stderr
    #[arg(long)]
    progress: bool,
}

/// The condition to search for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    /// This check fails.
    Fails(Rule),
    /// Some check fails.
    FailsAny,
    /// Two runs of one seed differ.
    Differs,
    /// This coverage counter stays at zero.
    Never(Counter),
}

impl FromStr for Goal {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match (text, text.strip_prefix("happens:")) {
            ("any", _) => Ok(Self::FailsAny),
            ("deterministic", _) => Ok(Self::Differs),
            (_, Some(counter)) => {
                let unknown = || format!("unknown coverage counter: {counter}");
                Counter::named(counter).map(Self::Never).ok_or_else(unknown)
            }
            (name, None) => Ok(Self::Fails(Rule::parse_check(name)?)),
        }
    }
}

impl Goal {
    fn is_met_by(self, check: Rule) -> bool {
        self == Self::FailsAny || self == Self::Fails(check)
    }

    /// Returns whether the totals over all simulated seeds meet the goal, and a description of the
    /// evidence.
    fn evaluate(self, totals: &Totals) -> (bool, String) {
        if let Self::Never(counter) = self {
            let count = totals.counts[counter];
            return (count == 0, format!("{counter}: {count} times in {} seeds", totals.seeds));
        }
        let violation = totals.failures.first().and_then(|report| report.violation.as_ref());
        match (violation, totals.differing.first()) {
            (Some(violation), _) => (true, violation.to_string()),
            (None, Some((seed, _))) => (true, format!("two runs of seed {seed} differ")),
            (None, None) => (false, String::new()),
        }
    }
}

/// Worker threads that are cancelled after a limit of CPU time.
struct Threads {
    count: usize,
    started: ProcessTime,
    seconds_max: u64,
}

impl Executor for Threads {
    fn run_workers(&self, work: &(dyn Fn() + Sync)) {
        std::thread::scope(|scope| (0..self.count.max(1)).for_each(|_| drop(scope.spawn(work))));
    }

    fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    fn is_cancelled(&self) -> bool {
        POLLED_AT_SECONDS.store(cpu_seconds(), Ordering::Relaxed);
        self.elapsed().as_secs() >= self.seconds_max
    }

    fn panic_location(&self) -> Option<String> {
        PANIC_LOCATION.with_borrow(Clone::clone)
    }
}

impl Arguments {
    fn threads(&self, seconds_max: u64) -> Threads {
        Threads { count: self.jobs, started: ProcessTime::now(), seconds_max }
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    exit_when_stuck(arguments.stuck_seconds);
    match hunt(&arguments) {
        Ok(line) => {
            println!("{line}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn cpu_seconds() -> u64 {
    ProcessTime::now().as_duration().as_secs()
}

/// Starts a thread that exits the process once the runs no longer check for cancellation, which
/// they do only between events.
fn exit_when_stuck(seconds_max: u64) {
    std::thread::spawn(move || {
        let polled_at = || POLLED_AT_SECONDS.load(Ordering::Relaxed);
        while cpu_seconds().saturating_sub(polled_at()) < seconds_max {
            std::thread::sleep(Duration::from_secs(1));
        }
        eprintln!("error: a run has been stuck in one event for {seconds_max} CPU seconds");
        std::process::exit(3);
    });
}

/// Runs the search or replay, and returns the result as JSON.
fn hunt(arguments: &Arguments) -> Result<Value, String> {
    // Silence panic messages. The simulator catches a panic inside a run and reports it as a
    // failure.
    std::panic::set_hook(Box::new(|it| PANIC_LOCATION.set(it.location().map(ToString::to_string))));
    if let (Some(plan), Some(folder)) = (&arguments.plan, &arguments.out) {
        return replay(plan, folder, arguments.play_on);
    }
    let goal = arguments.check;
    let options = SweepOptions {
        first_seed: arguments.from,
        seed_step: 1,
        seed_count: arguments.seeds,
        choices: Choices::default(),
        timeout: Duration::MAX,
        repeat_one_in: (goal == Goal::Differs).then_some(1),
        is_failure: &|check| goal.is_met_by(check),
        failure_count_max: 1,
    };
    let threads = arguments.threads(arguments.seconds);
    let run_count = AtomicU64::new(0);
    let sweep = Sweep::new(options, &threads);
    sweep.run(&|_| {
        let count = run_count.fetch_add(1, Ordering::Relaxed) + 1;
        if arguments.progress && count.is_power_of_two() {
            eprintln!("  {count} runs");
        }
    });
    let totals = sweep.totals();
    let seconds = threads.elapsed().as_secs_f64();
    let (is_found, detail) = goal.evaluate(&totals);
    if arguments.progress && is_found {
        eprintln!("  {} in run {}", detail.lines().next().unwrap_or(""), totals.seeds);
    }
    let found = totals.failures.first();
    let shrunk = found.and_then(|report| shrink(arguments, report));
    let shrink_seconds = threads.elapsed().as_secs_f64() - seconds;
    let smallest = shrunk.as_ref().map(|shrunk| &shrunk.scenario);
    let whole = found.map(|report| &report.scenario);
    if let (Some(folder), Some(run)) = (&arguments.out, smallest.or(whole)) {
        write(folder, run, false)?;
    }
    let mut others = totals.violations.clone();
    others.retain(|name, _| !Rule::parse_check(name).is_ok_and(|check| goal.is_met_by(check)));
    Ok(json!({
        "seeds": totals.seeds,
        "seconds": seconds,
        "found": whole.map(|scenario| scenario.seed),
        "is_found": is_found,
        "check": found.and_then(|report| Some(report.violation.as_ref()?.check.name())),
        "detail": detail,
        "others": others,
        "trace_hash": format!("{:016x}", totals.trace_hash),
        "shrunk": shrunk.map(|Minimized { scenario, is_minimal, tried_count, .. }| json!({
            "items": scenario.item_count(),
            "items_before": whole.map(Scenario::item_count),
            "lines": scenario.to_string().lines().count(),
            "runs": tried_count,
            "seconds": shrink_seconds,
            "is_minimal": is_minimal,
            "plan": scenario.to_string(),
        })),
    }))
}

/// Simulates the run in the file `plan`, and writes its HTML report to `folder`.
fn replay(plan: &Path, folder: &Path, plays_on: bool) -> Result<Value, String> {
    let wrong = |error: &dyn std::fmt::Display| format!("{}: {error}", plan.display());
    let text = std::fs::read_to_string(plan).map_err(|error| wrong(&error))?;
    let scenario: Scenario = text.parse().map_err(|error| wrong(&error))?;
    let check = write(folder, &scenario, plays_on)?;
    Ok(json!({ "check": check }))
}

fn shrink(arguments: &Arguments, report: &Report) -> Option<Minimized> {
    if arguments.shrink_seconds == 0 {
        return None;
    }
    let mut printed = None;
    minimize(report, &arguments.threads(arguments.shrink_seconds), |smallest, _| {
        let left = smallest.item_count();
        if arguments.progress && printed.replace(left) != Some(left) {
            eprintln!("  shrunk to {left} requests and faults");
        }
    })
}

/// Writes a simulator run to `folder` as `run.plan` and `run.html`. Returns the name of the first
/// check that the run violates, if any.
fn write(folder: &Path, run: &Scenario, plays_on: bool) -> Result<Option<String>, String> {
    let wrong = |error: std::io::Error| format!("cannot write into {}: {error}", folder.display());
    std::fs::create_dir_all(folder).map_err(wrong)?;
    let plan = folder.join("run.plan");
    std::fs::write(&plan, run.to_string()).map_err(wrong)?;
    let recorded =
        if plays_on { record_past_violation(run) } else { record_scenario(run.clone()).1 };
    let mut recorded = recorded.ok_or(
        "the simulated cluster could not be set up, so there is no run to write to run.html",
    )?;
    recorded.command = format!("kvraft sim --plan {}", plan.display());
    std::fs::write(folder.join("run.html"), page(&[&recorded])).map_err(wrong)?;
    Ok(recorded.violations.first().map(|violation| violation.check.to_string()))
}

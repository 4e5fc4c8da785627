//! The process of a run: starts the kernel, and runs the workload on it.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result};
use kvraft_chaos::Plan;
use rustix::{
    process::{Signal, getpid, set_parent_process_death_signal},
    thread::gettid,
};

use super::{
    BACKTRACE_FILE, NAME_VARIABLE, NOT_DETERMINISTIC, OUTCOME_FILE, Outcome, PLAN_FILE, TRACE_FILE,
    effects::Allowance, files, logs, panics, workloads,
};
use crate::{
    cluster::{ProgramResult, exit_code},
    kernel::{self, Exit},
    settings::Settings,
};

/// The time for which Linux may still list a thread that has been joined.
const THREAD_END_TIME: Duration = Duration::from_secs(1);

/// Runs the plan in `directory`, writes the outcome there, and ends the real process.
pub(crate) fn main(settings: Settings, directory: PathBuf) -> ! {
    kernel::exit_real_process(match simulate(settings, directory) {
        Ok(exit) => i32::from(exit != Exit::Code(0)),
        Err(error) => exit_code(Err(error.into())),
    })
}

fn simulate(settings: Settings, directory: PathBuf) -> Result<Exit> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    // The files of killed processes stay open.
    kvraft_server::raise_open_files_limit();
    kvraft_server::set_exit_hook(|code| kernel::exit(Exit::Code(code)));
    logs::install();

    let plan: Plan = fs::read_to_string(directory.join(PLAN_FILE))?.parse()?;
    let files = files(&directory, plan.seed);
    panics::install(&settings.allowed_panics, files.join(BACKTRACE_FILE));
    let trace = File::create(files.join(TRACE_FILE))?;
    let name = env::var(NAME_VARIABLE)?;
    if let Some(thread) = find_other_thread()? {
        let report = format!(
            "the thread \"{thread}\" was started before the simulation, so it runs in real time; \
             start threads and runtimes inside the program, and use a plain `#[test]`\n\n"
        );
        save(&Outcome::aborted(NOT_DETERMINISTIC, report), &directory)?;
        return Ok(Exit::Code(0));
    }
    kernel::run(plan.seed, &name, trace, move || exit_code(run_root(settings, &plan, &directory)))
}

fn run_root(settings: Settings, plan: &Plan, directory: &Path) -> ProgramResult {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(workloads::run(settings, plan, directory));
    runtime.shutdown_background();
    let mut outcome = outcome?;
    outcome.effects.used.extend(panics::occurred().map(Allowance::Panic));
    report_busy_loop(&mut outcome);
    Ok(save(&outcome, directory)?)
}

/// Reports a loop that was cut short before it reached the watchdog's limit.
fn report_busy_loop(outcome: &mut Outcome) {
    let Some(description) = kernel::find_busy_loop() else { return };
    if outcome.failures.first().is_some_and(|name| name == "command-timed-out") {
        outcome.report = format!("{description}\n\n{}", outcome.report);
        // Each run that repeats or shrinks the plan would spin for as long again.
        outcome.is_aborted = true;
    }
    outcome.effects.warnings.insert(description);
}

fn save(outcome: &Outcome, directory: &Path) -> Result<()> {
    Ok(fs::write(directory.join(OUTCOME_FILE), serde_json::to_vec(outcome)?)?)
}

/// Returns the name of a thread other than this one and the main thread of the test harness.
fn find_other_thread() -> Result<Option<String>> {
    let known = [getpid(), gettid()].map(|id| id.as_raw_nonzero().to_string());
    for entry in fs::read_dir("/proc/self/task").context("cannot list the threads in /proc")? {
        let path = entry?.path();
        if known.iter().any(|id| path.ends_with(id)) {
            continue;
        }
        thread::sleep(THREAD_END_TIME);
        if let Ok(name) = fs::read_to_string(path.join("comm")) {
            return Ok(Some(name.trim_end().to_owned()));
        }
    }
    Ok(None)
}

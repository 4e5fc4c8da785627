//! The first simulated process, which runs the workload and judges it.

use std::{
    cmp::Reverse,
    env, fs,
    io::Write as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::Result;
use kvraft_chaos::{Ending, Plan, Report, Verdict, Violation};
use kvraft_launcher::Log;
use kvraft_sim::Rule;
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout},
};

use super::{
    Outcome, PAGE_FILE, REPLAY_VARIABLE, advice,
    effects::Effects,
    files,
    host::{PROGRAM_NAME, SimulatedHost},
};
use crate::{
    cluster::{Servers, exit_code},
    kernel::{self, Exit},
    settings::{EmbeddingProgram, Settings, Workload},
};

pub(super) async fn run(settings: Settings, plan: &Plan, directory: &Path) -> Result<Outcome> {
    let Settings { mut options, workload, check, server_settings, is_strict, worker_count, .. } =
        settings;
    let files = files(directory, plan.seed);
    let program = match workload {
        Workload::BuiltIn => None,
        Workload::Program(program) => Some(program),
        Workload::Embedding(program) => {
            return run_without_cluster(program, options.timeout, &files).await;
        }
    };
    // The host calls functions, so these words only mark their presence.
    if program.is_some() {
        options.command = vec!["program".into()];
    }
    if check.is_some() {
        options.check = Some("check".to_owned());
    }
    options.out = Some(directory.to_owned());
    let servers = Arc::new(Servers::new(directory.join("cluster"), server_settings)?);
    let host =
        Arc::new(SimulatedHost { servers: Arc::clone(&servers), program, check, worker_count });
    let mut report = kvraft_chaos::run_on(host, &options, plan).await?;
    add_observations(&mut report, &servers);
    let mut outcome = summarize(&report, is_strict);
    outcome.effects = Effects::of(&report, &options);
    // Only the summary of a pass shows the coverage. It remains in `report.json`.
    report.coverage.clear();
    let replay = replay_command()?;
    if !outcome.failures.is_empty() {
        fs::write(files.join(PAGE_FILE), report.page(&replay))?;
    }
    outcome.report = advice::render(report, &replay);
    Ok(outcome)
}

async fn run_without_cluster(
    program: EmbeddingProgram,
    time_max: Duration,
    files: &Path,
) -> Result<Outcome> {
    let started = Instant::now();
    let mut log = Log::new(files.join("command.log"));
    let mut file = log.open()?;
    // The trace has each line too, and reports a full disk.
    let output = Box::new(move |_, line: &str| drop(file.write_all(line.as_bytes())));
    let has_returned = Arc::new(AtomicBool::new(false));
    let shared = Arc::clone(&has_returned);
    let pid = kernel::spawn(PROGRAM_NAME, output, move || {
        let result = program();
        shared.store(true, Ordering::Relaxed);
        exit_code(result)
    })?;
    let exit = timeout(time_max, spawn_blocking(move || kernel::wait(pid))).await;
    let mut outcome = Outcome { virtual_time: started.elapsed(), ..Outcome::default() };
    let failure = match exit.ok().transpose()? {
        Some(Exit::Code(0)) if has_returned.load(Ordering::Relaxed) => return Ok(outcome),
        // A removed server exits with 0, which would skip the program's remaining assertions.
        Some(Exit::Code(0)) => "command-exited-early",
        Some(Exit::Code(_) | Exit::Killed) => "command-failed",
        Some(Exit::Panicked) => "command-panicked",
        None => "command-timed-out",
    };
    outcome.failures.push(failure.to_owned());
    let replay = replay_command()?;
    outcome.report = format!("the output ends with:\n{}\n\nrepeat: {replay}\n", log.tail());
    Ok(outcome)
}

/// Adds the observations that `kvraft_chaos` does not make itself.
fn add_observations(report: &mut Report, servers: &Servers) {
    report.has_virtual_time = true;
    for failure in servers.added_failures() {
        report.violations.push(Violation::new(Rule::NoPanic, failure));
    }
    // A service can still panic during the final repair.
    if let Some(command) = &mut report.command
        && let Some((_, Exit::Panicked)) = kernel::find_failed(PROGRAM_NAME)
    {
        command.ending = Ending::Panicked;
    }
    for role in servers.roles.lock().iter() {
        let at = role.at.saturating_sub(report.startup);
        report.add_role(at, role.server, role.term, role.is_leader);
    }
    for note in &mut report.notes {
        *note = advice::translate_note(note);
    }
}

/// The command that the report offers. Its length differs in a replay, so reading it before the
/// run would shift the addresses of later allocations.
fn replay_command() -> Result<String> {
    Ok(env::var(REPLAY_VARIABLE)?)
}

fn summarize(report: &Report, is_strict: bool) -> Outcome {
    let mut outcome = Outcome {
        fault_count: report.faults.len(),
        virtual_time: report.startup + report.elapsed,
        ..Outcome::default()
    };
    let mut failures: Vec<_> = report.failures().collect();
    failures.sort_by_key(|(verdict, _)| Reverse(*verdict));
    for (verdict, name) in failures {
        if verdict == Verdict::Suspicious && !is_strict {
            outcome.suspicions.push(name.to_owned());
        } else {
            outcome.failures.push(name.to_owned());
        }
    }
    outcome
}

//! The first simulated process, which runs the workload and judges it.

use std::{
    cmp::Reverse,
    fs,
    io::Write as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::Result;
use kvraft_chaos::{Ending, Plan, Report, Verdict, Violation, text};
use kvraft_launcher::Log;
use kvraft_sim::Check;
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout},
};

use super::{
    Outcome, PAGE_FILE, files,
    host::{PROGRAM_PREFIX, SimulatedHost},
};
use crate::{
    cluster::{Servers, exit_code},
    kernel::{self, Exit},
    settings::{EmbeddingProgram, Settings, Workload},
};

/// Runs the workload. `replay` is the command that the report offers.
pub(super) async fn run(
    settings: Settings,
    plan: &Plan,
    directory: &Path,
    replay: &str,
) -> Result<Outcome> {
    let Settings { mut options, workload, check, server_settings, is_strict, .. } = settings;
    let files = files(directory, plan.seed);
    let program = match workload {
        Workload::BuiltIn => None,
        Workload::Program(program) => Some(program),
        Workload::Embedding(program) => {
            return run_without_cluster(program, options.timeout, &files, replay).await;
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
    let host = Arc::new(SimulatedHost { servers: Arc::clone(&servers), program, check });
    let mut report = kvraft_chaos::run_on(host, &options, plan).await?;
    add_observations(&mut report, &servers);
    let outcome = summarize(&report, replay, is_strict);
    if !outcome.failures.is_empty() {
        fs::write(files.join(PAGE_FILE), report.page(replay))?;
    }
    Ok(outcome)
}

async fn run_without_cluster(
    program: EmbeddingProgram,
    time_max: Duration,
    files: &Path,
    replay: &str,
) -> Result<Outcome> {
    let started = Instant::now();
    let mut log = Log::new(files.join("command.log"));
    let mut file = log.open()?;
    // The trace has each line too, and reports a full disk.
    let output = Box::new(move |_, line: &str| drop(file.write_all(line.as_bytes())));
    let has_returned = Arc::new(AtomicBool::new(false));
    let shared = Arc::clone(&has_returned);
    let pid = kernel::spawn("program", output, move || {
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
    outcome.report = format!("the output ends with:\n{}\n\nrepeat: {replay}\n", log.tail());
    Ok(outcome)
}

/// Adds the observations that `kvraft_chaos` does not make itself.
fn add_observations(report: &mut Report, servers: &Servers) {
    report.has_virtual_time = true;
    for failure in servers.added_failures() {
        report.violations.push(Violation::new(Check::NoPanic, failure));
    }
    // A service can still panic during the final repair.
    if let Some(command) = &mut report.command
        && kernel::has_panicked(PROGRAM_PREFIX)
    {
        command.ending = Ending::Panicked;
    }
    for role in servers.roles.lock().iter() {
        let at = role.at.saturating_sub(report.startup);
        report.add_role(at, role.server, role.term, role.is_leader);
    }
    // The table's advice names flags of `kvraft chaos`. It remains in `report.json`.
    report.coverage.clear();
}

/// The report of `kvraft chaos`, with advice that names methods instead of flags.
fn render(report: &Report, replay: &str) -> String {
    let text = text::heading(&report.plan, &report.server_program) + &text::text(report, replay);
    let Some(command) = &report.command else { return text };
    let advice = match command.ending {
        _ if !command.has_connected => "; it sent no request to `cluster.endpoints()`",
        Ending::TimedOut => "; raise `timeout`, or stop a service with `stop_after`",
        _ => "",
    };
    text.replacen(&command.to_string(), &format!("the program {}{advice}", command.ending), 1)
}

fn summarize(report: &Report, replay: &str, is_strict: bool) -> Outcome {
    let mut outcome = Outcome {
        report: render(report, replay),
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

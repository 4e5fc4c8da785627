//! The process of a run: starts the kernel, and runs `kvraft_chaos` on it.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    cmp::Reverse,
    env,
    fs::{self, File},
    io, panic,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Result;
use kvraft_chaos::{Plan, Report, Verdict, Violation, text};
use kvraft_sim::Check;
use rustix::process::{Signal, set_parent_process_death_signal};

use super::{
    OUTCOME_FILE, Outcome, PAGE_FILE, PLAN_FILE, REPLAY_VARIABLE, TRACE_FILE, files,
    host::SimulatedHost,
};
use crate::{
    cluster::{Servers, exit_code},
    kernel::{self, Exit},
    settings::Settings,
};

/// The server writes some pings directly, and `h2` warns about their acknowledgements.
const LOG_FILTER: &str = "info,h2::proto::ping_pong=off";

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
    set_panic_hook();
    let logs = tracing_subscriber::fmt().with_env_filter(LOG_FILTER).with_writer(io::stderr);
    // An error means that the test has set its own subscriber, which then receives the events.
    drop(logs.with_ansi(false).with_target(false).try_init());

    let plan: Plan = fs::read_to_string(directory.join(PLAN_FILE))?.parse()?;
    let trace = File::create(files(&directory, plan.seed).join(TRACE_FILE))?;
    let name = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
    kernel::run(plan.seed, &name, trace, move || {
        exit_code(run_chaos(settings, &plan, &directory).map_err(Into::into))
    })
}

/// Makes a panic on any thread or task end its simulated process.
fn set_panic_hook() {
    panic::set_hook(Box::new(|panic| {
        // The default hook would print the thread's real id, which differs between runs.
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            eprintln!("{backtrace}");
        }
        eprintln!("{panic}");
        if kernel::is_simulated() && !kvraft_server::is_panic_contained() {
            kernel::exit(Exit::Panicked);
        }
    }));
}

fn run_chaos(settings: Settings, plan: &Plan, directory: &Path) -> Result<()> {
    let Settings { mut options, program, check, server_settings, is_strict, .. } = settings;
    // The host calls functions, so these words only mark their presence.
    options.command = program.iter().map(|_| "program".into()).collect();
    options.check = check.as_ref().map(|_| "check".to_owned());
    options.out = Some(directory.to_owned());
    let servers = Arc::new(Servers::new(directory.join("cluster"), server_settings)?);
    let host = Arc::new(SimulatedHost { servers: Arc::clone(&servers), program, check });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let report = runtime.block_on(kvraft_chaos::run_on(host, &options, plan));
    runtime.shutdown_background();

    let mut report = report?;
    complete(&mut report, &servers);
    let replay = env::var(REPLAY_VARIABLE)?;
    let outcome = summarize(&report, &replay, is_strict);
    if !outcome.failures.is_empty() {
        fs::write(files(directory, plan.seed).join(PAGE_FILE), report.page(&replay))?;
    }
    Ok(fs::write(directory.join(OUTCOME_FILE), serde_json::to_vec(&outcome)?)?)
}

/// Adds the observations that `kvraft_chaos` does not make itself.
fn complete(report: &mut Report, servers: &Servers) {
    report.has_virtual_time = true;
    for failure in servers.added_failures() {
        report.violations.push(Violation::new(Check::NoPanic, failure));
    }
    for role in servers.roles.lock().iter() {
        let at = role.at.saturating_sub(report.startup);
        report.add_role(at, role.server, role.term, role.is_leader);
    }
    // The table's advice names flags of `kvraft chaos`. It remains in `report.json`.
    report.coverage.clear();
}

fn summarize(report: &Report, replay: &str, is_strict: bool) -> Outcome {
    let mut outcome = Outcome {
        report: text::heading(&report.plan, &report.server_program) + &text::text(report, replay),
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

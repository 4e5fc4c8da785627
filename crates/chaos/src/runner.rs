//! One run: starts a cluster, injects the plan's faults during a workload, and cleans up.

use std::{fmt, fs, path::Path, sync::Arc};

use anyhow::{Context as _, Result, ensure};
use kvraft_input::write_private;
use kvraft_sim::{Fault, Rule};
use tokio::time::Instant;

use crate::{
    cluster::{Cluster, links::Route, program::Tuning},
    host::{Host, native::NativeHost},
    options::{Interrupted, Options},
    plan::Plan,
    report::{Report, Violation},
    workloads::{builtin, trial},
};

/// The context of an error in starting the cluster. On a busy machine, a new attempt may succeed.
#[derive(Clone, Copy, Debug)]
pub struct NotStarted;

impl fmt::Display for NotStarted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the cluster did not start")
    }
}

/// Runs a plan on a new cluster.
///
/// # Errors
/// If the cluster or the command cannot be started, or the run is [`Interrupted`]. A failed command
/// or check is not an error, but part of the report.
pub async fn run(options: &Options, plan: &Plan) -> Result<Report> {
    run_on(Arc::new(NativeHost::new().context(NotStarted)?), options, plan).await
}

/// Like [`run`], with the processes of `host`.
///
/// # Errors
/// As [`run`].
pub async fn run_on(host: Arc<dyn Host>, options: &Options, plan: &Plan) -> Result<Report> {
    let is_built_in = options.command.is_empty();
    let has_request_proxy = !is_built_in && options.inspects_requests;
    ensure!(
        has_request_proxy || plan.requests.is_empty(),
        "the plan's `on` lines need a command after `--`"
    );
    if let Some(fault) = plan.requests.iter().find(|fault| fault.effect.targets_program()) {
        ensure!(
            host.kernel().is_some(),
            "`{fault}` needs virtual time; see docs/guides/rust-tests.md"
        );
    }
    let tuning = Tuning {
        has_volatile_disk: plan.faults.iter().any(|timed| matches!(timed.fault, Fault::Crash(_))),
        has_short_log: is_built_in,
    };
    let started = Instant::now();
    let start = Cluster::start(
        host,
        &options.program,
        options.first_port,
        plan.server_count,
        tuning,
        has_request_proxy,
    );
    let (cluster, routes) =
        options.cancel.run_until_cancelled(start).await.ok_or(Interrupted)?.context(NotStarted)?;
    let cluster = Arc::new(cluster);
    let mut report = Report::new(plan, &options.program, started.elapsed());
    let outcome = tokio::select! {
        outcome = drive(options, &cluster, routes, &mut report) => outcome,
        never = cluster.record_roles(), if options.records_roles => match never {},
    };
    let crashes = cluster.crashes().into_iter().map(|text| Violation::new(Rule::NoPanic, text));
    report.violations.splice(..0, crashes);
    report.finish(cluster.timeline());
    let outcome = outcome.and_then(|()| match &options.out {
        Some(out) if report.failure().is_some() => save(&report, &cluster, out),
        _ => Ok(()),
    });
    cluster.stop().await;
    outcome.map(|()| report)
}

async fn drive(
    options: &Options,
    cluster: &Arc<Cluster>,
    routes: Vec<Route>,
    report: &mut Report,
) -> Result<()> {
    if options.command.is_empty() {
        let test = builtin::run(cluster, !options.program.is_etcd(), report);
        return options.cancel.run_until_cancelled(test).await.ok_or(Interrupted)?;
    }
    trial::run(options, cluster, routes, report).await
}

fn save(report: &Report, cluster: &Cluster, out: &Path) -> Result<()> {
    let directory = out.join(format!("seed-{}", report.plan.seed));
    let write = || {
        fs::create_dir_all(&directory)?;
        for log in cluster.logs() {
            fs::copy(&log, directory.join(log.file_name().unwrap_or_default()))?;
        }
        match &report.command {
            Some(command) if command.output.is_empty() => {}
            Some(command) => write_private(&directory.join("command.log"), &command.output)?,
            None => fs::write(directory.join("history.jsonl"), report.history.to_jsonl())?,
        }
        if !report.requests.is_empty() {
            let lines: String = report.requests.iter().map(|it| format!("{it}\n")).collect();
            write_private(&directory.join("requests.log"), lines)?;
        }
        write_private(&directory.join("report.json"), serde_json::to_vec_pretty(report)?)?;
        fs::write(directory.join("run.plan"), report.plan.to_string())
    };
    write().with_context(|| format!("cannot write to {}", directory.display()))
}

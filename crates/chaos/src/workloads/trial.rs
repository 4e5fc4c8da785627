//! Runs a user's command under the plan's faults, and then the user's check.

use std::{future::pending, sync::Arc, time::Duration};

use anyhow::Result;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    cluster::{Cluster, links::Route},
    command::{CheckReport, CommandOutput, CommandReport, Ending, Tail, environment::Environment},
    findings::{Coverage, RECOVERY_TIME, log::LogEnd},
    options::{Interrupted, Options},
    plan::Plan,
    proxy::RequestProxy,
    report::{CUT_SHORT_NOTE, Report},
    workloads::{inject_timed, supervisor::Replicas},
};

const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(5);
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A poll judges the whole log, and blocks the proxy meanwhile. The pause after a poll is at least
/// this many times as long as the poll.
const SETTLE_PAUSE_FACTOR: u32 = 10;

/// The longest time that the user's check may wait for the faults to end, and that it may run.
const CHECK_TIME_MAX: Duration = Duration::from_secs(120);

struct Trial<'a> {
    options: &'a Options,
    cluster: &'a Cluster,
    proxy: Option<RequestProxy>,
}

pub(crate) async fn run(
    options: &Options,
    cluster: &Arc<Cluster>,
    routes: Vec<Route>,
    report: &mut Report,
) -> Result<()> {
    let mut trial = Trial { options, cluster, proxy: None };
    if !routes.is_empty() {
        let deadline = expiry_deadline(options, cluster);
        let cluster = Arc::clone(cluster);
        let faults = &report.plan.requests;
        let proxy =
            RequestProxy::start(routes, cluster, faults, &options.requests, deadline).await?;
        trial.proxy = Some(proxy);
    }
    let mut replicas = Replicas::start(options, cluster)?;
    let ending = options.cancel.run_until_cancelled(trial.observe(&mut replicas, report)).await;
    let (restart_count, notes) = replicas.restarts();
    let output = replicas.stop().await;
    let ending = ending.ok_or(Interrupted)??;
    let has_connected = trial.has_connected();
    report.notes.extend(notes);
    report.command = Some(CommandReport { ending, has_connected, restart_count, output });
    Ok(())
}

/// The time until which faults may wait for long leases to expire, instead of revoking them.
///
/// Waiting is cheap in virtual time, but most of the run must remain for the program's reaction.
/// Only a service's run has a known length.
fn expiry_deadline(options: &Options, cluster: &Cluster) -> Instant {
    let run_time = match options.stop_after {
        _ if cluster.host().kernel().is_none() => Duration::ZERO,
        _ if options.runs_until_judged => options.timeout,
        time => time.unwrap_or_default(),
    };
    let now = Instant::now();
    now.checked_add(run_time / 3).unwrap_or(now)
}

impl Trial<'_> {
    fn has_connected(&self) -> bool {
        match &self.proxy {
            Some(proxy) => proxy.request_count() > 0,
            None => self.cluster.client_connection_count() > 0,
        }
    }

    /// Waits until the command ends or must be stopped, and judges it.
    async fn observe(&self, replicas: &mut Replicas<'_>, report: &mut Report) -> Result<Ending> {
        let options = self.options;
        let mut exit = Box::pin(replicas.wait());
        let mut has_timed_out = false;
        let time_max = options.timeout.saturating_add(report.plan.program_pause_time());
        let mut ending = tokio::select! {
            ending = &mut exit => ending?,
            ending = self.supervise(&report.plan) => ending?,
            () = sleep(time_max) => match options.runs_until_judged && self.has_connected() {
                true => {
                    has_timed_out = true;
                    Ending::Stopped
                }
                false => Ending::TimedOut,
            },
        };
        if self.has_connected() && (self.proxy.is_some() || options.check.is_some()) {
            self.cluster.set_cut_off(None);
            self.cluster.repair().await?;
        }
        if let Some(script) = &options.check
            && self.has_connected()
        {
            // A service keeps running, and being restarted, during the check.
            let mut check = Box::pin(self.check(script, ending == Ending::Stopped));
            report.check = Some(tokio::select! {
                checked = &mut check => checked?,
                exited = &mut exit, if ending == Ending::Stopped => {
                    ending = exited?;
                    check.await?
                }
            });
        }
        let end = match ending {
            _ if report.check.as_ref().is_some_and(|check| !check.has_passed) => LogEnd::Failed,
            Ending::Exited { code: 0 } => LogEnd::Succeeded,
            Ending::Stopped | Ending::TimedOut => LogEnd::Interrupted,
            Ending::Exited { .. } | Ending::Signaled { .. } | Ending::Panicked => LogEnd::Failed,
        };
        match &self.proxy {
            Some(proxy) => proxy.finish(end, &options.requests.waivers, report).await,
            None => {
                report.coverage = Coverage::uninspected();
                report.omission = Some("with --faults none, no requests are recorded".to_owned());
            }
        }
        if has_timed_out {
            report.notes.push(CUT_SHORT_NOTE.to_owned());
            report.coverage.iter_mut().for_each(Coverage::suggest_longer_timeout);
        }
        Ok(ending)
    }

    /// Injects the timed faults, and returns when the command must be stopped. The plan starts at
    /// the first request, because a command such as `go test` first compiles for an unknown time.
    async fn supervise(&self, plan: &Plan) -> Result<Ending> {
        let options = self.options;
        let started = Instant::now();
        while !self.has_connected() {
            if started.elapsed() > options.connect_timeout {
                return Ok(Ending::TimedOut);
            }
            sleep(CONNECT_POLL_INTERVAL).await;
        }
        let stop = async {
            match options.stop_after {
                Some(time) => sleep(time).await,
                None if options.runs_until_judged => sleep(plan.duration).await,
                None => pending().await,
            }
            if !options.runs_until_judged {
                return;
            }
            let Some(proxy) = &self.proxy else { return };
            let mut polled_at = Instant::now();
            while !proxy.is_settled() {
                sleep(SETTLE_POLL_INTERVAL.max(polled_at.elapsed() * SETTLE_PAUSE_FACTOR)).await;
                polled_at = Instant::now();
            }
        };
        tokio::select! {
            Err(error) = inject_timed(plan, self.cluster) => Err(error),
            () = stop => Ok(Ending::Stopped),
        }
    }

    /// Runs the user's check once the faults have ended, and a service has had time to recover.
    async fn check(&self, script: &str, is_running: bool) -> Result<CheckReport> {
        let recovered = async {
            let Some(proxy) = &self.proxy else { return };
            proxy.disarm();
            while is_running && !proxy.is_calm_for(RECOVERY_TIME) {
                sleep(SETTLE_POLL_INTERVAL).await;
            }
        };
        timeout(CHECK_TIME_MAX, recovered).await.ok();
        self.cluster.wait_until_ready().await?;
        // The check's requests bypass the proxies, so they are not taken for the program's.
        let endpoints = &self.cluster.direct_addresses();
        let directory = self.cluster.scratch_directory();
        let words = ["sh", "-c", script].map(Into::into);
        let environment = Environment { endpoints, directory, replica: 0, is_replicated: false };
        let output = Tail::default();
        let mut command = self.cluster.host().start_command(
            &words,
            environment,
            CommandOutput::Capture,
            &output,
        )?;
        let ending = timeout(CHECK_TIME_MAX, command.wait()).await.unwrap_or(Ok(Ending::TimedOut));
        command.stop().await;
        let ending = ending?;
        let output = output.text();
        Ok(CheckReport { ending, has_passed: ending == Ending::Exited { code: 0 }, output })
    }
}

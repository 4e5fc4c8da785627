//! Shrinks a failing fault plan to a smaller one, using the simulator's shrinking algorithm.
//!
//! Runs of real processes are not deterministic, so a candidate is run several times before it
//! counts as passing. The result has failed at least once, but need not be minimal.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures::{StreamExt as _, stream};
use kvraft_sim::{Judged, Shrink, Shrunk};
use tokio::runtime::Handle;

use crate::{
    command::CommandOutput,
    options::Options,
    plan::Plan,
    report::{Report, Verdict},
    runner::run,
};

/// The number of runs that a smaller plan must pass before it is considered not to fail.
const ATTEMPT_COUNT: usize = 2;

impl Shrink for Plan {
    fn item_count(&self) -> usize {
        self.fault_count()
    }

    fn without(&self, first: usize, end: usize) -> Self {
        let mut plan = self.clone();
        let mut is_kept = (0..).map(|index| !(first..end).contains(&index));
        plan.faults.retain(|_| is_kept.next() == Some(true));
        plan.requests.retain(|_| is_kept.next() == Some(true));
        plan
    }

    fn simpler(&self) -> Vec<(String, Self)> {
        let duration = self.duration_needed();
        let shorter = ("shorter".to_owned(), Self { duration, ..self.clone() });
        Vec::from_iter((duration < self.duration).then_some(shorter))
    }
}

/// Searches for a smaller plan with the same failure as `report`. Starts no run after `budget`, and
/// runs at most `jobs` clusters at once. Calls `on_progress` with each smaller plan.
///
/// # Errors
/// If the report is clean, or a run cannot be started. An interruption only ends the search.
pub async fn shrink(
    options: &Options,
    report: &Report,
    jobs: usize,
    budget: Duration,
    mut on_progress: impl FnMut(&Plan) + Send + 'static,
) -> Result<Shrunk<Plan>> {
    let failure = report.failure().context("a clean run cannot be shrunk")?;
    let output = CommandOutput::Capture;
    let options = Options { output, records_roles: false, out: None, ..options.clone() };
    let plan = report.plan.clone();
    let runtime = Handle::current();
    let started = Instant::now();
    let search = tokio::task::spawn_blocking(move || {
        let mut error = None;
        let judge = |candidates: &[Plan]| {
            for (index, plan) in candidates.iter().enumerate() {
                if started.elapsed() > budget {
                    return Judged::Stop;
                }
                match runtime.block_on(reproduces(&options, plan, failure, jobs)) {
                    Ok(true) => return Judged::Fails(index, plan.clone()),
                    Ok(false) => {}
                    Err(_) if options.cancel.is_cancelled() => return Judged::Stop,
                    Err(cause) => {
                        error = Some(cause);
                        return Judged::Stop;
                    }
                }
            }
            Judged::NoneFails
        };
        let shrunk = kvraft_sim::shrink(plan, judge, |step| on_progress(step.smallest));
        error.map_or(Ok(shrunk), Err)
    });
    search.await?
}

async fn reproduces(
    options: &Options,
    plan: &Plan,
    failure: (Verdict, &'static str),
    jobs: usize,
) -> Result<bool> {
    let attempts = stream::iter(0..ATTEMPT_COUNT.max(jobs));
    let mut reports = attempts.map(|_| run(options, plan)).buffer_unordered(jobs);
    while let Some(report) = reports.next().await {
        if report?.failures().any(|found| found == failure) {
            return Ok(true);
        }
    }
    Ok(false)
}

//! Runs many seeds in parallel, and minimizes failing runs. The caller supplies threads and real
//! time through an [`Executor`].
//!
//! Invariant: a run that ends after the executor was cancelled is discarded, so cancellation never
//! appears as a failure.

mod minimize;
#[cfg(test)]
pub(super) mod tests;
mod totals;

use std::{
    cell::Cell,
    collections::BTreeMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use kvraft_base::Prng;

use super::first_difference;
use crate::{
    run::{Report, Scenario, run_scenario},
    types::{Choices, Rule},
};

pub use minimize::{Minimized, minimize};
pub use totals::{Coverage, Distribution, FaultTotals, Totals, Verdict};

/// The threads and the real clock of a sweep or a minimization.
pub trait Executor: Sync {
    /// Calls `work` once on each worker thread, and waits until all calls have returned.
    fn run_workers(&self, work: &(dyn Fn() + Sync));

    /// Returns the real time since the start.
    fn elapsed(&self) -> Duration;

    /// Returns the number of the calling worker thread, for [`Executor::worker_time`].
    fn current_worker(&self) -> usize {
        0
    }

    /// Returns the time that a worker has used, without its waits for a CPU. Any thread may call
    /// this. With `None`, the time limits of a sweep apply to real time.
    fn worker_time(&self, _worker: usize) -> Option<Duration> {
        None
    }

    /// Whether to stop early. Once true, it must stay true.
    fn is_cancelled(&self) -> bool;

    /// Returns the source location of the calling thread's last panic, if it is known.
    fn panic_location(&self) -> Option<String> {
        None
    }
}

/// The seeds of a sweep, and the conditions that end it.
#[derive(Clone, Copy)]
pub struct SweepOptions<'a> {
    /// The first seed.
    pub first_seed: u64,
    /// The distance between seeds. It exceeds 1 for one shard of a larger sweep.
    pub seed_step: u64,
    /// The number of seeds.
    pub seed_count: u64,
    /// The settings that all runs share.
    pub choices: Choices,
    /// The limit of one run, in [`Executor::worker_time`]. A seed that exceeds it twice fails.
    pub timeout: Duration,
    /// One in this many seeds without a violation runs twice, to check determinism.
    pub repeat_one_in: Option<u64>,
    /// Decides whether a violation of the given check fails the sweep. Other violations are only
    /// counted.
    pub is_failure: &'a (dyn Fn(Rule) -> bool + Sync),
    /// No further seed starts after this many failures.
    pub failure_count_max: u64,
}

/// The result of one seed.
#[derive(Debug)]
#[non_exhaustive]
pub struct SeedResult {
    /// The run's report.
    pub report: Report,
    /// The real time of a single run.
    pub elapsed: Duration,
    is_repeated: bool,
    /// The first differing event, if the repeated run differed.
    difference: Option<String>,
}

struct Running {
    started: Duration,
    worker: usize,
    /// The worker's time when the run last checked for cancellation.
    checked_at: Duration,
    /// Calls of [`Sweep::poll_stuck`] since the run last checked for cancellation.
    idle_polls: u128,
}

/// A sweep in progress. Other threads may inspect it during [`Sweep::run`].
pub struct Sweep<'a> {
    options: SweepOptions<'a>,
    executor: &'a dyn Executor,
    totals: Mutex<Totals>,
    running: Mutex<BTreeMap<u64, Running>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<'a> Sweep<'a> {
    /// Creates a sweep without starting it.
    pub fn new(options: SweepOptions<'a>, executor: &'a dyn Executor) -> Self {
        Self { options, executor, totals: Mutex::default(), running: Mutex::default() }
    }

    /// Runs the seeds. Calls `on_result` on the thread that ran a seed, before the seed is counted.
    pub fn run(&self, on_result: &(dyn Fn(&SeedResult) + Sync)) {
        let options = &self.options;
        let next = AtomicU64::new(0);
        self.executor.run_workers(&|| {
            while self.totals().failure_count() < options.failure_count_max {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= options.seed_count || self.executor.is_cancelled() {
                    break;
                }
                let seed = options.first_seed.wrapping_add(number.wrapping_mul(options.seed_step));
                let result = self.run_seed(seed);
                if !self.executor.is_cancelled() {
                    on_result(&result);
                    self.totals().add(result, options.is_failure);
                }
            }
        });
    }

    /// Locks and returns the results so far.
    pub fn totals(&self) -> MutexGuard<'_, Totals> {
        lock(&self.totals)
    }

    /// Returns the running seeds, each with its real time so far.
    pub fn running_seeds(&self) -> Vec<(u64, Duration)> {
        let running = lock(&self.running);
        let now = self.executor.elapsed();
        running.iter().map(|(seed, run)| (*seed, now.saturating_sub(run.started))).collect()
    }

    /// Returns a seed that has been stuck in a single event for `timeout`, and so cannot be
    /// cancelled. Must be called once per `interval`.
    ///
    /// Measures [`Executor::worker_time`]. Without that, it counts calls instead of elapsed time,
    /// because suspending the whole process would make every seed look stuck.
    pub fn poll_stuck(&self, interval: Duration, timeout: Duration) -> Option<u64> {
        let mut running = lock(&self.running);
        running.values_mut().for_each(|run| run.idle_polls += 1);
        let polls_max = timeout.as_nanos() / interval.as_nanos().max(1);
        let is_stuck = |run: &Running| match self.executor.worker_time(run.worker) {
            Some(time) => time.saturating_sub(run.checked_at) > timeout,
            None => run.idle_polls > polls_max,
        };
        running.iter().find(|(_, run)| is_stuck(run)).map(|(seed, _)| *seed)
    }

    /// Records that the calling worker's seed is not stuck, and returns the worker's time.
    fn record_progress(&self, seed: u64) -> Duration {
        let worker = self.executor.current_worker();
        let now = self.executor.elapsed();
        let checked_at = self.executor.worker_time(worker).unwrap_or(now);
        let mut running = lock(&self.running);
        let started = running.get(&seed).map_or(now, |run| run.started);
        running.insert(seed, Running { started, worker, checked_at, idle_polls: 0 });
        checked_at
    }

    fn run_seed(&self, seed: u64) -> SeedResult {
        let SweepOptions { choices, timeout, repeat_one_in, .. } = self.options;
        let (mut report, mut elapsed, has_timed_out) = self.run_once(seed, timeout);
        if has_timed_out {
            // Retry once: even CPU time can jump, as when a virtual machine is paused.
            (report, elapsed, _) = self.run_once(seed, timeout);
        }
        // Use a hash to select the seeds that run twice. Selecting every nth seed could miss all
        // seeds of a shard.
        let is_drawn = |one_in| Prng::new(seed).fork("repeated").chance(1, one_in);
        let is_repeated = report.violation.is_none() && repeat_one_in.is_some_and(is_drawn);
        let differs = is_repeated
            && self.run_once(seed, Duration::MAX).0.trace_hash != report.trace_hash
            && !self.executor.is_cancelled();
        // Stop tracking the seed first: `first_difference` never checks for cancellation, so
        // `poll_stuck` would report the seed as stuck.
        lock(&self.running).remove(&seed);
        let difference = differs.then(|| {
            let found = first_difference(seed, choices);
            found.unwrap_or_else(|| "not reproduced: two more runs were identical".to_owned())
        });
        SeedResult { report, elapsed, is_repeated, difference }
    }

    /// Returns the run's report, its real time, and whether it timed out.
    fn run_once(&self, seed: u64, timeout: Duration) -> (Report, Duration, bool) {
        let started = self.executor.elapsed();
        let has_timed_out = Cell::new(false);
        let used_before = self.record_progress(seed);
        let report = run_scenario(Scenario::draw(seed, self.options.choices), &|| {
            let used = self.record_progress(seed).saturating_sub(used_before);
            has_timed_out.set(used >= timeout);
            !has_timed_out.get() && !self.executor.is_cancelled()
        });
        (report, self.executor.elapsed().saturating_sub(started), has_timed_out.get())
    }
}

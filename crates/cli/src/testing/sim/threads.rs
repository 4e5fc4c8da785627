//! The threads and the clock that sweeps and shrinking run on.

use std::{
    num::NonZero,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use cpu_time::ProcessTime;
use kvraft_sim::sweep::Executor;

pub(super) struct Threads {
    pub(super) count: u64,
    pub(super) is_interrupted: Arc<AtomicBool>,
    started: Instant,
    cpu_started: ProcessTime,
    time_limit: Duration,
}

impl Threads {
    /// Creates an executor with `count` threads, by default one per core. `time_limit` counts from
    /// now.
    pub(super) fn new(count: Option<u64>, time_limit: Duration) -> Self {
        let cores = || thread::available_parallelism().map_or(1, NonZero::get) as u64;
        let count = count.unwrap_or_else(cores);
        Self {
            count,
            is_interrupted: Arc::default(),
            started: Instant::now(),
            cpu_started: ProcessTime::now(),
            time_limit,
        }
    }

    /// Returns the CPU time that the whole process has used since the start.
    pub(super) fn cpu_time(&self) -> Duration {
        self.cpu_started.elapsed()
    }
}

impl Executor for Threads {
    fn run_workers(&self, work: &(dyn Fn() + Sync)) {
        thread::scope(|scope| (0..self.count).for_each(|_| drop(scope.spawn(work))));
    }

    fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    fn is_cancelled(&self) -> bool {
        self.is_interrupted.load(Ordering::Relaxed) || self.elapsed() > self.time_limit
    }

    fn panic_location(&self) -> Option<String> {
        super::panics::location()
    }
}

//! The threads and the clock that sweeps and shrinking run on.

use std::{
    cell::Cell,
    collections::BTreeMap,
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
use parking_lot::Mutex;

use super::worker_clock::WorkerClock;

thread_local! {
    static WORKER: Cell<usize> = const { Cell::new(0) };
}

pub(super) struct Threads {
    pub(super) count: u64,
    pub(super) is_interrupted: Arc<AtomicBool>,
    started: Instant,
    cpu_started: ProcessTime,
    time_limit: Duration,
    clocks: Mutex<BTreeMap<usize, WorkerClock>>,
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
            clocks: Mutex::default(),
        }
    }

    /// Returns the CPU time that the whole process has used since the start.
    pub(super) fn cpu_time(&self) -> Duration {
        self.cpu_started.elapsed()
    }

    /// Advances the workers' clocks. The caller waits for at least `interval` between calls.
    pub(super) fn sample_clocks(&self, interval: Duration) {
        self.clocks.lock().values_mut().for_each(|clock| clock.sample(interval));
    }

    fn run_worker(&self, worker: usize, work: &(dyn Fn() + Sync)) {
        WORKER.set(worker);
        if let Some(clock) = WorkerClock::of_current_thread() {
            self.clocks.lock().insert(worker, clock);
        }
        work();
    }
}

impl Executor for Threads {
    fn run_workers(&self, work: &(dyn Fn() + Sync)) {
        thread::scope(|scope| {
            for worker in 0..usize::try_from(self.count).expect("there are few threads") {
                scope.spawn(move || self.run_worker(worker, work));
            }
        });
    }

    fn current_worker(&self) -> usize {
        WORKER.get()
    }

    fn worker_time(&self, worker: usize) -> Option<Duration> {
        self.clocks.lock().get(&worker).map(WorkerClock::time)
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

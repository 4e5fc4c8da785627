//! Starts cases only as fast as the machine can run them.
//!
//! Cases mostly wait, so many must run at once. But servers on an overloaded machine repeat their
//! elections, which adds to the load until none of them makes progress.

use std::{
    fs,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::Duration,
};

use parking_lot::Mutex;

/// This many cases run under any load.
const RUNNING_COUNT_MIN: usize = 10;
/// Further cases start while each core has at most this many runnable threads.
const THREADS_PER_CORE_MAX: usize = 3;
const SAMPLE_COUNT: usize = 10;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(crate) struct Pacer {
    /// Cases start one at a time, so that each measurement includes the load of the previous one.
    gate: Mutex<()>,
    running_count: AtomicUsize,
}

impl Pacer {
    /// Waits for spare CPU time, and runs `case`.
    pub(crate) fn run<T>(&self, case: impl FnOnce() -> T) -> T {
        let gate = self.gate.lock();
        while self.running_count.load(Ordering::Relaxed) >= RUNNING_COUNT_MIN && is_busy() {
            std::hint::spin_loop();
        }
        self.running_count.fetch_add(1, Ordering::Relaxed);
        drop(gate);
        let result = case();
        self.running_count.fetch_sub(1, Ordering::Relaxed);
        result
    }
}

/// Samples the load for a moment. A machine that does not report it counts as busy.
fn is_busy() -> bool {
    let sample = |_| {
        thread::sleep(SAMPLE_INTERVAL);
        runnable_count()
    };
    let sum: Option<usize> = (0..SAMPLE_COUNT).map(sample).sum();
    let core_count = thread::available_parallelism().map_or(1, usize::from);
    sum.is_none_or(|sum| sum > SAMPLE_COUNT * core_count * THREADS_PER_CORE_MAX)
}

/// The number of runnable threads besides this one. The file's fourth field is `RUNNABLE/ALL`.
fn runnable_count() -> Option<usize> {
    let text = fs::read_to_string("/proc/loadavg").ok()?;
    let (runnable, _) = text.split(' ').nth(3)?.split_once('/')?;
    runnable.parse::<usize>().ok()?.checked_sub(1)
}

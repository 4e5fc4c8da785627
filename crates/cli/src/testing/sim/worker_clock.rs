//! The time that a worker thread has used, readable from any thread.
//!
//! CPU time counts, and so does time spent blocked: a simulation never waits, so a blocked worker
//! is deadlocked. Time spent waiting for a CPU, swapping or stopped does not count.
//!
//! The source is Linux's `/proc`. Other systems have no such clock.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

/// The unit of times in `/proc`, which does not depend on the kernel's tick rate.
const TICK_MS: u64 = 10;

#[derive(Clone, Copy, PartialEq, Eq)]
struct Sample {
    is_blocked: bool,
    cpu_time: Duration,
}

impl Sample {
    /// Reads the fields `state`, `utime` and `stime` of `proc_pid_stat(5)`.
    fn read(path: &Path) -> Option<Self> {
        let text = fs::read_to_string(path).ok()?;
        let (_, after_name) = text.rsplit_once(") ")?;
        let mut fields = after_name.split(' ');
        let is_blocked = fields.next()? == "S";
        let user_ticks: u64 = fields.nth(10)?.parse().ok()?;
        let system_ticks: u64 = fields.next()?.parse().ok()?;
        let cpu_time = Duration::from_millis((user_ticks + system_ticks) * TICK_MS);
        Some(Self { is_blocked, cpu_time })
    }
}

pub(super) struct WorkerClock {
    path: PathBuf,
    last: Sample,
    blocked_time: Duration,
}

impl WorkerClock {
    pub(super) fn of_current_thread() -> Option<Self> {
        let path = fs::canonicalize("/proc/thread-self/stat").ok()?;
        let last = Sample::read(&path)?;
        Some(Self { path, last, blocked_time: Duration::ZERO })
    }

    /// Advances the clock. The caller waits for at least `interval` between calls.
    pub(super) fn sample(&mut self, interval: Duration) {
        let Some(sample) = Sample::read(&self.path) else { return };
        if sample.is_blocked && sample == self.last {
            self.blocked_time += interval;
        }
        self.last = sample;
    }

    /// Returns the time as of the last sample.
    pub(super) fn time(&self) -> Duration {
        self.last.cpu_time + self.blocked_time
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::{sync::mpsc::channel, thread};

    use cpu_time::ThreadTime;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[test]
    fn runnable_thread_is_charged_only_its_cpu_time() {
        let mut clock = WorkerClock::of_current_thread().unwrap();
        while ThreadTime::now().as_duration() < Duration::from_millis(TICK_MS * 5) {
            clock.sample(HOUR);
        }
        assert!(clock.time() > Duration::ZERO);
        assert!(clock.time() <= ThreadTime::now().as_duration());
    }

    #[test]
    fn blocked_thread_is_charged_the_interval() {
        let (clock_sender, clocks) = channel();
        let (_release, blocker) = channel::<()>();
        thread::spawn(move || {
            clock_sender.send(WorkerClock::of_current_thread()).unwrap();
            blocker.recv()
        });
        let mut clock = clocks.recv().unwrap().unwrap();
        let charged = kvraft_wait::retry(kvraft_wait::TEST_TIME_MAX, || {
            clock.sample(HOUR);
            if clock.time() >= HOUR { Ok(()) } else { Err(clock.time()) }
        });
        assert_eq!(charged, Ok(()));
    }
}

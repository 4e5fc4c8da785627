//! Waits for the end of a run, and stops a run that makes no progress.

use std::{sync::PoisonError, time::Duration};

use anyhow::{Result, bail, ensure};
use rustix::time::{ClockId, clock_gettime};

use super::{Exit, ROOT, RUN_ENDED, lock_kernel, scheduler::YIELD_COUNT_MAX};

/// The real time after which a run whose clock stands still is stopped.
const STALL_SECONDS_MAX: u32 = 60;

/// The CPU time after which a loop is stopped that is too slow to reach [`YIELD_COUNT_MAX`].
const SPIN_SECONDS_MAX: i64 = 40;

/// The number of consecutive yields from which a thread counts as spinning.
const SPIN_YIELD_COUNT_MIN: u32 = 20;

pub(super) fn wait_for_root() -> Result<Exit> {
    let mut kernel = lock_kernel();
    // Count waits instead of reading the clock, so that a suspended test does not fail.
    let mut stalled_seconds = 0;
    let mut spin_start = cpu_seconds();
    loop {
        if let Some(exit) = kernel.processes.exit_status(ROOT) {
            return Ok(exit);
        }
        if kernel.scheduler.find_spinning(SPIN_YIELD_COUNT_MIN).is_none() {
            spin_start = cpu_seconds();
        }
        let is_overdue = cpu_seconds() - spin_start >= SPIN_SECONDS_MAX;
        let yield_count = if is_overdue { SPIN_YIELD_COUNT_MIN } else { YIELD_COUNT_MAX };
        if let Some(pid) = kernel.scheduler.find_spinning(yield_count) {
            bail!(
                "{} is in a busy loop: it yields, but never waits; look for a loop that polls a \
                 closed channel or stream, or that retries without a sleep",
                kernel.processes.name(pid)
            );
        }
        let before = kernel.scheduler.jump_count();
        let waited = RUN_ENDED.wait_timeout(kernel, Duration::from_secs(1));
        kernel = waited.unwrap_or_else(PoisonError::into_inner).0;
        let is_stalled = kernel.scheduler.jump_count() == before;
        stalled_seconds = if is_stalled { stalled_seconds + 1 } else { 0 };
        ensure!(
            stalled_seconds < STALL_SECONDS_MAX,
            "virtual time stood still for {STALL_SECONDS_MAX} s, because {} is in a busy loop, or \
             blocks on a socket, pipe or child process; use tokio's timers and sockets",
            kernel.processes.name(kernel.scheduler.running_process())
        );
    }
}

fn cpu_seconds() -> i64 {
    clock_gettime(ClockId::ProcessCPUTime).tv_sec
}

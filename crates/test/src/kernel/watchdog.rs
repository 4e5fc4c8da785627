//! Waits for the end of a run, and stops a run that makes no progress.

use std::{sync::PoisonError, time::Duration};

use anyhow::{Result, bail, ensure};
use rustix::time::{ClockId, clock_gettime};

use super::{Exit, ROOT, RUN_ENDED, lock_kernel, usage};

/// The CPU time plus time blocked after which a run whose clock stands still is stopped.
const STALL_SECONDS_MAX: u64 = 60;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn wait_for_root() -> Result<Exit> {
    let mut stall_time = Duration::ZERO;
    loop {
        let kernel = lock_kernel();
        let jump_count = kernel.scheduler.jump_count();
        let cpu_start = read_cpu_time()?;
        let waited = RUN_ENDED.wait_timeout_while(kernel, SAMPLE_INTERVAL, |kernel| {
            kernel.processes.exit_status(ROOT).is_none()
        });
        let mut kernel = waited.unwrap_or_else(PoisonError::into_inner).0;
        if let Some(exit) = kernel.processes.exit_status(ROOT) {
            return Ok(exit);
        }
        let cpu_time = read_cpu_time()?.saturating_sub(cpu_start);
        if let Some(pid) = kernel.scheduler.charge_bursts(cpu_time) {
            bail!(describe_busy_loop(kernel.processes.name(pid)));
        }
        if kernel.scheduler.jump_count() != jump_count {
            stall_time = Duration::ZERO;
            continue;
        }
        let running = kernel.scheduler.running_process();
        // A thread that waits for this lock would appear blocked.
        drop(kernel);
        // A run that has exhausted its descriptors must still end.
        let is_blocked = usage::is_blocked("/proc/self/task").unwrap_or(true);
        stall_time += if is_blocked { SAMPLE_INTERVAL } else { cpu_time };
        ensure!(
            stall_time.as_secs() < STALL_SECONDS_MAX,
            "virtual time stood still for {STALL_SECONDS_MAX} s, because {} is in a busy loop, or \
             blocks on a socket, pipe or child process; use tokio's timers and sockets",
            lock_kernel().processes.name(running)
        );
    }
}

pub(super) fn describe_busy_loop(process: &str) -> String {
    format!(
        "{process} is in a busy loop: it yields, but never waits; look for a loop that polls a \
         closed channel or stream, or that retries without a sleep"
    )
}

fn read_cpu_time() -> Result<Duration> {
    Ok(clock_gettime(ClockId::ProcessCPUTime).try_into()?)
}

//! Starves the members of CPU time by stopping and resuming them.
//!
//! This has the effect of a cgroup's CPU quota, but needs no privileges, and takes no CPU time from
//! concurrent runs.

use std::{fs, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use kvraft_launcher::signal;
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::sleep};

use crate::cluster::Pids;

#[derive(Default)]
struct Counts {
    periods: u64,
    /// The periods at whose end the kernel reported the process as stopped.
    stopped: u64,
}

pub(crate) struct CpuLimit {
    counts: Arc<Mutex<Counts>>,
    tasks: JoinSet<()>,
}

impl CpuLimit {
    pub(crate) fn start(pids: &Pids, member_count: u32, run: Duration, period: Duration) -> Self {
        let counts = Arc::<Mutex<Counts>>::default();
        let mut tasks = JoinSet::new();
        for number in 1..=member_count {
            let pids = Arc::clone(pids);
            let counts = Arc::clone(&counts);
            let send = move |name| {
                let pids = pids.lock();
                let pid = *pids.get(&number.into())?;
                let was_stopped = is_stopped(pid);
                signal(pid, name).ok().map(|()| was_stopped)
            };
            tasks.spawn(async move {
                // The periods of separate machines are not aligned.
                sleep(period * (number - 1) / member_count).await;
                loop {
                    send("STOP");
                    sleep(period - run).await;
                    if let Some(was_stopped) = send("CONT") {
                        let mut counts = counts.lock();
                        counts.periods += 1;
                        counts.stopped += u64::from(was_stopped);
                    }
                    sleep(run).await;
                }
            });
        }
        Self { counts, tasks }
    }

    /// Ends the limit, which may leave members stopped, and verifies that it had an effect.
    pub(crate) async fn finish(mut self) -> Result<()> {
        self.tasks.shutdown().await;
        let Counts { periods, stopped } = *self.counts.lock();
        ensure!(stopped > periods / 2, "members were stopped in {stopped} of {periods} periods");
        Ok(())
    }
}

fn is_stopped(pid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status.contains("(stopped)") || status.contains("(tracing stop)")
}

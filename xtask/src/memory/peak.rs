//! Samples the anonymous memory of servers.

use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::processes::status_number;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// Runs `work`, and also returns the most anonymous memory that one of the processes had meanwhile.
pub(super) fn peak_mib<T: Send>(
    pids: &Mutex<Vec<u32>>,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<(T, u64)> {
    std::thread::scope(|scope| {
        let worker = scope.spawn(work);
        let mut peak_kib = 0;
        while !worker.is_finished() {
            let pids = pids.lock().expect("the work does not panic").clone();
            let sizes = pids.into_iter().flat_map(|pid| status_number(pid, "RssAnon:"));
            peak_kib = sizes.fold(peak_kib, u64::max);
            std::thread::sleep(SAMPLE_INTERVAL);
        }
        let result = worker.join().expect("the work does not panic")?;
        ensure!(peak_kib > 0, "cannot measure memory: this check needs Linux");
        Ok((result, peak_kib >> 10))
    })
}

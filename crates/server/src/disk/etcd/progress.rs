//! Logs the progress of an adoption's long steps.

use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

const LOG_INTERVAL: Duration = Duration::from_secs(2);
/// The clock and the token are checked once per this many bytes, not for every record.
const CHECK_SIZE_BYTES: u64 = 1 << 20;

/// Returns a callback that counts the bytes of a task with about `total_bytes`, and logs them from
/// time to time. It returns false once the task is cancelled. A count of 0 marks a step of other
/// work.
pub(crate) fn track(
    task: &'static str,
    total_bytes: u64,
    cancelled: &CancellationToken,
) -> impl FnMut(u64) -> bool + use<> {
    let cancelled = cancelled.clone();
    let mut bytes = 0;
    let mut next_check = 0;
    let mut logged_at = Instant::now();
    move |more| {
        bytes += more;
        if more > 0 && bytes < next_check {
            return true;
        }
        next_check = bytes + CHECK_SIZE_BYTES;
        if logged_at.elapsed() >= LOG_INTERVAL {
            logged_at = Instant::now();
            tracing::info!(
                percent = (bytes * 100 / total_bytes.max(1)).min(99),
                bytes,
                "still {task}"
            );
        }
        !cancelled.is_cancelled()
    }
}

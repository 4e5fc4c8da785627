//! Reports what a command is waiting for.

use std::time::Duration;

/// A shorter wait is not reported.
const REPORT_DELAY: Duration = Duration::from_secs(1);

pub(crate) fn report(awaited: &str) {
    eprintln!("waiting for {awaited}");
}

/// Awaits `work`, and reports `awaited` if it takes long.
pub(crate) async fn during<T>(awaited: &str, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    if let Ok(result) = tokio::time::timeout(REPORT_DELAY, &mut work).await {
        return result;
    }
    report(awaited);
    work.await
}

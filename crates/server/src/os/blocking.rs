//! Runs blocking work without stalling the async runtime, whose threads also send heartbeats. While
//! one thread blocks, another takes over its sockets and timers.

use std::{num::NonZero, panic::resume_unwind, sync::LazyLock, thread::available_parallelism};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::Semaphore,
};
use tokio_util::sync::CancellationToken;

/// The size from which a response is converted off the async runtime. Smaller responses take only
/// milliseconds.
const LARGE_SIZE_BYTES: usize = 512 << 10;

/// Background conversions use at most half of the cores, so that consensus keeps the others.
static CONVERTERS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(available_parallelism().map_or(1, NonZero::get).div_ceil(2)));

/// Runs work that may block on disk IO.
pub(crate) fn run_blocking<R>(work: impl FnOnce() -> R) -> R {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Runs long file operations on the blocking pool. They continue if the future is dropped.
pub(crate) async fn on_thread<R: Send + 'static>(work: impl FnOnce() -> R + Send + 'static) -> R {
    let result = tokio::task::spawn_blocking(work).await;
    result.expect("file operations return an error instead of panicking")
}

/// Runs blocking file I/O on its own thread. If the future is dropped, the token is cancelled.
pub(crate) async fn run_cancellable<T: Send + 'static>(
    work: impl FnOnce(&CancellationToken) -> T + Send + 'static,
) -> T {
    let cancelled = CancellationToken::new();
    let _cancel_on_drop = cancelled.clone().drop_guard();
    on_thread(move || work(&cancelled)).await
}

/// Encodes or converts a response, off the runtime if it is large.
pub(crate) fn convert<R>(size_bytes: usize, work: impl FnOnce() -> R) -> R {
    if size_bytes < LARGE_SIZE_BYTES { work() } else { run_blocking(work) }
}

/// Runs CPU-bound work on the blocking pool, in order of arrival.
pub(crate) async fn convert_in_background<R: Send + 'static>(
    work: impl FnOnce() -> R + Send + 'static,
) -> R {
    let permit = CONVERTERS.acquire().await;
    in_background(move || {
        let _permit = permit;
        work()
    })
    .await
}

/// Runs work on the blocking pool, and passes on its panic. Unlike [`run_blocking`], a caller that
/// repeats this occupies one thread at a time, even if new threads are slow to start.
pub(crate) async fn in_background<R: Send + 'static>(
    work: impl FnOnce() -> R + Send + 'static,
) -> R {
    match tokio::task::spawn_blocking(work).await.map_err(|error| error.try_into_panic()) {
        Ok(result) => result,
        Err(Ok(panic)) => resume_unwind(panic),
        // The runtime is shutting down, and is about to drop this task.
        Err(Err(_)) => std::future::pending().await,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::{
        sync::{
            Arc,
            atomic::{AtomicBool, Ordering},
        },
        time::{Duration, Instant},
    };

    use kvraft_proto::{etcdserverpb::RangeResponse, mvccpb::KeyValue};

    /// A response that is slow to convert.
    pub(crate) fn large_answer() -> RangeResponse {
        let pair = KeyValue { key: vec![7; 100].into(), ..KeyValue::default() };
        RangeResponse { kvs: vec![pair; 20_000], ..RangeResponse::default() }
    }

    /// Repeats `work` until another task on the same worker thread has run.
    pub(crate) fn assert_other_tasks_run_during(work: impl Fn() + Send + 'static) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build();
        let working = async move {
            let has_run = Arc::new(AtomicBool::new(false));
            let other = Arc::clone(&has_run);
            tokio::spawn(async move { other.store(true, Ordering::Relaxed) });
            let began = Instant::now();
            while !has_run.load(Ordering::Relaxed) {
                assert!(began.elapsed() < Duration::from_secs(60), "the other task is starved");
                work();
            }
        };
        let runtime = runtime.unwrap();
        runtime.block_on(runtime.spawn(working)).unwrap();
    }
}

//! Bounded polling, for tests that wait for a condition.

#![warn(missing_docs)]

use std::{
    panic::Location,
    pin::Pin,
    time::{Duration, Instant},
};

pub use macro_rules_attribute::apply;

/// A timeout that ends a hung test, but not a slow one.
pub const TEST_TIME_MAX: Duration = Duration::from_secs(300);

/// Turns an async function into a test that fails after [`TEST_TIME_MAX`]. Write
/// `#[apply(bounded_test)]` in place of `#[tokio::test]`.
#[macro_export]
macro_rules! bounded_test {
    ($(#[$attribute:meta])* async fn $name:ident() { $($body:tt)* }) => {
        $(#[$attribute])*
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            let test = async { $($body)* };
            tokio::time::timeout($crate::TEST_TIME_MAX, test).await.expect("the test timed out");
        }
    };
}

/// Runs `test` as [`bounded_test`] does, for a test that selects its runtime when it starts.
///
/// # Panics
/// After [`TEST_TIME_MAX`].
pub fn run_bounded(test: Pin<Box<dyn Future<Output = ()>>>) {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(2).enable_all().build().expect("the runtime starts");
    let bounded = async { tokio::time::timeout(TEST_TIME_MAX, test).await };
    runtime.block_on(bounded).expect("the test timed out");
}

/// Polls `attempt` until it returns a value.
///
/// # Panics
/// After [`TEST_TIME_MAX`], with the caller's location.
#[track_caller]
pub fn soon<T>(mut attempt: impl AsyncFnMut() -> Option<T>) -> impl Future<Output = T> {
    let caller = Location::caller();
    let start = Instant::now();
    async move {
        loop {
            if let Some(value) = attempt().await {
                return value;
            }
            assert!(start.elapsed() < TEST_TIME_MAX, "timed out waiting at {caller}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Polls `condition` until it holds.
///
/// # Panics
/// As [`soon`].
#[track_caller]
pub fn until(mut condition: impl AsyncFnMut() -> bool) -> impl Future<Output = ()> {
    soon(async move || condition().await.then_some(()))
}

/// Retries `attempt` until it succeeds, blocking the thread. It polls less often than [`soon`],
/// because attempts typically start a process.
///
/// # Errors
/// Returns the last error after `timeout`.
pub fn retry<T, E>(timeout: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let start = Instant::now();
    loop {
        match attempt() {
            Err(_) if start.elapsed() < timeout => std::thread::sleep(Duration::from_millis(50)),
            result => return result,
        }
    }
}

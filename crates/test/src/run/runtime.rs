//! The tokio runtime of a program or check.

use std::{
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
};

use tokio::runtime::Builder;

use super::panics::wrap_hook;
use crate::{
    cluster::ProgramResult,
    kernel::{self, Exit},
};

/// Runs a main function. Without `worker_count`, the runtime is single-threaded.
pub(crate) fn block_on(
    worker_count: Option<usize>,
    main: impl Future<Output = ProgramResult>,
) -> ProgramResult {
    let mut builder = Builder::new_current_thread();
    if let Some(count) = worker_count {
        builder = Builder::new_multi_thread();
        builder.worker_threads(count);
    }
    let runtime = builder.enable_all().on_thread_park(wrap_hook).build()?;
    let mut main = pin!(main);
    let main = poll_fn(|context| {
        let poll = main.as_mut().poll(context);
        wrap_hook();
        poll
    });
    let Ok(result) = catch_unwind(AssertUnwindSafe(|| runtime.block_on(main))) else {
        eprintln!("the main function did not handle a panic");
        kernel::exit(Exit::Panicked);
    };
    runtime.shutdown_background();
    result
}

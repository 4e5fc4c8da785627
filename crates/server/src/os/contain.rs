//! Keeps a panic in a diagnostic feature from ending the process.
//!
//! Only code that changes no state of the replica may run here.

use std::{
    cell::Cell,
    panic::{AssertUnwindSafe, catch_unwind},
};

thread_local! {
    static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Whether a panic on this thread would stop only a diagnostic feature, such as the flight
/// recorder. A panic hook should not end the process then.
#[must_use]
pub fn is_panic_contained() -> bool {
    IS_CONTAINED.get()
}

/// Runs a part of the diagnostic `feature`. Returns `None` if it panics.
pub(crate) fn contain<T>(feature: &str, run: impl FnOnce() -> T) -> Option<T> {
    let outer = IS_CONTAINED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(run));
    IS_CONTAINED.set(outer);
    result
        .inspect_err(|_| {
            tracing::error!(feature, "diagnostic feature panicked; the server continues")
        })
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_is_contained_only_within_the_call() {
        assert_eq!(contain("test", is_panic_contained), Some(true));
        assert_eq!(contain("test", || panic!("a bug")), None::<()>);
        assert!(!is_panic_contained());
    }
}

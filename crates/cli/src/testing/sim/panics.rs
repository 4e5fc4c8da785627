//! Records panic locations. The simulator treats a panic as a violation, but only sees its message.
//!
//! A run never changes threads, so the location of its panic can be kept in a thread-local.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    cell::RefCell,
};

struct Panic {
    location: String,
    backtrace: Backtrace,
}

thread_local! {
    static LAST: RefCell<Option<Panic>> = const { RefCell::new(None) };
}

/// Installs a hook that records panics instead of printing them.
pub(super) fn install_hook() {
    std::panic::set_hook(Box::new(|panic| {
        let location = panic.location().map_or_else(|| "unknown".to_owned(), ToString::to_string);
        let last_panic = Panic { location, backtrace: Backtrace::capture() };
        LAST.with_borrow_mut(|last| *last = Some(last_panic));
    }));
}

/// File, line and column of the last panic of this thread.
pub(super) fn location() -> Option<String> {
    LAST.with_borrow(|last| last.as_ref().map(|last_panic| last_panic.location.clone()))
}

/// Prints the location of this thread's last panic, with a backtrace if the environment enables it.
pub(super) fn print() {
    LAST.with_borrow(|last| {
        let Some(Panic { location, backtrace }) = last else { return };
        println!("panic at: {location}");
        match backtrace.status() {
            BacktraceStatus::Captured => println!("{backtrace}"),
            _ => println!("          RUST_BACKTRACE=1 prints a backtrace"),
        }
    });
}

#[cfg(test)]
mod tests {
    #[test]
    fn panic_location_is_recorded() {
        let before = std::panic::take_hook();
        super::install_hook();
        let result = std::panic::catch_unwind(|| panic!("found"));
        std::panic::set_hook(before);
        assert!(result.is_err());
        assert!(super::location().is_some_and(|location| location.contains("panics.rs:")));
    }
}

//! Records panic locations. The simulator treats a panic as a violation, but only sees its message.
//!
//! A run stays on one thread, so a thread's last panic belongs to its last run that panicked.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    cell::RefCell,
};

struct Kept {
    place: String,
    backtrace: Backtrace,
}

thread_local! {
    static LAST: RefCell<Option<Kept>> = const { RefCell::new(None) };
}

/// Installs a hook that records panics instead of printing them.
pub(super) fn keep() {
    std::panic::set_hook(Box::new(|panic| {
        let place = panic.location().map_or_else(|| "nobody knows".to_owned(), ToString::to_string);
        let kept = Kept { place, backtrace: Backtrace::capture() };
        LAST.with_borrow_mut(|last| *last = Some(kept));
    }));
}

/// File, line and column of the last panic of this thread.
pub(super) fn place() -> Option<String> {
    LAST.with_borrow(|last| last.as_ref().map(|kept| kept.place.clone()))
}

/// Prints the location of this thread's last panic, with a backtrace if the environment enables it.
pub(super) fn print() {
    LAST.with_borrow(|last| {
        let Some(Kept { place, backtrace }) = last else { return };
        println!("panic at: {place}");
        match backtrace.status() {
            BacktraceStatus::Captured => println!("{backtrace}"),
            _ => println!("          RUST_BACKTRACE=1 shows how it came there"),
        }
    });
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_panic_is_kept_with_its_place() {
        let before = std::panic::take_hook();
        super::keep();
        let result = std::panic::catch_unwind(|| panic!("found"));
        std::panic::set_hook(before);
        assert!(result.is_err());
        assert!(super::place().is_some_and(|place| place.contains("panics.rs:")));
    }
}

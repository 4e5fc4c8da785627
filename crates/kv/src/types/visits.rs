//! Counts visited watchers, roles and index entries, so that tests can bound work without a clock.
//! Other builds count nothing.

#[cfg(test)]
thread_local! {
    static COUNT: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

pub(crate) fn record() {
    #[cfg(test)]
    COUNT.set(COUNT.get() + 1);
}

/// Returns this thread's count and resets it.
#[cfg(test)]
pub(crate) fn take() -> usize {
    COUNT.take()
}

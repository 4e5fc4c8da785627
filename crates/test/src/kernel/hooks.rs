//! Reports thread switches and unwinding, so that no panic hook of the program hides a panic.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
};

static HOOKS: OnceLock<Hooks> = OnceLock::new();
static SUSPENDED_PANIC_COUNT: AtomicUsize = AtomicUsize::new(0);

pub(crate) struct Hooks {
    /// Runs before another simulated thread can start or continue.
    ///
    /// The call is omitted while any thread is suspended in a panic. That thread may hold the
    /// standard library's lock of the panic hook, and never releases it if its process ends.
    pub(crate) before_switch: fn(),
    /// Runs when a panic starts to unwind a simulated thread.
    pub(crate) before_unwind: fn(),
}

pub(super) struct SuspendedPanic;

impl Drop for SuspendedPanic {
    fn drop(&mut self) {
        SUSPENDED_PANIC_COUNT.fetch_sub(1, Relaxed);
    }
}

pub(crate) fn set_hooks(hooks: Hooks) {
    HOOKS.get_or_init(|| hooks);
}

pub(super) fn on_unwind() {
    // The exceptions of other languages use the same unwinder.
    if thread::panicking()
        && let Some(hooks) = HOOKS.get()
    {
        (hooks.before_unwind)();
    }
}

/// The caller keeps the result while it is suspended.
pub(super) fn prepare_switch() -> Option<SuspendedPanic> {
    if !super::is_simulated() {
        return None;
    }
    if thread::panicking() {
        SUSPENDED_PANIC_COUNT.fetch_add(1, Relaxed);
        return Some(SuspendedPanic);
    }
    let hooks = HOOKS.get()?;
    if SUSPENDED_PANIC_COUNT.load(Relaxed) == 0 {
        (hooks.before_switch)();
    }
    None
}

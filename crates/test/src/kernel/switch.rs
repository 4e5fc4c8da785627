//! Calls a hook before another simulated thread can start or continue.
//!
//! The call is omitted while any thread is suspended in a panic. That thread may hold the standard
//! library's lock of the panic hook, and never releases it if its process ends.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
};

static HOOK: OnceLock<fn()> = OnceLock::new();
static SUSPENDED_PANIC_COUNT: AtomicUsize = AtomicUsize::new(0);

pub(super) struct SuspendedPanic;

impl Drop for SuspendedPanic {
    fn drop(&mut self) {
        SUSPENDED_PANIC_COUNT.fetch_sub(1, Relaxed);
    }
}

pub(crate) fn set_switch_hook(hook: fn()) {
    HOOK.get_or_init(|| hook);
}

/// Calls the hook. The caller keeps the result while it is suspended.
pub(super) fn prepare() -> Option<SuspendedPanic> {
    if !super::is_simulated() {
        return None;
    }
    if thread::panicking() {
        SUSPENDED_PANIC_COUNT.fetch_add(1, Relaxed);
        return Some(SuspendedPanic);
    }
    let hook = HOOK.get()?;
    if SUSPENDED_PANIC_COUNT.load(Relaxed) == 0 {
        hook();
    }
    None
}

//! Ends the process of a server that cannot continue.

use std::sync::OnceLock;

static EXIT: OnceLock<fn(i32) -> !> = OnceLock::new();

/// Sets the function that servers call in place of [`std::process::exit`] after a fatal error or
/// their removal. It must stop all threads of the server. Only the first call has an effect.
pub fn set_exit_hook(exit: fn(code: i32) -> !) {
    EXIT.get_or_init(|| exit);
}

pub(crate) fn exit(code: i32) -> ! {
    EXIT.get_or_init(|| std::process::exit)(code)
}

//! Panic hooks for long-running commands. The hooks never block on standard error.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    panic::PanicHookInfo,
};

use kvraft_server::{
    Severity, flush_flight_recorders, flush_output, is_panic_contained, log_unfiltered,
};

/// Installs a non-blocking panic hook. The default hook blocks if standard error is not read.
pub(crate) fn report() {
    std::panic::set_hook(Box::new(describe));
}

/// Installs a hook that reports a panic and aborts: after a bug, the server's state cannot be
/// trusted. A panic in a diagnostic feature is only reported.
pub(crate) fn end_process() {
    std::panic::set_hook(Box::new(|panic| {
        describe(panic);
        if is_panic_contained() {
            return;
        }
        flush_flight_recorders();
        flush_output();
        std::process::abort();
    }));
}

fn describe(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let name = thread.name().unwrap_or("unnamed");
    let mut text = format!("thread {name:?} {panic}");
    // Captured only if RUST_BACKTRACE is set.
    let trace = Backtrace::capture();
    if trace.status() == BacktraceStatus::Captured {
        text.push_str(&format!("\n{trace}"));
    }
    log_unfiltered(Severity::Panic, &text);
}

#[cfg(test)]
mod tests {
    use std::{env, process::Command, thread};

    /// Runs itself in a child process, which panics.
    #[test]
    fn panic_is_logged_and_aborts_the_server() {
        if env::var_os("KVRAFT_TEST_PANIC").is_some() {
            super::end_process();
            panic!("broken invariant");
        }
        let core_dump_folder = tempfile::tempdir().unwrap();
        let mut child = Command::new(env::current_exe().unwrap());
        child.args(["--exact", thread::current().name().unwrap()]).env("KVRAFT_TEST_PANIC", "1");
        let output = child.current_dir(&core_dump_folder).output().unwrap();
        assert_eq!(output.status.code(), None, "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("broken invariant"), "{output:?}");
    }
}

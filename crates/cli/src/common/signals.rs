//! Shutdown signals.

use std::{
    fmt::{self, Display, Formatter},
    fs,
    future::pending,
    process::{self, Command},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use rustix::process::Signal;
use tokio::{
    signal::unix::{self, SignalKind, signal},
    time::Instant,
};

/// A signal repeated within this time counts once, because `timeout` sends it to both the process
/// and its group.
const DEBOUNCE_TIME: Duration = Duration::from_millis(200);

/// Whether the command has installed its own handler, which stays until the process exits.
static HANDLES_INTERRUPT: AtomicBool = AtomicBool::new(false);
static HANDLES_TERMINATE: AtomicBool = AtomicBool::new(false);

/// A listener for SIGINT (Ctrl-C), SIGTERM and optionally SIGHUP.
pub(crate) struct Stop {
    interrupt: Option<unix::Signal>,
    terminate: Option<unix::Signal>,
    hangup: Option<unix::Signal>,
    last: Option<(Signal, Instant)>,
}

/// A received stop signal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Received(pub(crate) Signal);

impl Display for Received {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            Signal::INT => "interrupt",
            Signal::HUP => "SIGHUP",
            _ => "SIGTERM",
        })
    }
}

/// Makes a write beyond `ulimit -f` fail, instead of killing the process. A growing log file
/// reaches that limit sooner or later.
pub(crate) fn ignore_file_size_signal() {
    // The handler stays installed after the listener is dropped.
    drop(signal(SignalKind::from_raw(Signal::XFSZ.as_raw())));
}

/// Makes SIGINT and SIGTERM end process 1 of a container, unless the command handles them. The
/// kernel discards signals for which process 1 has no handler.
pub(crate) fn exit_on_signals_as_init() {
    if process::id() != 1 {
        return;
    }
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return;
    };
    let mut stop = runtime.block_on(async { Stop::install() });
    drop(thread::Builder::new().spawn(move || {
        loop {
            let Received(signal) = runtime.block_on(stop.recv());
            let handles =
                if signal == Signal::INT { &HANDLES_INTERRUPT } else { &HANDLES_TERMINATE };
            if !handles.load(Ordering::SeqCst) {
                // Shells report this code for a process that the signal has killed.
                process::exit(128 + signal.as_raw());
            }
        }
    }));
}

impl Stop {
    /// Installs the handlers, so that the signals no longer terminate the process.
    pub(crate) fn listen() -> Self {
        let stop = Self::install();
        HANDLES_INTERRUPT.store(true, Ordering::SeqCst);
        HANDLES_TERMINATE.store(true, Ordering::SeqCst);
        stop
    }

    fn install() -> Self {
        // Ignore errors: without a handler, the signal still ends the process.
        Self {
            interrupt: signal(SignalKind::interrupt()).ok(),
            terminate: signal(SignalKind::terminate()).ok(),
            hangup: None,
            last: None,
        }
    }

    /// Also listens for SIGHUP, sent when the terminal closes, unless it is ignored, as under
    /// `nohup`.
    pub(crate) fn and_hangup(self) -> Self {
        let hangup = if is_hangup_ignored() { None } else { signal(SignalKind::hangup()).ok() };
        Self { hangup, ..self }
    }

    pub(crate) async fn recv(&mut self) -> Received {
        loop {
            let signal = tokio::select! {
                () = next(&mut self.interrupt) => Signal::INT,
                () = next(&mut self.terminate) => Signal::TERM,
                () = next(&mut self.hangup) => Signal::HUP,
            };
            let is_repeat =
                |(last, at): (_, Instant)| last == signal && at.elapsed() < DEBOUNCE_TIME;
            if !self.last.is_some_and(is_repeat) {
                self.last = Some((signal, Instant::now()));
                return Received(signal);
            }
        }
    }
}

/// Whether SIGHUP is ignored, as it is under `nohup`.
fn is_hangup_ignored() -> bool {
    match fs::read_to_string("/proc/self/status") {
        Ok(status) => ignores_hangup(&status),
        Err(_) => child_survives_hangup(),
    }
}

/// Whether SIGHUP is ignored, for systems without `/proc`. Starts a shell that sends itself SIGHUP:
/// the shell inherits this process's disposition, so it survives only if the signal is ignored.
fn child_survives_hangup() -> bool {
    let status = Command::new("/bin/sh").args(["-c", "kill -HUP $$"]).status();
    status.is_ok_and(|status| status.success())
}

fn ignores_hangup(status: &str) -> bool {
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // SIGHUP is signal 1, the lowest bit of the mask.
    ignored.is_some_and(|mask| mask.trim().ends_with(['1', '3', '5', '7', '9', 'b', 'd', 'f']))
}

async fn next(signal: &mut Option<unix::Signal>) {
    match signal {
        Some(signal) => {
            signal.recv().await;
        }
        None => pending().await,
    }
}

/// Resolves at the next SIGINT.
pub(crate) async fn ctrl_c() {
    let mut interrupt = signal(SignalKind::interrupt()).ok();
    HANDLES_INTERRUPT.store(true, Ordering::SeqCst);
    next(&mut interrupt).await;
}

/// Resolves at the first SIGINT or SIGTERM.
pub(crate) async fn interrupted() {
    Stop::listen().recv().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nohup_is_respected() {
        assert!(ignores_hangup("Name:\tkvraft\nSigIgn:\t0000000000001001\nSigCgt:\t0\n"));
        assert!(!ignores_hangup("SigBlk:\t1\nSigIgn:\t0000000000001000\n"));
        assert!(!ignores_hangup(""));
    }

    #[test]
    fn detection_without_proc_agrees() {
        assert_eq!(child_survives_hangup(), is_hangup_ignored());
    }
}

//! Makes a panic on any thread or task end its simulated process, unless the test allows it.
//!
//! All simulated processes share one panic hook, which the program may replace. The program's hook
//! is then wrapped: at once if it drops the previous one, and otherwise when its runtime next
//! waits. A wrapped hook receives only the panics that do not end their process.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    fs::File,
    io::Write as _,
    panic::{self, PanicHookInfo},
    path::PathBuf,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    thread,
};

use super::host::{CHECK_NAME, PROGRAM_NAME};
use crate::kernel::{self, Exit};

type Hook = Box<dyn Fn(&PanicHookInfo<'_>) + Send + Sync>;

static POLICY: OnceLock<Policy> = OnceLock::new();

/// The address of the newest wrapper.
static WRAPPER_ADDRESS: AtomicUsize = AtomicUsize::new(0);

/// The number of unfinished calls of a wrapper. Each holds the standard library's lock of the hook.
static CALL_COUNT: AtomicUsize = AtomicUsize::new(0);

struct Policy {
    /// The parts of the allowed messages, and whether each has occurred.
    allowed: Vec<(String, AtomicBool)>,
    backtrace_path: PathBuf,
}

impl Policy {
    fn allows(&self, process: &str, panic: &PanicHookInfo<'_>) -> bool {
        if !process.starts_with(PROGRAM_NAME) && process != CHECK_NAME {
            return false;
        }
        let message = panic.payload_as_str().unwrap_or_default();
        let found = self.allowed.iter().find(|(text, _)| message.contains(text));
        let Some((_, has_occurred)) = found else { return false };
        has_occurred.store(true, Relaxed);
        true
    }

    /// Uses a separate file, because the frames would displace the output that a report shows.
    fn save_backtrace(&self, process: &str, panic: &PanicHookInfo<'_>) {
        let backtrace = Backtrace::capture();
        if backtrace.status() != BacktraceStatus::Captured {
            return;
        }
        let file = File::options().create(true).append(true).open(&self.backtrace_path);
        if let Err(error) = file.and_then(|mut it| writeln!(it, "{process} {panic}\n{backtrace}")) {
            eprintln!("cannot save the backtrace: {error}");
        }
    }
}

struct Wrapper(Hook);

impl Wrapper {
    fn call(&self, panic: &PanicHookInfo<'_>) {
        CALL_COUNT.fetch_add(1, Relaxed);
        let Some((policy, process)) = POLICY.get().zip(kernel::current_name()) else {
            // The kernel itself has panicked.
            eprintln!("{}\n{panic}", Backtrace::capture());
            std::process::abort();
        };
        if !kvraft_server::is_panic_contained() && !policy.allows(&process, panic) {
            policy.save_backtrace(&process, panic);
            eprintln!("{panic}");
            kernel::exit(Exit::Panicked);
        }
        (self.0)(panic);
        CALL_COUNT.fetch_sub(1, Relaxed);
    }
}

impl Drop for Wrapper {
    /// `set_hook` drops the previous hook after it has installed the new one and released its lock.
    fn drop(&mut self) {
        wrap_hook();
    }
}

/// Sets the hook. The program may handle panics whose message contains one of `allowed`.
pub(super) fn install(allowed: &[String], backtrace_path: PathBuf) {
    let allowed = allowed.iter().map(|text| (text.clone(), AtomicBool::new(false))).collect();
    POLICY.get_or_init(|| Policy { allowed, backtrace_path });
    // The default hook would print the thread's real id, which differs between runs.
    panic::set_hook(Box::new(|panic| eprintln!("{panic}")));
    wrap_hook();
}

/// Wraps the current hook, unless it is the newest wrapper.
pub(super) fn wrap_hook() {
    if thread::panicking() || CALL_COUNT.load(Relaxed) > 0 {
        return;
    }
    let address = |hook: &Hook| (&raw const **hook).addr();
    let mut hook = panic::take_hook();
    if address(&hook) != WRAPPER_ADDRESS.load(Relaxed) {
        let wrapper = Wrapper(hook);
        hook = Box::new(move |panic| wrapper.call(panic));
        WRAPPER_ADDRESS.store(address(&hook), Relaxed);
    }
    panic::set_hook(hook);
}

/// The allowed messages that have occurred.
pub(super) fn occurred() -> impl Iterator<Item = String> {
    let allowed = POLICY.get().into_iter().flat_map(|policy| &policy.allowed);
    allowed.filter(|(_, has_occurred)| has_occurred.load(Relaxed)).map(|(text, _)| text.clone())
}

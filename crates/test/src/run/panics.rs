//! Makes a panic on any thread or task end its simulated process, unless the test allows it.
//!
//! All simulated processes share one panic hook, which the program may replace. The program's hook
//! is then wrapped: at once if it drops the previous one, and otherwise before the next thread
//! switch. A wrapped hook receives only the panics that do not end their process.
//!
//! `take_hook` cannot be observed, so a panic on the same thread can precede the wrapping. Such a
//! panic is detected when it starts to unwind, but its message is unknown.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    cell::Cell,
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
use crate::kernel::{self, Exit, Hooks};

type Hook = Box<dyn Fn(&PanicHookInfo<'_>) + Send + Sync>;

static POLICY: OnceLock<Policy> = OnceLock::new();

/// The address of the newest wrapper.
static WRAPPER_ADDRESS: AtomicUsize = AtomicUsize::new(0);

/// The number of wrappers so far. The first one wraps this module's own hook.
static WRAPPER_COUNT: AtomicUsize = AtomicUsize::new(0);

/// The number of unfinished calls of a wrapper. Each holds the standard library's lock of the hook.
static CALL_COUNT: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// Whether a wrapper has judged the panic that is about to unwind this thread.
    static IS_JUDGED: Cell<bool> = const { Cell::new(false) };
}

struct Policy {
    /// The parts of the allowed messages, and whether each has occurred.
    allowed: Vec<(String, AtomicBool)>,
    backtrace_path: PathBuf,
}

impl Policy {
    fn allows(&self, process: &str, message: &str) -> bool {
        if !process.starts_with(PROGRAM_NAME) && process != CHECK_NAME {
            return false;
        }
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

struct Wrapper {
    hook: Hook,
    index: usize,
}

impl Wrapper {
    fn call(&self, panic: &PanicHookInfo<'_>) {
        CALL_COUNT.fetch_add(1, Relaxed);
        let Some((policy, process)) = POLICY.get().zip(kernel::current_name()) else {
            // The kernel itself has panicked.
            eprintln!("{}\n{panic}", Backtrace::capture());
            std::process::abort();
        };
        let message = panic.payload_as_str().unwrap_or_default();
        if !kvraft_server::is_panic_contained() && !policy.allows(&process, message) {
            policy.save_backtrace(&process, panic);
            eprintln!("{panic}");
            kernel::exit(Exit::Panicked);
        }
        (self.hook)(panic);
        IS_JUDGED.set(true);
        CALL_COUNT.fetch_sub(1, Relaxed);
    }
}

impl Drop for Wrapper {
    /// `set_hook` drops the previous hook after it has installed the new one and released its lock.
    fn drop(&mut self) {
        let is_newest = self.index + 1 == WRAPPER_COUNT.load(Relaxed);
        if is_newest {
            // Another hook may reuse the allocation.
            WRAPPER_ADDRESS.store(0, Relaxed);
        }
        wrap_hook();
    }
}

/// Judges a panic that no wrapper has received.
fn judge_unwinding() {
    if IS_JUDGED.take() || kvraft_server::is_panic_contained() {
        return;
    }
    let Some((policy, process)) = POLICY.get().zip(kernel::current_name()) else { return };
    // `resume_unwind` calls no hook either. It continues a judged panic, or is control flow.
    let is_resumed = || Backtrace::force_capture().to_string().contains("::resume_unwind");
    // The message is unknown, so only `allow_panic("")` matches.
    if policy.allows(&process, "") || is_resumed() {
        return;
    }
    eprintln!(
        "panicked after `take_hook`; remove the program's hook to see the message, or allow every \
         panic with `allow_panic(\"\")`"
    );
    kernel::exit(Exit::Panicked);
}

/// Sets the hook. The program may handle panics whose message contains one of `allowed`.
pub(super) fn install(allowed: &[String], backtrace_path: PathBuf) {
    let allowed = allowed.iter().map(|text| (text.clone(), AtomicBool::new(false))).collect();
    POLICY.get_or_init(|| Policy { allowed, backtrace_path });
    // The default hook would print the thread's real id, which differs between runs.
    panic::set_hook(Box::new(|panic| eprintln!("{panic}")));
    wrap_hook();
    kernel::set_hooks(Hooks { before_switch: wrap_hook, before_unwind: judge_unwinding });
}

/// Wraps the current hook, unless it is the newest wrapper.
pub(super) fn wrap_hook() {
    if thread::panicking() || CALL_COUNT.load(Relaxed) > 0 {
        return;
    }
    let address = |hook: &Hook| (&raw const **hook).addr();
    let mut hook = panic::take_hook();
    if address(&hook) != WRAPPER_ADDRESS.load(Relaxed) {
        let index = WRAPPER_COUNT.fetch_add(1, Relaxed);
        let wrapper = Wrapper { hook, index };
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

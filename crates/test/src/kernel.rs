//! A deterministic replacement for the operating system's scheduler, clock, TCP and randomness.
//!
//! A simulated process is a group of real threads. [`interpose`] routes their calls of libc here.
//!
//! Invariants:
//! - at most one simulated thread runs, and all others wait at their [`Gate`];
//! - the running thread changes only in [`block`] and when a thread ends;
//! - a thread is not simulated while it runs the kernel's code, so the kernel's own locks and IO
//!   reach the real libc;
//! - the threads of a killed process never run again, not even their destructors.

mod gate;
mod hooks;
#[expect(unsafe_code, reason = "functions of libc are replaced here")]
mod interpose;
mod network;
mod processes;
mod scheduler;
mod usage;
mod watchdog;

use std::{
    cell::Cell,
    fs::File,
    io::{self, Write as _},
    os::fd::AsFd as _,
    sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use kvraft_base::Prng;

use self::{
    gate::Gate,
    network::Network,
    processes::Processes,
    scheduler::{Scheduler, ThreadId, Wait},
};
pub(crate) use self::{
    hooks::{Hooks, set_hooks},
    interpose::exit_real_process,
    processes::{Exit, Output, Pid},
};

/// The first process. The run ends with it.
const ROOT: Pid = 0;

/// The stack size of a main thread on Linux.
const MAIN_STACK_SIZE_BYTES: usize = 8 << 20;

const UNSUPPORTED: &str = "this system cannot set the CPU affinity and a seccomp filter";

// These are the standard library's locks, because `parking_lot` keeps state per thread, which the
// simulated caller may be using.
static KERNEL: OnceLock<Mutex<Kernel>> = OnceLock::new();
static RUN_ENDED: Condvar = Condvar::new();

thread_local! {
    /// This thread's identity, while it is simulated.
    static CURRENT: Cell<Option<ThreadId>> = const { Cell::new(None) };
    /// The process of the next thread that this one creates, if that is not its own.
    static NEW_PROCESS: Cell<Option<Pid>> = const { Cell::new(None) };
    static THREAD_END: ThreadEnd = const { ThreadEnd };
}

struct Kernel {
    scheduler: Scheduler,
    processes: Processes,
    network: Network,
}

impl Kernel {
    fn end_process(&mut self, pid: Pid, exit: Exit) {
        let Some(owned) = self.processes.end(self.scheduler.now(), pid, exit) else { return };
        self.scheduler.remove_process(pid);
        for descriptor in owned.into_iter().chain(self.network.remove_process(pid)) {
            interpose::revoke(descriptor);
        }
    }
}

/// Ends a thread's simulation. It is the thread's first thread-local, so it is dropped last.
struct ThreadEnd;

impl Drop for ThreadEnd {
    fn drop(&mut self) {
        drop(hooks::prepare_switch());
        if let Some(thread) = CURRENT.take() {
            let mut kernel = lock_kernel();
            kernel.scheduler.remove_thread(thread);
            gate::announce_exit();
            run_next(kernel);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn lock_kernel() -> MutexGuard<'static, Kernel> {
    lock(KERNEL.get().expect("a simulation is running"))
}

/// Runs `call` in the kernel. Returns `None` if this thread is not simulated.
fn enter<T>(call: impl FnOnce(&mut Kernel, ThreadId) -> T) -> Option<T> {
    let thread = CURRENT.take()?;
    let result = call(&mut lock_kernel(), thread);
    CURRENT.set(Some(thread));
    Some(result)
}

/// Returns `None` after the run, and in a deadlock, which [`run`] reports as a stall.
fn choose_next(mut kernel: MutexGuard<'_, Kernel>) -> Option<Arc<Gate>> {
    if kernel.processes.exit_status(ROOT).is_some() {
        RUN_ENDED.notify_all();
        return None;
    }
    kernel.scheduler.choose(interpose::find_readable)
}

fn run_next(kernel: MutexGuard<'_, Kernel>) {
    if let Some(gate) = choose_next(kernel) {
        gate.open();
    }
}

/// Runs other threads until `wait` ends, and returns whether it did so before the timeout. Returns
/// `None` at once if this thread is not simulated.
fn block(wait: Wait, timeout: Option<Duration>) -> Option<bool> {
    let _suspension = hooks::prepare_switch();
    let thread = CURRENT.take()?;
    let mut kernel = lock_kernel();
    let gate = kernel.scheduler.suspend(thread, wait, timeout);
    match choose_next(kernel) {
        // The same thread continues, which needs no system call.
        Some(next) if Arc::ptr_eq(&next, &gate) => {}
        Some(next) => {
            next.open();
            gate.wait();
        }
        None => gate.wait(),
    }
    let is_woken = lock_kernel().scheduler.resume(thread);
    CURRENT.set(Some(thread));
    Some(is_woken)
}

fn sleep(time: Duration) -> Option<()> {
    block(Wait::Timer, Some(time)).map(drop)
}

/// Registers a thread that this one is about to create.
fn add_thread() -> Option<(ThreadId, Arc<Gate>)> {
    let pid = NEW_PROCESS.take();
    enter(|kernel, parent| kernel.scheduler.add_thread(pid.unwrap_or(parent.pid)))
}

/// Waits for a new thread's first turn.
fn begin_thread(thread: ThreadId, gate: &Gate) {
    gate.wait();
    THREAD_END.with(|_| ());
    CURRENT.set(Some(thread));
}

fn start_main(main: impl FnOnce() -> i32 + Send + 'static) -> io::Result<()> {
    let builder = thread::Builder::new().name("main".to_owned()).stack_size(MAIN_STACK_SIZE_BYTES);
    builder.spawn(|| exit(Exit::Code(main()))).map(drop)
}

/// Checks that this system accepts the restrictions of [`run`]. qemu-user has no seccomp filters.
pub(crate) fn check_support() -> Result<()> {
    // The restrictions cannot be lifted, but they apply only to the thread that requests them.
    let probe = thread::Builder::new().spawn(interpose::restrict_process)?;
    probe.join().expect("the probe does not panic").context(UNSUPPORTED)
}

/// Runs `main` as the first simulated process, until it ends. `name` distinguishes this run from
/// the others on the machine. A real process can call this only once.
pub(crate) fn run(
    seed: u64,
    name: &str,
    trace: File,
    main: impl FnOnce() -> i32 + Send + 'static,
) -> Result<Exit> {
    interpose::restrict_process().context(UNSUPPORTED)?;
    let prng = Prng::new(seed);
    let mut processes = Processes::new(prng.fork("processes"), trace);
    // The standard library's handle is in use while its caller prints.
    let mut errors = File::from(io::stderr().as_fd().try_clone_to_owned()?);
    let output = Box::new(move |_, line: &str| drop(errors.write_all(line.as_bytes())));
    processes.add(Duration::ZERO, "chaos", output);
    let scheduler = Scheduler::new(prng.fork("scheduler"));
    KERNEL.get_or_init(|| Mutex::new(Kernel { scheduler, processes, network: Network::new(name) }));
    let (thread, gate) = lock_kernel().scheduler.add_thread(ROOT);
    start_main(move || {
        begin_thread(thread, &gate);
        main()
    })?;
    run_next(lock_kernel());
    let result = watchdog::wait_for_root();
    lock_kernel().processes.finish_trace().context("cannot write the trace")?;
    result
}

/// Starts a process, which ends with the code that `main` returns.
pub(crate) fn spawn(
    name: &str,
    output: Output,
    main: impl FnOnce() -> i32 + Send + 'static,
) -> Result<Pid> {
    let pid = enter(|kernel, _| kernel.processes.add(kernel.scheduler.now(), name, output));
    let pid = pid.context("this thread was started outside the simulation")?;
    NEW_PROCESS.set(Some(pid));
    start_main(main)?;
    ensure!(NEW_PROCESS.get().is_none(), "another library has replaced libc's `pthread_create`");
    Ok(pid)
}

/// Ends the calling thread's process.
pub(crate) fn exit(exit: Exit) -> ! {
    let _suspension = hooks::prepare_switch();
    let thread = CURRENT.take().expect("the caller is a simulated thread");
    let mut kernel = lock_kernel();
    // A panic hook of the program may exit with any code.
    let exit = if thread::panicking() { Exit::Panicked } else { exit };
    kernel.scheduler.end_burst(thread);
    kernel.end_process(thread.pid, exit);
    run_next(kernel);
    loop {
        Gate::default().wait();
    }
}

/// Kills another process, unless it has ended.
pub(crate) fn kill(pid: Pid) {
    settle();
    enter(|kernel, _| kernel.end_process(pid, Exit::Killed));
}

/// Pauses or resumes another process.
pub(crate) fn set_paused(pid: Pid, is_paused: bool) {
    settle();
    enter(|kernel, _| kernel.scheduler.set_paused(pid, is_paused));
}

/// Waits until all other threads block. A preempted thread may hold a lock in a static, which all
/// simulated processes share.
fn settle() {
    sleep(Duration::ZERO);
}

/// Blocks until a process has ended.
pub(crate) fn wait(pid: Pid) -> Exit {
    loop {
        if let Some(exit) = try_wait(pid) {
            return exit;
        }
        block(Wait::Process(pid), None);
    }
}

pub(crate) fn try_wait(pid: Pid) -> Option<Exit> {
    enter(|kernel, _| kernel.processes.exit_status(pid))?
}

/// The name and exit of a failed process whose name starts with `prefix`: the first that panicked,
/// or else the newest that exited with an error.
pub(crate) fn find_failed(prefix: &str) -> Option<(String, Exit)> {
    enter(|kernel, _| kernel.processes.find_failed(prefix))?
}

/// Describes a long burst of yields that has not ended, or that ended only with its process.
pub(crate) fn find_busy_loop() -> Option<String> {
    enter(|kernel, _| {
        let pid = kernel.scheduler.find_spinning()?;
        Some(watchdog::describe_busy_loop(kernel.processes.name(pid)))
    })?
}

/// The name of the calling thread's process.
pub(crate) fn current_name() -> Option<String> {
    enter(|kernel, thread| kernel.processes.name(thread.pid).to_owned())
}

/// Calls `read`, which must not block, while reading the clock takes no time.
pub(crate) fn with_frozen_clock<T>(read: impl FnOnce() -> T) -> T {
    enter(|kernel, _| kernel.scheduler.set_clock_frozen(true));
    let result = read();
    enter(|kernel, _| kernel.scheduler.set_clock_frozen(false));
    result
}

pub(crate) fn is_simulated() -> bool {
    CURRENT.get().is_some()
}

/// The ids and names of the running processes, oldest first.
pub(crate) fn running() -> Vec<(Pid, String)> {
    enter(|kernel, _| kernel.processes.running()).unwrap_or_default()
}

/// The process that last bound a TCP port.
pub(crate) fn port_owner(port: u16) -> Option<Pid> {
    enter(|kernel, _| kernel.network.owner(port))?
}

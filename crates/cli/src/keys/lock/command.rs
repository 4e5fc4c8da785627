//! Starts the command that runs under a lock, and forwards signals to it.
//!
//! Invariant: when not run from a terminal, a signal to `kvraft lock` reaches the command's whole
//! process group. If only the command got the signal, a script would exit and the lock would be
//! released while the script's children kept running.
//!
//! At a terminal, the command stays in this process's group, so that it can read input, and Ctrl-C
//! and Ctrl-Z reach both.
//!
//! Limitation: at a terminal, a forwarded SIGTERM reaches only the command, not its children.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::ErrorKind,
    os::unix::{ffi::OsStringExt as _, process::CommandExt as _},
    process::{Command, ExitCode},
};

use anyhow::{Context as _, Result, ensure};
use kvraft_client::Lock;
use rustix::{
    process::{Pid, Signal, getpgrp, getpid, getppid},
    termios::tcgetpgrp,
};
use tokio::process::Child;

use super::processes::Root;

pub(super) struct Running {
    pub(super) child: Child,
    pub(super) root: Root,
}

/// Returns a command that runs this program.
pub(super) fn own_program() -> Result<tokio::process::Command> {
    let program = match cfg!(target_os = "linux") {
        // This path works even if the executable has been replaced on disk.
        true => "/proc/self/exe".into(),
        false => std::env::current_exe().context("cannot find the program's own path")?,
    };
    Ok(tokio::process::Command::new(program))
}

impl Running {
    pub(super) fn start(lock: &Lock, command: &[OsString], marker: &str) -> Result<Self> {
        let leads_group = !is_job();
        let mut under_lock = own_program()?;
        under_lock.args(["under-lock", &getpid().to_string(), "--"]).args(command);
        under_lock.env("ETCD_LOCK_KEY", OsString::from_vec(lock.key().to_vec()));
        under_lock.env("ETCD_LOCK_REV", lock.revision().to_string());
        under_lock.env(marker, "");
        if leads_group {
            under_lock.process_group(0);
        }
        let child = under_lock.spawn().context("cannot start a process")?;
        let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let pid = pid.context("the process has no id")?;
        Ok(Self { child, root: Root { pid, leads_group } })
    }

    /// Forwards a signal that this process received.
    pub(super) fn forward(&self, signal: Signal) {
        // Do not forward SIGINT or SIGHUP to a command in the foreground process group: the
        // terminal has already sent it the signal.
        if signal == Signal::TERM || self.root.leads_group || !is_in_foreground() {
            self.root.signal(signal);
        }
    }
}

/// Whether this process is under a shell's job control: it has a terminal, and either leads its
/// process group or is in the foreground group, such as that of the script that started it.
fn is_job() -> bool {
    is_in_foreground() || process_group() == Some(getpid()) && File::open("/dev/tty").is_ok()
}

/// Whether this process is in its terminal's foreground process group.
fn is_in_foreground() -> bool {
    let Some(group) = process_group() else { return false };
    File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(group))
}

/// This process's group, unless its leader is outside the PID namespace. Its id is then 0, for
/// which rustix's `getpgrp` has undefined behaviour.
fn process_group() -> Option<Pid> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let is_outside = status.lines().any(|it| it.starts_with("NSpgid:") && it.ends_with("\t0"));
    (!is_outside).then(getpgrp)
}

/// Execute a command that gets SIGTERM when the process that holds its lock is killed
#[derive(clap::Args, Debug)]
pub(crate) struct UnderLockArgs {
    /// The process that holds the lock
    holder: i32,
    #[arg(trailing_var_arg = true, required = true)]
    command: Vec<OsString>,
}

/// `kvraft under-lock`. Returns only if the command cannot be run, with the same exit code as
/// `env`.
pub(crate) fn run(args: &UnderLockArgs) -> Result<ExitCode> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(Signal::TERM)).context(
        "cannot set the parent-death signal that stops the command if `kvraft lock` exits",
    )?;
    ensure!(
        getppid() == Pid::from_raw(args.holder),
        "the `kvraft lock` process that held the lock has exited"
    );
    let (program, arguments) = args.command.split_first().context("a command is missing")?;
    let error = Command::new(program).args(arguments).exec();
    eprintln!("error: cannot run {}: {error}", program.display());
    Ok(ExitCode::from(if error.kind() == ErrorKind::NotFound { 127 } else { 126 }))
}

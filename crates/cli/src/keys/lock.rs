//! `kvraft lock`: holds a lock while a command runs, or until a signal arrives.
//!
//! Invariants:
//! - if the command ran, its exit code is returned, except that 0 becomes 125 if the lock was lost;
//! - once the lock is lost, the command and its descendants are stopped, unless the user opts out.

mod command;
mod guard;
mod processes;

use std::{
    ffi::OsString,
    os::unix::{ffi::OsStrExt as _, process::ExitStatusExt as _},
    pin::pin,
    process::{ExitCode, ExitStatus},
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use kvraft_client::{Client, Lease, Lock};
use tokio::task::spawn_blocking;

use self::{
    command::Running,
    guard::Guard,
    processes::{Processes, new_marker},
};
pub(crate) use self::{
    command::{UnderLockArgs, run as run_under_lock},
    guard::{GuardArgs, run as run_guard},
};
use crate::{
    common::{
        connection::Common,
        signals::{Received, Stop},
        units::{parse_duration, parse_ttl},
    },
    keys::claims::{acquire, hold_until_signal, with_lease},
};

/// Exit code when `kvraft lock` itself fails, as opposed to its command. `timeout` and `env` use
/// the same code.
const EXIT_FAILED: u8 = 125;

/// Acquire a lock, and hold it while a command runs
///
/// Without a command, prints the lock's key and holds the lock until Ctrl-C. Every key with the
/// prefix NAME/ counts as a holder, and older keys go first.
///
/// The command receives the lock's key in ETCD_LOCK_KEY, and in ETCD_LOCK_REV a fencing token that
/// increases with every holder.
///
/// The lock is lost if no server responds within the TTL, its lease is revoked, its key is deleted,
/// or this process is killed. The command and the processes that it has started then get SIGTERM,
/// and SIGKILL after --kill-after. Until they exit, they may overlap with the next holder. The
/// command should therefore change keys only in transactions that require ETCD_LOCK_KEY to exist,
/// and pass ETCD_LOCK_REV to other systems so that they can reject outdated tokens.
///
/// SIGINT, SIGTERM and SIGHUP are forwarded to the command and, when not run from a terminal, to
/// its child processes. systemd also sends them SIGTERM, unless the unit has KillMode=mixed.
///
/// The exit code is the command's; or 127 if the command is not found, 126 if it cannot be run, and
/// 125 if the lock was not acquired, or was lost before the command exited with 0.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft lock backup -- ./backup.sh /srv
  kvraft lock backup --ttl 30                      until Ctrl-C")]
pub(crate) struct LockArgs {
    /// The lock's name
    name: OsString,
    /// The command to run, and its arguments
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// Time until the lock is released if this process is killed: a number of seconds, or a
    /// duration with a unit
    #[arg(long, value_name = "TTL", value_parser = parse_ttl, default_value = "10")]
    ttl: i64,
    /// Stop COMMAND if the lock is lost; this is the default
    #[arg(long)]
    stop_when_lost: bool,
    /// Time from SIGTERM to SIGKILL after the lock is lost
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "3s")]
    kill_after: Duration,
    /// Let COMMAND keep running alongside the next holder if the lock is lost, as etcdctl does. It
    /// still gets SIGTERM if this process is killed
    #[arg(long, conflicts_with_all = ["stop_when_lost", "kill_after"])]
    keep_running_when_lost: bool,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(args: LockArgs) -> Result<ExitCode> {
    let command = async |client: &Client| {
        let work = async |lease: &Lease, stop: &mut Stop| hold(client, lease, &args, stop).await;
        let (code, closed) = with_lease(client, args.ttl, work).await?;
        let closed =
            closed.context("cannot release the lock; it will be released when its lease expires");
        match closed {
            // Only warn about the failed release, so that the exit code of the command is still
            // returned.
            Err(error) if !args.command.is_empty() => {
                kvraft_server::stderr().line(&format!("warning: {error:#}"));
            }
            closed => closed?,
        }
        Ok(code)
    };
    match args.common.connection.ask(command).await {
        Err(error) if !args.command.is_empty() => {
            kvraft_server::stderr().line(&format!("error: {error:#}"));
            Ok(ExitCode::from(EXIT_FAILED))
        }
        outcome => outcome,
    }
}

async fn hold(
    client: &Client,
    lease: &Lease,
    args: &LockArgs,
    stop: &mut Stop,
) -> Result<ExitCode> {
    let name = args.name.as_bytes();
    let lock = acquire(client, lease, name, lease.lock(name), stop).await?;
    if args.command.is_empty() {
        hold_until_signal(client, lock.key(), lock.lost(), args.common.output, stop).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let (code, is_lost) = supervise(&lock, args, stop).await?;
    if code == 0 && (is_lost || lease.is_lost() || is_deleted(client, &lock).await) {
        bail!("the lock was lost before {} exited", args.command[0].display());
    }
    Ok(ExitCode::from(code))
}

/// Runs the command, and forwards signals to it instead of exiting. Returns its exit code, and
/// whether the loss of the lock was noticed meanwhile.
async fn supervise(lock: &Lock, args: &LockArgs, stop: &mut Stop) -> Result<(u8, bool)> {
    let name = args.command[0].display();
    let marker = new_marker();
    let stops = !args.keep_running_when_lost;
    let mut guard = stops.then(|| Guard::start(&marker, args.kill_after)).transpose()?;
    let mut running = Running::start(lock, &args.command, &marker)?;
    if let Some(guard) = &mut guard {
        guard.watch(running.root).await;
    }
    let mut lost = pin!(lock.lost());
    let mut is_lost = false;
    let mut stopping = None;
    let ended = loop {
        tokio::select! {
            ended = running.child.wait() => break ended,
            () = &mut lost, if !is_lost => {
                is_lost = true;
                if stops {
                    let processes = Processes::new(running.root, &marker);
                    let kill_after = args.kill_after;
                    stopping = Some(spawn_blocking(move || processes.stop(kill_after)));
                }
                let action = if stops { "stopping it" } else { "another client may hold it now" };
                eprintln!("the lock was lost while {name} is running: {action}");
            }
            Received(signal) = stop.recv() => running.forward(signal),
        }
    };
    // The command may exit before the processes that it has started.
    if let Some(stopping) = stopping
        && let Err(error) = stopping.await?
    {
        eprintln!("error: {error:#}");
    }
    if let Some(guard) = guard {
        guard.dismiss().await;
    }
    Ok((exit_code(ended.with_context(|| format!("waiting for {name}"))?), is_lost))
}

/// Whether the lock's key is known to be deleted. The command may exit before the watch reports it.
async fn is_deleted(client: &Client, lock: &Lock) -> bool {
    matches!(client.get(lock.key().clone()).await, Ok(None))
}

/// The command's exit code, or 128 plus the signal number, as in a shell.
fn exit_code(ended: ExitStatus) -> u8 {
    let code = ended.code().or_else(|| ended.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}

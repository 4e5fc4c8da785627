//! `kvraft lock`: holds a lock while a command runs, or until a signal arrives.
//!
//! Invariant: if the command ran, its exit code is returned, except that 0 becomes 125 if the lock
//! was lost.

mod command;

use std::{
    ffi::OsString,
    os::unix::{ffi::OsStrExt as _, process::ExitStatusExt as _},
    process::{ExitCode, ExitStatus},
};

use anyhow::{Context as _, Result, bail};
use kvraft_client::{Client, Lease};
use rustix::process::Signal;

use self::command::Running;
pub(crate) use self::command::{UnderLockArgs, run as run_under_lock};
use crate::{
    common::{
        connection::Common,
        signals::{Received, Stop},
        units::parse_ttl,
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
/// increases with every holder. If the lock is lost, the command keeps running alongside the next
/// holder; with --stop-when-lost it gets SIGTERM, but may still write before it exits. It should
/// therefore change keys only in transactions that require ETCD_LOCK_KEY to exist, and pass
/// ETCD_LOCK_REV to other systems so that they can reject lower numbers than they have seen.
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
    /// duration with a unit. COMMAND then gets SIGTERM, but its child processes do not
    #[arg(long, value_name = "TTL", value_parser = parse_ttl, default_value = "10")]
    ttl: i64,
    /// Send SIGTERM to COMMAND if the lock is lost because no server responded in time or its lease
    /// was revoked
    #[arg(long)]
    stop_when_lost: bool,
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
        hold_until_signal(client, lease, lock.key(), args.common.output, stop).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let running = Running::start(&lock, &args.command)?;
    supervise(lease, running, args, stop).await
}

/// Waits for the command, and forwards signals to it instead of exiting.
async fn supervise(
    lease: &Lease,
    mut running: Running,
    args: &LockArgs,
    stop: &mut Stop,
) -> Result<ExitCode> {
    let name = args.command[0].display();
    let mut is_loss_reported = false;
    let ended = loop {
        tokio::select! {
            ended = running.child.wait() => break ended,
            () = lease.lost(), if !is_loss_reported => {
                is_loss_reported = true;
                eprintln!("the lock was lost while {name} is running: another client may hold it \
                           now");
                if args.stop_when_lost {
                    running.send(Signal::TERM);
                }
            }
            Received(signal) = stop.recv() => running.forward(signal),
        }
    };
    let code = exit_code(ended.with_context(|| format!("waiting for {name}"))?);
    if code == 0 && lease.is_lost() {
        bail!("the lock was lost before {name} exited");
    }
    Ok(ExitCode::from(code))
}

/// The command's exit code, or 128 plus the signal number, as in a shell.
fn exit_code(ended: ExitStatus) -> u8 {
    let code = ended.code().or_else(|| ended.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}

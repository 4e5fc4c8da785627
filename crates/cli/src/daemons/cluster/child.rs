//! Starts, supervises and stops one server process of a local cluster.

use std::{path::Path, process::Stdio};

use anyhow::{Context as _, Result};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, BufReader},
    process::Command,
    sync::watch,
};

use super::screen::Screen;

/// The requested state of the server processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    Run,
    /// Flush and exit.
    Stop,
    /// Terminate immediately.
    Kill,
}

/// How a process ended.
#[derive(Debug)]
pub(super) struct Ended {
    pub(super) number: u64,
    pub(super) how: String,
    /// Whether the exit code was 0.
    pub(super) clean: bool,
}

/// Starts server `number`. Returns its process id and a future that resolves when it exits.
pub(super) fn start(
    number: u64,
    config: &Path,
    screen: Screen,
    orders: watch::Receiver<Order>,
) -> Result<(u32, impl Future<Output = Ended> + Send + 'static)> {
    let program = std::env::current_exe().context("cannot find this program's own file")?;
    let mut command = Command::new(&program);
    command
        .arg("server")
        .arg("--config")
        .arg(config)
        // Standard input closes when this process exits for any reason.
        .arg("--stop-on-stdin-close")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        // Keep Ctrl-C from reaching the servers. This process stops them itself.
        .process_group(0)
        .kill_on_drop(true);
    if screen.is_coloured() {
        command.env(kvraft_server::LOG_COLOUR_VARIABLE, "always");
    }
    let mut process =
        command.spawn().with_context(|| format!("cannot start {}", program.display()))?;
    let pid = process.id().context("the process ended at once")?;
    if let Some(stdout) = process.stdout.take() {
        tokio::spawn(relay(number, stdout, screen));
    }
    if let Some(stderr) = process.stderr.take() {
        tokio::spawn(relay(number, stderr, screen));
    }
    Ok((pid, supervise(number, process, orders)))
}

async fn supervise(
    number: u64,
    mut process: tokio::process::Child,
    mut orders: watch::Receiver<Order>,
) -> Ended {
    let mut stdin = process.stdin.take();
    loop {
        tokio::select! {
            ended = process.wait() => {
                let clean = ended.as_ref().is_ok_and(|status| status.success());
                let how = ended.map_or_else(|error| error.to_string(), |status| status.to_string());
                return Ended { number, how, clean };
            }
            changed = orders.changed() => {
                let order = if changed.is_ok() { *orders.borrow_and_update() } else { Order::Kill };
                match order {
                    Order::Run => {}
                    Order::Stop => drop(stdin.take()),
                    // The process may have exited already.
                    Order::Kill => drop(process.start_kill()),
                }
            }
        }
    }
}

async fn relay(number: u64, stream: impl AsyncRead + Unpin, screen: Screen) {
    let mut lines = BufReader::new(stream).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        screen.relay(number, &line);
    }
}

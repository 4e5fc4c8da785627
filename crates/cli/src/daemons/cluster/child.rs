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
pub(super) enum Request {
    Run,
    /// Flush and exit.
    Stop,
    /// Terminate immediately.
    Kill,
}

/// How a process ended.
#[derive(Debug)]
pub(super) struct Exit {
    pub(super) number: u64,
    pub(super) status: String,
    /// Whether the exit code was 0.
    pub(super) clean: bool,
}

/// Starts server `number`. Returns its process id and a future that resolves when it exits.
pub(super) fn start(
    number: u64,
    config: &Path,
    screen: Screen,
    requests: watch::Receiver<Request>,
) -> Result<(u32, impl Future<Output = Exit> + Send + 'static)> {
    let program = std::env::current_exe().context("cannot locate this executable")?;
    let mut command = Command::new(&program);
    command
        .arg("server")
        .arg("--config")
        .arg(config)
        // The server's standard input closes however this process exits, so the server never
        // outlives it.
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
    let pid = process.id().context("the process exited immediately")?;
    if let Some(stdout) = process.stdout.take() {
        tokio::spawn(relay(number, stdout, screen));
    }
    if let Some(stderr) = process.stderr.take() {
        tokio::spawn(relay(number, stderr, screen));
    }
    Ok((pid, supervise(number, process, requests)))
}

async fn supervise(
    number: u64,
    mut process: tokio::process::Child,
    mut requests: watch::Receiver<Request>,
) -> Exit {
    let mut stdin = process.stdin.take();
    loop {
        tokio::select! {
            ended = process.wait() => {
                let clean = ended.as_ref().is_ok_and(|status| status.success());
                let status = ended.map_or_else(|error| error.to_string(), |it| it.to_string());
                return Exit { number, status, clean };
            }
            changed = requests.changed() => {
                match changed.map_or(Request::Kill, |()| *requests.borrow_and_update()) {
                    Request::Run => {}
                    Request::Stop => drop(stdin.take()),
                    // Ignore errors: the process may have exited already.
                    Request::Kill => drop(process.start_kill()),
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

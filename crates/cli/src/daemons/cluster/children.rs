//! The server processes that `kvraft cluster` has started.

use std::{
    path::Path,
    process::{ChildStdin, ExitStatus},
};

use anyhow::{Context as _, Result};
use kvraft_launcher::Program;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{Member, screen::Screen};

pub(super) struct Children {
    /// Each server's number and process, and the pipe that stops it when closed.
    running: Vec<(u64, kvraft_launcher::Member, Option<ChildStdin>)>,
    exits: Signal,
}

impl Children {
    pub(super) fn new() -> Result<Self> {
        let exits = signal(SignalKind::child()).context("cannot listen for SIGCHLD")?;
        Ok(Self { running: Vec::new(), exits })
    }

    /// Starts a server, and returns its process id.
    pub(super) fn start(&mut self, member: &Member, root: &Path, screen: Screen) -> Result<u32> {
        let program = std::env::current_exe().context("cannot locate this executable")?;
        let program = Program::KvraftWithFile(program, member.files.config.clone());
        let number = member.number;
        let name = format!("server-{}", member.number);
        let mut server =
            kvraft_launcher::Member::new(program, root, name, member.listen_addresses());
        if screen.is_coloured() {
            server.environment.push((kvraft_server::LOG_COLOUR_VARIABLE.into(), "always".into()));
        }
        let pipe = server.start_attached(move |line| screen.relay(number, line))?;
        let pid = server.process()?.pid();
        self.running.push((number, server, Some(pipe)));
        Ok(pid)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Waits until a server exits, and returns its number and status. This is cancel-safe.
    pub(super) async fn next_exit(&mut self) -> (u64, ExitStatus) {
        loop {
            let mut servers = self.running.iter_mut().enumerate();
            if let Some((at, status)) = servers.find_map(|(at, it)| Some((at, it.1.reap()?))) {
                return (self.running.remove(at).0, status);
            }
            self.exits.recv().await;
        }
    }

    /// Asks all servers to flush and exit.
    pub(super) fn stop(&mut self) {
        self.running.iter_mut().for_each(|(.., pipe)| *pipe = None);
    }

    pub(super) fn kill(&self) {
        self.running.iter().for_each(|it| drop(it.1.process().and_then(|it| it.signal("KILL"))));
    }
}

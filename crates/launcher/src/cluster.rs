//! The servers of one cluster, and how they are founded and stopped together.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, Error, Result};

use crate::{Guard, Member, Program, members};

/// The processes of a cluster. A change to a field applies from the next start on.
#[derive(Debug)]
pub struct Cluster {
    /// The initial members, followed by the servers that may join later.
    pub servers: Vec<Member>,
    /// The number of initial members.
    pub founder_count: usize,
    /// The value of `--initial-cluster-token`.
    pub token: Option<&'static str>,
    /// The longest wait for a server to exit.
    pub timeout: Duration,
}

impl Cluster {
    /// Prepares one initial member for each name, as [`members`] does.
    pub fn new(
        program: &Program,
        root: &Path,
        names: impl IntoIterator<Item = impl ToString>,
        first_port: u16,
        timeout: Duration,
    ) -> Result<Self> {
        let servers = members(program, root, names, first_port)?;
        Ok(Self { founder_count: servers.len(), servers, token: None, timeout })
    }

    /// Adds a flag to every start of every server.
    pub fn add_flag(&mut self, flag: &str) {
        self.servers.iter_mut().for_each(|server| server.flags.push(flag.to_owned()));
    }

    /// Returns the value of `--initial-cluster`.
    pub fn initial_cluster(&self) -> String {
        self.servers[0].program.initial_cluster(&self.servers[..self.founder_count])
    }

    /// Starts or restarts an initial member. `flags` apply only to this start.
    pub fn start_founder(&mut self, index: usize, flags: &[&str]) -> Result<()> {
        let founders = self.initial_cluster();
        let mut all = vec!["--initial-cluster", &founders];
        all.extend(self.token.iter().flat_map(|token| ["--initial-cluster-token", token]));
        all.extend(flags);
        self.servers[index].start(&all)
    }

    /// Kills a server if it runs.
    pub fn kill(&mut self, index: usize) {
        self.servers[index].kill();
    }

    /// Sends a server a signal and waits until it exits, with any status.
    pub fn end_with(&mut self, index: usize, signal: &str) -> Result<()> {
        let mut process = self.servers[index].take_process()?;
        process.signal(signal)?;
        process.wait_for_end(self.timeout).map(drop)
    }

    /// Sends all running servers a signal at once, and waits until they exit, with any status.
    pub fn end_all_with(&mut self, signal: &str) -> Result<()> {
        let mut running: Vec<_> = self.servers.iter_mut().flat_map(Member::take_process).collect();
        for process in &running {
            // Ignore an error: the server may have exited already.
            drop(process.signal(signal));
        }
        for process in &mut running {
            process.wait_for_end(self.timeout).context("a server does not stop")?;
        }
        Ok(())
    }

    /// Stops the running servers with SIGTERM, one after the other. Each must exit successfully.
    pub fn stop(&mut self) -> Result<()> {
        for server in &mut self.servers {
            if let Ok(mut process) = server.take_process() {
                process.stop("TERM", self.timeout).with_context(|| server.name.clone())?;
            }
        }
        Ok(())
    }

    /// Waits until a server exits successfully on its own.
    pub fn wait_for_end(&mut self, index: usize) -> Result<()> {
        self.servers[index].take_process()?.wait(self.timeout).map_err(|error| self.explain(error))
    }

    /// The process id of a running server.
    pub fn pid(&self, index: usize) -> Result<u32> {
        self.servers[index].process().map(Guard::pid)
    }

    /// The process ids of all running servers.
    pub fn pids(&self) -> Vec<u32> {
        self.servers.iter().flat_map(Member::process).map(Guard::pid).collect()
    }

    /// Adds the tail of each server's log to `error`.
    pub fn explain(&self, error: Error) -> Error {
        let tail =
            |server: &Member| format!("{}'s log ends with\n{}", server.name, server.log.tail());
        error.context(self.servers.iter().map(tail).collect::<Vec<_>>().join("\n"))
    }
}

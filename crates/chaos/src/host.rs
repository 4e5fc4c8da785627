//! The interface to the system that runs a cluster's processes.
//!
//! [`run`](crate::run) uses the operating system. The crate `kvraft-test` implements these traits
//! with simulated processes, and shares everything else: plans, proxies, findings and reports.

pub(crate) mod native;
pub(crate) mod procfs;
pub(crate) mod sockets;

use std::{ffi::OsString, io, path::Path, process::ExitStatus};

use anyhow::Result;
use futures::future::BoxFuture;
use kvraft_launcher::Member;
use tokio::net::TcpStream;

use crate::command::{CommandOutput, Ending};
pub use crate::{
    command::{Tail, environment::Environment},
    findings::clients::Role,
};

/// The owner of the processes and files of one run.
pub trait Host: Send + Sync {
    /// The run's directory, which is initially empty.
    fn directory(&self) -> &Path;

    /// The table that lists the processes of this host.
    fn processes(&self) -> &'static dyn ProcessTable;

    /// Whether servers that [`Self::start_server`] did not start may connect to the peer ports.
    fn admits_other_servers(&self) -> bool;

    /// Starts a server, which appends its output to the member's log.
    fn start_server(&self, member: &mut Member) -> Result<Box<dyn ServerProcess>>;

    /// Starts a user's command or check. `output` receives the output if it is captured.
    fn start_command(
        &self,
        words: &[OsString],
        environment: Environment<'_>,
        destination: CommandOutput,
        output: &Tail,
    ) -> Result<Box<dyn CommandProcess>>;

    /// Cleans up after the run. It may be called more than once.
    fn finish(&self);

    /// The kernel that simulates the processes, if they run in virtual time.
    fn kernel(&self) -> Option<&dyn Kernel> {
        None
    }
}

/// Control over the simulated processes of a user's program, by their ids in the [`ProcessTable`].
pub trait Kernel: Sync {
    /// Kills a process, which then ends with [`Ending::Signaled`].
    fn kill(&self, pid: u32);

    /// Pauses or resumes a process.
    fn set_paused(&self, pid: u32, is_paused: bool);
}

/// A running server. After [`Self::kill`], dropping it blocks until its files are unlocked.
pub trait ServerProcess: Send {
    /// The id in the host's [`ProcessTable`].
    fn pid(&self) -> u32;

    /// Pauses or resumes the process.
    fn set_paused(&self, is_paused: bool);

    /// Kills the process.
    fn kill(&self);

    /// Returns the exit status if the process has exited.
    fn try_wait(&mut self) -> Option<ExitStatus>;
}

/// A running command and its descendants.
pub trait CommandProcess: Send {
    /// Waits until the command exits. This is cancel-safe.
    fn wait(&mut self) -> BoxFuture<'_, Result<Ending>>;

    /// Stops the command if it still runs, and kills its descendants.
    fn stop(&mut self) -> BoxFuture<'_, ()>;
}

/// The running processes and their sockets, which identify the source of a connection.
pub trait ProcessTable: Send + Sync {
    /// Returns an id of the socket that is connected to `stream`, for [`Self::has_socket`].
    fn remote_socket<'a>(&self, stream: &'a TcpStream) -> BoxFuture<'a, io::Result<u32>>;

    /// Whether the process has this socket open.
    fn has_socket(&self, pid: u32, socket: u32) -> bool;

    /// The ids of all processes. A new connection most likely belongs to a new process.
    fn newest_first(&self) -> Vec<u32>;

    /// Returns `None` if the process has exited.
    fn status(&self, pid: u32) -> Option<ProcessStatus>;

    /// Classifies a running process.
    fn role(&self, pid: u32, status: &ProcessStatus) -> Role;
}

/// The identity of a running process.
#[derive(Debug, PartialEq, Eq)]
pub struct ProcessStatus {
    /// The name of its program.
    pub name: String,
    /// The id of its parent, or 0.
    pub parent: u32,
    /// Distinguishes processes that had the same id.
    pub start_time: u64,
}

//! Presents the kernel's processes to `kvraft_chaos`.

use std::{
    ffi::OsString, io, os::unix::process::ExitStatusExt as _, path::Path, process::ExitStatus,
    sync::Arc,
};

use anyhow::{Context as _, Result};
use futures::future::BoxFuture;
use kvraft_chaos::{
    CommandOutput, Ending,
    host::{
        CommandProcess, Environment, Host, Kernel, ProcessStatus, ProcessTable, Role,
        ServerProcess, Tail,
    },
};
use kvraft_launcher::Member;
use tokio::{net::TcpStream, task::spawn_blocking};

use crate::{
    cluster::{Cluster, Servers, exit_code},
    kernel::{self, Exit, Pid},
    settings::Program,
};

/// The name of the program's process. Each copy appends its number.
pub(super) const PROGRAM_NAME: &str = "program";
pub(super) const CHECK_NAME: &str = "check";

pub(super) struct SimulatedHost {
    pub(super) servers: Arc<Servers>,
    pub(super) program: Option<Program>,
    pub(super) check: Option<Program>,
    pub(super) worker_count: Option<usize>,
}

impl Host for SimulatedHost {
    fn directory(&self) -> &Path {
        &self.servers.directory
    }

    fn processes(&self) -> &'static dyn ProcessTable {
        &SimulatedTable
    }

    fn admits_other_servers(&self) -> bool {
        true
    }

    fn start_server(&self, member: &mut Member) -> Result<Box<dyn ServerProcess>> {
        Ok(Box::new(SimulatedProcess(self.servers.start(&member.name, member.log.open()?)?)))
    }

    fn start_command(
        &self,
        _: &[OsString],
        environment: Environment<'_>,
        _: CommandOutput,
        output: &Tail,
    ) -> Result<Box<dyn CommandProcess>> {
        let (name, main) = match environment.replica {
            0 => (CHECK_NAME.to_owned(), &self.check),
            replica => (format!("{PROGRAM_NAME}-{replica}"), &self.program),
        };
        let main = main.clone().with_context(|| format!("the simulation has no {name}"))?;
        let cluster = Cluster {
            endpoints: environment.endpoints.to_vec(),
            replica: environment.replica,
            directory: environment.directory.to_owned(),
            servers: Arc::clone(&self.servers),
        };
        let tail = output.clone();
        let label = if environment.is_replicated { format!("{name}: ") } else { String::new() };
        let output =
            Box::new(move |_, line: &str| tail.append(format!("{label}{line}").as_bytes()));
        let worker_count = self.worker_count;
        let pid = kernel::spawn(&name, output, move || exit_code(main(cluster, worker_count)))?;
        Ok(Box::new(SimulatedProcess(pid)))
    }

    // The processes end with the real process, whose parent removes the directory.
    fn finish(&self) {}

    fn kernel(&self) -> Option<&dyn Kernel> {
        Some(self)
    }
}

impl Kernel for SimulatedHost {
    fn kill(&self, pid: Pid) {
        kernel::kill(pid);
    }

    fn set_paused(&self, pid: Pid, is_paused: bool) {
        kernel::set_paused(pid, is_paused);
    }
}

struct SimulatedProcess(Pid);

impl ServerProcess for SimulatedProcess {
    fn pid(&self) -> u32 {
        self.0
    }

    fn set_paused(&self, is_paused: bool) {
        kernel::set_paused(self.0, is_paused);
    }

    fn kill(&self) {
        kernel::kill(self.0);
    }

    fn try_wait(&mut self) -> Option<ExitStatus> {
        Some(ExitStatus::from_raw(match kernel::try_wait(self.0)? {
            Exit::Code(code) => libc::W_EXITCODE(code, 0),
            Exit::Panicked => libc::SIGABRT,
            Exit::Killed => libc::SIGKILL,
        }))
    }
}

impl CommandProcess for SimulatedProcess {
    fn wait(&mut self) -> BoxFuture<'_, Result<Ending>> {
        let pid = self.0;
        Box::pin(async move {
            Ok(match spawn_blocking(move || kernel::wait(pid)).await? {
                Exit::Code(code) => Ending::Exited { code },
                Exit::Panicked => Ending::Panicked,
                Exit::Killed => Ending::Signaled { signal: libc::SIGKILL },
            })
        })
    }

    fn stop(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async { kernel::kill(self.0) })
    }
}

/// Identifies a socket by its port.
struct SimulatedTable;

impl ProcessTable for SimulatedTable {
    fn remote_socket<'a>(&self, stream: &'a TcpStream) -> BoxFuture<'a, io::Result<u32>> {
        Box::pin(async { Ok(stream.peer_addr()?.port().into()) })
    }

    fn has_socket(&self, pid: u32, socket: u32) -> bool {
        u16::try_from(socket).ok().and_then(kernel::port_owner) == Some(pid)
    }

    fn newest_first(&self) -> Vec<u32> {
        kernel::running().into_iter().rev().map(|(pid, _)| pid).collect()
    }

    fn status(&self, pid: u32) -> Option<ProcessStatus> {
        let (_, name) = kernel::running().into_iter().find(|(running, _)| *running == pid)?;
        Some(ProcessStatus { name, parent: 0, start_time: 0 })
    }

    fn role(&self, _: u32, _: &ProcessStatus) -> Role {
        Role::Program
    }
}

//! Runs servers and commands as processes of the operating system.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    process::ExitStatus,
    sync::Arc,
};

use anyhow::{Context as _, Result};
use futures::future::BoxFuture;
use kvraft_launcher::{Guard, Janitor, Member};

use super::{CommandProcess, Host, ProcessTable, ServerProcess, procfs::Procfs};
use crate::command::{CommandOutput, Ending, Tail, UserCommand, environment::Environment};

/// A temporary directory, and the janitor that removes it with all processes of the run.
pub(crate) struct NativeHost {
    directory: PathBuf,
    janitor: Arc<Janitor>,
}

impl NativeHost {
    pub(crate) fn new() -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("kvraft-chaos-").tempdir();
        let directory = directory.context("cannot create a temporary directory; check TMPDIR")?;
        let janitor = Janitor::start(Some(directory.path()))?;
        Ok(Self { directory: directory.keep(), janitor })
    }
}

impl Host for NativeHost {
    fn directory(&self) -> &Path {
        &self.directory
    }

    fn processes(&self) -> &'static dyn ProcessTable {
        &Procfs
    }

    fn admits_other_servers(&self) -> bool {
        false
    }

    fn start_server(&self, member: &mut Member) -> Result<Box<dyn ServerProcess>> {
        member.janitor = Some(Arc::clone(&self.janitor));
        member.start(&[])?;
        Ok(Box::new(member.take_process()?))
    }

    fn start_command(
        &self,
        words: &[OsString],
        environment: Environment<'_>,
        destination: CommandOutput,
        output: &Tail,
    ) -> Result<Box<dyn CommandProcess>> {
        let command = environment.command(words)?;
        Ok(Box::new(UserCommand::start(command, destination, output, Arc::clone(&self.janitor))?))
    }

    fn finish(&self) {
        self.janitor.finish();
    }
}

// A signal fails only if the process has exited, which `try_wait` reports.
impl ServerProcess for Guard {
    fn pid(&self) -> u32 {
        self.child.id()
    }

    fn set_paused(&self, is_paused: bool) {
        drop(self.signal(if is_paused { "STOP" } else { "CONT" }));
    }

    fn kill(&self) {
        drop(self.signal("KILL"));
    }

    fn try_wait(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok()?
    }
}

impl CommandProcess for UserCommand {
    fn wait(&mut self) -> BoxFuture<'_, Result<Ending>> {
        Box::pin(Self::wait(self))
    }

    fn stop(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(Self::stop(self))
    }
}

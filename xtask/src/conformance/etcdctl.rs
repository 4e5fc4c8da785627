//! Runs a given release of `etcdctl` and checks its output.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cluster::{Cluster, etcdctl_at};
use crate::run::output;

pub(super) struct Etcdctl<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) program: &'a Path,
}

impl Etcdctl<'_> {
    pub(super) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = etcdctl_at(self.program, &self.cluster.endpoints());
        command.args(arguments);
        command
    }

    /// Returns a command's output without trailing whitespace.
    pub(super) fn run(&self, arguments: &[&str]) -> Result<String> {
        Ok(output(&mut self.command(arguments))?.trim_end().to_owned())
    }

    pub(super) fn expect(&self, arguments: &[&str], text: &str) -> Result<()> {
        let printed = self.run(arguments)?;
        ensure!(printed == text, "{arguments:?}: expected {text:?}, got {printed:?}");
        Ok(())
    }

    pub(super) fn expect_containing(&self, arguments: &[&str], text: &str) -> Result<()> {
        let printed = self.run(arguments)?;
        ensure!(printed.contains(text), "{arguments:?}: expected {text:?} in {printed:?}");
        Ok(())
    }

    pub(super) fn expect_error(&self, arguments: &[&str], text: &str) -> Result<()> {
        let error =
            self.run(arguments).err().with_context(|| format!("{arguments:?} succeeded"))?;
        ensure!(error.to_string().contains(text), "{arguments:?}: expected {text:?} in: {error}");
        Ok(())
    }
}

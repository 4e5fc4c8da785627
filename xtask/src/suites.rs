//! Runs all Rust tests: those of `cargo test`, and the long suites, which have `test = false`.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use cargo_metadata::MetadataCommand;

use crate::run::{cargo, run};

/// Needs an S3 server, so `nightly` runs it separately.
const BUCKET_SUITE: &str = "bucket";

/// The long suites as Cargo's flags. They come from the manifests, so CI cannot omit a new one.
#[derive(Default)]
pub(crate) struct Suites {
    integration_tests: Vec<String>,
    /// The packages whose unit tests `cargo test` omits.
    packages: Vec<String>,
}

impl Suites {
    pub(crate) fn find(root: &Path) -> Result<Self> {
        let mut suites = Self::default();
        for package in MetadataCommand::new().current_dir(root).no_deps().exec()?.packages {
            for target in package.targets.iter().filter(|target| !target.test) {
                if target.is_lib() {
                    suites.packages.push(format!("--package={}", package.name));
                } else if target.is_test() && target.name != BUCKET_SUITE {
                    suites.integration_tests.push(format!("--test={}", target.name));
                }
            }
        }
        Ok(suites)
    }

    /// Builds the long suites in one command, so that they compile in parallel.
    pub(crate) fn build(&self, root: &Path) -> Result<()> {
        let flags = ["--no-run", "--quiet", "--workspace", "--lib"];
        run(cargo_test(root).args(flags).args(&self.integration_tests))
    }

    /// Runs the default tests and then the long suites.
    pub(crate) fn run(&self, root: &Path, variables: &[(&str, &str)]) -> Result<()> {
        let test = |selection: &str, flags: &[String]| {
            run(cargo_test(root).arg(selection).args(flags).envs(variables.iter().copied()))
        };
        test("--workspace", &[])?;
        test("--workspace", &self.integration_tests)?;
        test("--lib", &self.packages)
    }
}

fn cargo_test(root: &Path) -> Command {
    let mut command = cargo(root);
    command.args(["test", "--locked"]);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_suites_are_found_in_the_manifests() {
        let mut suites = Suites::find(&crate::run::workspace_root()).unwrap();
        suites.integration_tests.sort();
        let expected = ["--test=commands", "--test=etcd", "--test=generated", "--test=sweeps"];
        assert_eq!(suites.integration_tests, expected);
        assert!(suites.packages.iter().any(|flag| flag == "--package=kvraft-sim"));
    }
}

//! CPU-bound work without time limits, which uses the cores that CI's other steps leave idle.
//!
//! Cargo locks the target folder while it builds. Any other cargo command waits for that lock, even
//! if it has nothing to build.

use std::io::Seek as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use clap::ValueEnum;

use crate::conformance::{Go, build_quick_releases};
use crate::processes::Guard;
use crate::run::{Step, cargo, run, run_steps};
use crate::suites::all_suites;

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Background {
    /// Build the releases of etcd that CI compares with
    BuildEtcd,
    /// Build all test suites
    BuildTests,
    /// Run the linters
    Lint,
}

impl Background {
    /// Does the work in this process.
    pub(crate) fn run(self, root: &Path) -> Result<()> {
        run_steps(match self {
            Self::BuildEtcd => vec![Step::new("building etcd", || build_quick_releases(root))],
            Self::BuildTests => vec![Step::new("building the tests", || build_tests(root))],
            Self::Lint => vec![
                // This comes first, so that the long suites start before clippy takes cargo's lock.
                Step::new("Go code", || Go::find(root)?.check()),
                Step::new("clippy", || clippy(root)),
                Step::new("documentation", || document(root)),
            ],
        })
    }

    /// Runs `steps` while a process with the lowest priority does the work. Then waits for that
    /// process, and prints its output.
    pub(super) fn run_beside(self, xtask: &Path, steps: Vec<Step<'_>>) -> Result<()> {
        let value = self.to_possible_value().expect("no variant is skipped");
        let name = value.get_name();
        let mut log = tempfile::tempfile()?;
        let mut command = Command::new("nice");
        command.args(["-n", "19"]).arg(xtask).args(["ci-background", name]);
        let mut process = Guard::spawn(command.stdout(log.try_clone()?).stderr(log.try_clone()?))?;
        let foreground = run_steps(steps);
        // Wait even if a step failed. Killing the process would orphan its builds and lose its
        // results.
        let wait = Step::new(format!("waiting for {name} in the background"), || {
            let status = process.child.wait()?;
            log.rewind()?;
            std::io::copy(&mut log, &mut std::io::stdout())?;
            ensure!(status.success(), "cargo xtask ci-background {name} exited with {status}");
            Ok(())
        });
        let background = run_steps(vec![wait]);
        foreground.and(background)
    }
}

fn build_tests(root: &Path) -> Result<()> {
    all_suites(root)?.iter_mut().try_for_each(|suites| run(suites.args(["--no-run", "--quiet"])))
}

fn clippy(root: &Path) -> Result<()> {
    // `--all-targets` omits the long suites.
    for targets in ["--all-targets", "--test=*"] {
        let selection = ["--workspace", targets, "--locked"];
        run(cargo(root).arg("clippy").args(selection).args(["--", "-D", "warnings"]))?;
    }
    Ok(())
}

/// Runs rustdoc's lints on all crates.
fn document(root: &Path) -> Result<()> {
    let mut command = cargo(root);
    command.args(["doc", "--workspace", "--no-deps", "--locked"]);
    command.env("RUSTDOCFLAGS", "-D warnings");
    // `cargo clippy -- -D warnings` sets these two. With equal values, cargo reuses the metadata of
    // that run instead of checking every crate again.
    let clippy = Path::new(command.get_program()).with_file_name("clippy-driver");
    if clippy.is_file() {
        command.env("RUSTC_WORKSPACE_WRAPPER", clippy);
        command.env("CLIPPY_ARGS", "-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__");
    }
    run(&mut command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_of_either_side_is_reported() {
        let passes = |foreground: &str, background: &str| {
            let step = Step::new("step", || run(&mut Command::new(foreground)));
            Background::Lint.run_beside(Path::new(background), vec![step]).is_ok()
        };
        assert!(passes("true", "true"));
        assert!(!passes("true", "false"));
        assert!(!passes("false", "true"));
    }
}

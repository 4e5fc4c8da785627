//! Helpers for running other programs and named, timed steps.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
pub(crate) use kvraft_harness::{line, output};
pub(crate) use kvraft_launcher::signal;

use crate::tools::need;

pub(crate) struct Step<'a> {
    /// The property that the step verifies.
    pub(crate) name: String,
    pub(crate) work: Box<dyn FnOnce() -> Result<()> + 'a>,
    tools: &'a [&'a str],
}

impl<'a> Step<'a> {
    pub(crate) fn new(name: impl Into<String>, work: impl FnOnce() -> Result<()> + 'a) -> Self {
        Self { name: name.into(), work: Box::new(work), tools: &[] }
    }

    /// Declares programs that only this step needs, for [`need_tools_of`].
    pub(crate) fn needs(self, tools: &'a [&'a str]) -> Self {
        Self { tools, ..self }
    }
}

/// Checks the programs of the steps that a user has selected.
pub(crate) fn need_tools_of(steps: &[Step<'_>]) -> Result<()> {
    need(&steps.iter().flat_map(|step| step.tools).copied().collect::<Vec<_>>())
}

/// Runs the steps in order, printing each with its time. Stops at the first failure.
pub(crate) fn run_steps(steps: Vec<Step<'_>>) -> Result<()> {
    let count = steps.len();
    let start = Instant::now();
    for (number, step) in (1..).zip(steps) {
        println!("\n── {number}/{count} {}", step.name);
        let step_start = Instant::now();
        let result = (step.work)();
        let verdict = if result.is_ok() { "ok" } else { "FAILED" };
        println!("── {verdict} in {}: {}", seconds(step_start.elapsed()), step.name);
        result.with_context(|| format!("step {number}/{count}, {}", step.name))?;
    }
    println!("\n{count} steps passed in {}", seconds(start.elapsed()));
    Ok(())
}

/// Runs every step even if an earlier one fails, and then reports all failures.
pub(crate) fn run_all_steps(steps: Vec<Step<'_>>) -> Result<()> {
    let errors = steps.into_iter().filter_map(|step| run_steps(vec![step]).err());
    let errors: Vec<_> = errors.map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}

const PACKAGE_VARIABLES: [&str; 6] = [
    "CARGO_MANIFEST_DIR",
    "CARGO_PKG_NAME",
    "CARGO_PKG_VERSION_MAJOR",
    "CARGO_PKG_VERSION_MINOR",
    "CARGO_PKG_VERSION_PATCH",
    "CARGO_PKG_VERSION_PRE",
];

/// Builds a command for the cargo that runs this tool, with `root` as its working directory.
pub(crate) fn cargo(root: &Path) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(root);
    // `cargo run` sets these for xtask. The build script of `ring` watches them, so passing them on
    // would rebuild most of the project whenever xtask and manual `cargo` commands alternate.
    for name in PACKAGE_VARIABLES {
        command.env_remove(name);
    }
    command
}

/// Runs `command` with its output shown. Fails if the command fails.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    println!("$ {}", line(command));
    let status = command.status().with_context(|| format!("starting {}", line(command)))?;
    ensure!(status.success(), "{} exited with {status}", line(command));
    Ok(())
}

/// Like [`output`], but parses stdout as JSON.
pub(crate) fn json_output(command: &mut Command) -> Result<serde_json::Value> {
    let text = output(command)?;
    serde_json::from_str(&text).with_context(|| format!("{} printed {text:?}", line(command)))
}

/// Builds an `npm` command in `folder`. `arguments` are separated by spaces.
pub(crate) fn npm(folder: &Path, arguments: &str) -> Command {
    let mut command = Command::new("npm");
    command.current_dir(folder).args(arguments.split(' '));
    command
}

pub(crate) fn target_folder(root: &Path) -> Result<PathBuf> {
    let metadata = cargo_metadata::MetadataCommand::new()
        .manifest_path(root.join("Cargo.toml"))
        .no_deps()
        .exec()
        .context("running cargo metadata")?;
    Ok(metadata.target_directory.into())
}

/// Creates a folder, or deletes its contents.
pub(crate) fn empty_folder(folder: &Path) -> Result<()> {
    kvraft_harness::remove_folder(folder)?;
    Ok(std::fs::create_dir_all(folder)?)
}

/// Builds `kvraft` with a profile and returns its path.
pub(crate) fn build_kvraft(root: &Path, profile: &str) -> Result<PathBuf> {
    let mut build = cargo(root);
    build.args(["build", "--locked", "--package", "kvraft", "--profile", profile]);
    if profile == "dist" {
        build.arg(PACKAGED_FEATURES);
    }
    run(&mut build)?;
    kvraft_path(root, profile)
}

/// The features of the packages, which take too long to compile for a first build.
pub(crate) const PACKAGED_FEATURES: &str = "--features=post-quantum";

/// The path of `kvraft` in a profile's folder, whether or not it has been built.
pub(crate) fn kvraft_path(root: &Path, folder: &str) -> Result<PathBuf> {
    Ok(target_folder(root)?.join(folder).join("kvraft"))
}

/// Builds the binary that the tests use.
pub(crate) fn build_debug(root: &Path) -> Result<PathBuf> {
    run(cargo(root).args(["build", "--locked", "--package", "kvraft"]))?;
    kvraft_path(root, "debug")
}

/// The root of the workspace that this tool was built from.
pub(crate) fn workspace_root() -> PathBuf {
    let xtask = Path::new(env!("CARGO_MANIFEST_DIR"));
    xtask.parent().expect("xtask is inside the workspace").to_path_buf()
}

/// Retries `attempt` until it succeeds, for at most `timeout`.
pub(crate) fn wait_for<T>(
    what: &str,
    timeout: Duration,
    mut attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let error = match attempt() {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        if start.elapsed() > timeout {
            return Err(
                error.context(format!("timed out after {} waiting for {what}", seconds(timeout)))
            );
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

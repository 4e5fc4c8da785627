//! Checks that a seed produces the same run regardless of build profile and thread count.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::planted::Scratch;
use crate::run::{build_debug, json_output, line};

/// Compares a debug build on one thread with a release build on three.
///
/// The release build is `kvraft-hunt`, which contains little besides the simulator and is built for
/// the planted bugs anyway.
pub(crate) fn determinism(root: &Path) -> Result<()> {
    let kvraft = build_debug(root)?;
    let hunt = Scratch::new(root)?.build("kvraft-hunt", "hunt")?;
    compare_trace_hashes(&kvraft, 30, &mut command(&hunt, "--seeds 30 --seconds 600 --jobs 3"))
}

/// Like [`determinism`], with an existing optimized program.
pub(crate) fn determinism_across_profiles(root: &Path, optimized: &Path) -> Result<()> {
    let kvraft = build_debug(root)?;
    compare_trace_hashes(&kvraft, 30, &mut command(optimized, "sim --seeds 0..30 --json --jobs 3"))
}

/// Checks that one build produces the same trace hash on one thread and on three.
pub(crate) fn determinism_across_threads(kvraft: &Path) -> Result<()> {
    compare_trace_hashes(kvraft, 6, &mut command(kvraft, "sim --seeds 0..6 --json --jobs 3"))
}

/// Requires `other` to print the trace hash that `kvraft` prints on one thread, for the seeds below
/// `count`.
pub(crate) fn compare_trace_hashes(kvraft: &Path, count: u32, other: &mut Command) -> Result<()> {
    let arguments = format!("sim --seeds 0..{count} --json --jobs 1");
    let expected = trace_hash(&mut command(kvraft, &arguments))?;
    let actual = trace_hash(other)?;
    ensure!(actual == expected, "`{}` printed trace hash {actual}, not {expected}", line(other));
    println!("both trace hashes are {expected}");
    Ok(())
}

fn command(program: &Path, arguments: &str) -> Command {
    let mut command = Command::new(program);
    command.args(arguments.split(' '));
    command
}

/// Returns the combined hash of all runs.
fn trace_hash(command: &mut Command) -> Result<String> {
    let report = json_output(command)?;
    Ok(report["trace_hash"].as_str().context("'trace_hash' is missing")?.to_owned())
}

//! Checks that a seed produces the same run regardless of build profile and thread count.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::planted::Scratch;
use crate::run::{build_debug, json_output};

/// Compares a debug build on one thread with a release build on three.
///
/// The release build is `kvraft-hunt`, which contains little besides the simulator and is built for
/// the planted bugs anyway.
pub(crate) fn determinism(root: &Path) -> Result<()> {
    let kvraft = build_debug(root)?;
    let hunt = Scratch::new(root)?.build("kvraft-hunt", "hunt")?;
    compare(&kvraft, &hunt, "--seeds 30 --seconds 600 --jobs 3")
}

/// Checks that one build produces the same trace hash on one thread and on three.
pub(crate) fn determinism_across_threads(kvraft: &Path) -> Result<()> {
    compare(kvraft, kvraft, "sim --seeds 0..30 --json --jobs 3")
}

/// Requires `other` to print the same trace hash as `kvraft` does on one thread.
fn compare(kvraft: &Path, other: &Path, arguments: &str) -> Result<()> {
    let expected = trace_hash(kvraft, "sim --seeds 0..30 --json --jobs 1")?;
    let actual = trace_hash(other, arguments)?;
    ensure!(actual == expected, "{} has trace hash {actual}, not {expected}", other.display());
    println!("both trace hashes are {expected}");
    Ok(())
}

/// Returns the combined hash of all runs.
fn trace_hash(program: &Path, arguments: &str) -> Result<String> {
    let report = json_output(Command::new(program).args(arguments.split(' ')))?;
    Ok(report["trace_hash"].as_str().context("'trace_hash' is missing")?.to_owned())
}

//! Checks that a seed produces the same run regardless of build profile and thread count.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::planted::Scratch;
use crate::run::{build_debug, output};

/// Runs the same seeds in a debug build on one thread and a release build on three, and requires
/// equal trace hashes.
///
/// The release build is `kvraft-hunt`, which contains little besides the simulator and is built for
/// the planted bugs anyway.
///
/// # Errors
/// Fails if the hashes differ or a run violates a rule.
pub(crate) fn determinism(root: &Path) -> Result<()> {
    let kvraft = build_debug(root)?;
    let debug = trace_hash(&kvraft, &["sim", "--seeds", "0..30", "--json", "--jobs", "1"])?;
    let hunt = Scratch::new(root)?.build("kvraft-hunt", "hunt")?;
    let release = trace_hash(&hunt, &["--seeds", "30", "--seconds", "600", "--jobs", "3"])?;
    ensure!(debug == release, "the trace hash is {debug} in debug and {release} in release");
    println!("the trace hash is {debug} in debug on one thread and in release on three");
    Ok(())
}

/// Returns the combined hash of all runs.
fn trace_hash(program: &Path, arguments: &[&str]) -> Result<String> {
    let told: Value = serde_json::from_str(&output(Command::new(program).args(arguments))?)?;
    Ok(told["trace_hash"].as_str().context("the program tells the trace hash")?.to_owned())
}

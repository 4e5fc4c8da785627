//! One seed gives one run, whatever builds it and however many threads run beside it.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::planted::Scratch;
use crate::run::{build_debug, output};

/// Runs the same seeds in a debug build on one thread and in a release build on three, and demands
/// the same fingerprint of everything that happened.
///
/// The release build is `kvraft-hunt`: it holds little besides the simulator, and the check of
/// planted bugs builds it anyway.
///
/// # Errors
/// When they differ, or a run breaks a rule.
pub(crate) fn determinism(root: &Path) -> Result<()> {
    let kvraft = build_debug(root)?;
    let debug = trace_hash(&kvraft, &["sim", "--seeds", "0..30", "--json", "--jobs", "1"])?;
    let hunt = Scratch::new(root)?.build("kvraft-hunt", "hunt")?;
    let release = trace_hash(&hunt, &["--seeds", "30", "--seconds", "600", "--jobs", "3"])?;
    ensure!(debug == release, "the trace hash is {debug} in debug and {release} in release");
    println!("the trace hash is {debug} in debug on one thread and in release on three");
    Ok(())
}

/// The hash of all runs together.
fn trace_hash(program: &Path, arguments: &[&str]) -> Result<String> {
    let told: Value = serde_json::from_str(&output(Command::new(program).args(arguments))?)?;
    Ok(told["trace_hash"].as_str().context("the program tells the trace hash")?.to_owned())
}

//! Runs `kvraft chaos` on real processes: a few fixed seeds, and the search for bugs planted in
//! `server`, which the simulator cannot reach.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::planted::{Bug, Scratch};
use crate::run::{build_debug, run, target_folder};

/// A planted bug must be found within this many seeds.
const SEED_COUNT_MAX: u64 = 20;

/// Runs the built-in test with these seeds.
pub(crate) fn chaos(kvraft: &Path, seeds: Range<u64>) -> Result<()> {
    let seeds = format!("{}..{}", seeds.start, seeds.end);
    run(Command::new(kvraft).args(["chaos", "--seeds", &seeds, "--jobs", "3"]))
}

/// Plants each bug in the servers, and requires its check to fail within a few seeds from `from`.
/// The unpatched servers must pass on the same seeds.
pub(crate) fn find_bugs(root: &Path, bugs: &[Bug], from: u64) -> Result<()> {
    let kvraft = build_debug(root)?;
    let scratch = Scratch::new(root)?;
    let servers = target_folder(root)?.join("kvraft-with-a-bug");
    let mut end = from;
    for bug in bugs {
        println!("\n── {}", bug.name);
        scratch.plant(bug)?;
        // Rename the binary with the planted bug, so that it cannot be mistaken for the build
        // without it.
        fs::rename(scratch.build("kvraft", "kvraft")?, &servers)?;
        end = end.max(find(&kvraft, &servers, bug, from)? + 1);
    }
    chaos(&kvraft, from..end)
}

/// Returns the first seed on which the bug's check fails.
fn find(kvraft: &Path, servers: &Path, bug: &Bug, from: u64) -> Result<u64> {
    let check = bug.chaos_check.as_deref().context("the patch has no 'chaos:' line")?;
    for seed in from..from + SEED_COUNT_MAX {
        let mut command = Command::new(kvraft);
        command.args(["chaos", "--json", "--seed", &seed.to_string(), "--server-program"]);
        let output = command.arg(servers).stderr(Stdio::inherit()).output()?;
        ensure!(!output.stdout.is_empty(), "kvraft chaos exited with {}", output.status);
        let report: Value = serde_json::from_slice(&output.stdout)?;
        let violations = report["violations"].as_array().context("'violations' is missing")?;
        if let Some(found) = violations.iter().find(|violation| violation["check"] == check) {
            println!("  seed {seed}: {}", found["detail"]);
            return Ok(seed);
        }
    }
    bail!("check '{check}' did not find {} in {SEED_COUNT_MAX} seeds from {from}", bug.name)
}

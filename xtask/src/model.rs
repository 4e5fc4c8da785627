//! Runs `tests/support/raft-model`, which explores every event order in small clusters, within
//! bounds. Also searches for planted bugs, to show that the checker can find violations.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::planted::{Scratch, planted};
use crate::run::{cargo, run};

/// The exit code of `raft-model` for a rule violation.
const VIOLATION: i32 = 100;

/// Runs the large searches, each for at most `seconds`.
///
/// # Errors
/// Fails if a rule is violated or a search does not finish in time.
pub(crate) fn model_check(root: &Path, seconds: u64) -> Result<()> {
    for list in ["small", "large"] {
        let mut command = cargo(root);
        command.args([
            "run",
            "--profile=quick",
            "--locked",
            "--package",
            "kvraft-raft-model",
            "--",
        ]);
        run(command.args(["--list", list, "--seconds", &seconds.to_string()]))?;
    }
    Ok(())
}

/// Plants each bug that has a `model:` line and requires a violation of that rule. The unpatched
/// tree must violate none.
///
/// # Errors
/// Fails if a bug is not found by the rule that it names.
pub(crate) fn model_check_planted(root: &Path) -> Result<()> {
    let scratch = Scratch::new(root)?;
    let found = violated_rule(&scratch)?;
    ensure!(found.is_none(), "the unpatched tree violates {found:?}");
    for bug in planted(root, &[])?.iter().filter(|bug| bug.rule.is_some()) {
        scratch.plant(bug)?;
        let found = violated_rule(&scratch)?;
        ensure!(found == bug.rule, "{}: expected {:?}, got {found:?}", bug.name, bug.rule);
        println!("bug {} violates rule {found:?}", bug.name);
    }
    Ok(())
}

/// Builds and runs the model checker in the copy of the tree, and returns the first violated rule.
fn violated_rule(scratch: &Scratch) -> Result<Option<String>> {
    let mut command = Command::new(scratch.build("kvraft-raft-model", "raft-model")?);
    let output = command.args(["--list", "hunt"]).output().context("starting the model checker")?;
    let report = String::from_utf8_lossy(&output.stdout);
    let code = output.status.code();
    ensure!(
        matches!(code, Some(0 | VIOLATION)),
        "the model checker did not complete: {}",
        output.status
    );
    Ok(report.lines().find_map(|line| line.strip_prefix("FAIL ")).map(str::to_owned))
}

//! Lints the workflows and the shell scripts.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::run::{output, run};
use crate::tools::need;

/// Matches the first line of a script, or of a file that a script sources.
const SCRIPT_PATTERN: &str = "^(#!/.*[/ ](ba)?sh|# shellcheck shell=.*)$";

pub(crate) fn lint_scripts(root: &Path) -> Result<()> {
    // Without shellcheck, actionlint would silently skip the workflows' scripts.
    need(&["actionlint", "git", "shellcheck"])?;
    run(Command::new("actionlint").current_dir(root))?;

    let mut git = Command::new("git");
    git.args(["-c", "safe.directory=*", "grep", "-InE", SCRIPT_PATTERN]).current_dir(root);
    let matches = output(&mut git)?;
    let scripts = matches.lines().filter_map(|line| Some(line.split_once(":1:")?.0));
    run(Command::new("shellcheck").args(scripts).current_dir(root))
}

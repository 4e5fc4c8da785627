//! Runs the targets of `tests/fuzz`. Without a sanitizer, cargo-fuzz works with a stable compiler.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::part::Part;
use crate::run::{Step, output, run, run_all_steps};
use crate::tools::find_or_install;

/// libFuzzer is written in C++.
pub(crate) const TOOLS: &[&str] = &["g++"];

const CARGO_FUZZ_VERSION: &str = "0.13.2";
const FOLDER: &str = "tests/fuzz";
const TARGET_SECONDS: u32 = 120;

/// Fuzzes each target of this part, and leaves failing inputs in `tests/fuzz/artifacts`.
pub(crate) fn fuzz(root: &Path, part: Part) -> Result<()> {
    let program = find_or_install(root, "cargo-fuzz --locked", "cargo-fuzz", CARGO_FUZZ_VERSION)?;
    // The targets start from the workspace's versions of all libraries.
    std::fs::copy(root.join("Cargo.lock"), root.join(FOLDER).join("Cargo.lock"))?;
    let cargo_fuzz = |verb: &str| {
        let mut command = Command::new(&program);
        command.current_dir(root).args([verb, "--fuzz-dir", FOLDER]);
        command
    };
    let targets = output(&mut cargo_fuzz("list"))?;
    let mut steps = Vec::new();
    for target in part.select(targets.lines())? {
        let mut command = cargo_fuzz("run");
        command.args(["--sanitizer=none", target, "--", "-verbosity=0", "-print_final_stats=1"]);
        command.arg(format!("-max_total_time={TARGET_SECONDS}"));
        if target == "journals" {
            // Its inputs are short lists of steps.
            command.args(["-len_control=0", "-max_len=300"]);
        }
        steps.push(Step::new(target, move || run(&mut command)));
    }
    run_all_steps(steps)
}

//! Runs `cargo xtask nightly` with a script in place of the optimized program.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

/// Records its arguments, and then runs the shell command in `ENDING`.
const PROGRAM: &str = r#"#!/bin/sh
echo "$*" >>calls
echo '{"failures": [], "differing": [], "pairs": {"get while loading": 1}}'
eval "$ENDING"
"#;

/// Returns the result in the step's row, or nothing if no table was printed.
fn run_step(folder: &Path, flags: &str, ending: &str) -> String {
    let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
    xtask.args(["nightly", "new-seeds"]).args(flags.split(' ')).current_dir(folder);
    xtask.env("CARGO_TARGET_DIR", folder).env("ENDING", ending);
    let output = xtask.output().expect("xtask starts");
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.success(), ending == "true", "{flags}: {output:?}");
    text.rsplit('|').nth(1).unwrap_or_default().trim().to_owned()
}

#[test]
fn resumed_run_skips_only_steps_that_passed_with_its_settings() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    fs::write(folder.join("kvraft"), PROGRAM).unwrap();
    fs::set_permissions(folder.join("kvraft"), fs::Permissions::from_mode(0o755)).unwrap();
    let calls = || fs::read_to_string(folder.join("calls")).unwrap();
    let count_calls = |seeds: &str| calls().matches(seeds).count();

    assert_eq!(run_step(folder, "--list", "true"), "not run");
    assert_eq!(run_step(folder, "--seed 1 --binary kvraft", "false"), "FAILED");
    assert_eq!(run_step(folder, "--resume", "true"), "passed");
    assert_eq!(run_step(folder, "--resume", "true"), "passed");
    assert_eq!(count_calls("8100..16200"), 2);

    // An interruption cancels the earlier pass.
    assert_eq!(run_step(folder, "--seed 1 --binary kvraft", "kill $PPID"), "");
    assert_eq!(run_step(folder, "--list", "true"), "unfinished");
    assert_eq!(run_step(folder, "--resume", "true"), "passed");
    assert_eq!(count_calls("8100..16200"), 4);

    assert_eq!(run_step(folder, "--resume --seed 2", "true"), "passed");
    assert_eq!(count_calls("16200..24300"), 1);
}

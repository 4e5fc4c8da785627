//! Tests the selection of cases.

use std::process::Command;

#[test]
fn sweep_without_a_matching_case_fails() {
    let arguments = "sweep --kvraft unused --out unused --seeds 0..100 --only Misspelled";
    let output = Command::new(env!("CARGO_BIN_EXE_damage")).args(arguments.split(' ')).output();
    let output = output.expect("the program is built");
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("no case matches"));
}

//! Tests that input from a writer that has failed changes nothing.

use crate::nodes::{Node, assert_fails, assert_succeeds, cluster, success};

const TIMEOUT: &str = "--command-timeout=4m";

const TRANSFER: &str = "value(\"a\") = \"10\"\n\nput a 90\nput b 11\n\nput c 1\n\n";

fn node(name: &str) -> Node {
    let node = cluster(&format!("truncated-{name}"), 1).remove(0);
    node.put("a", "10");
    node
}

/// The keys from `a` to `c` and their values.
fn state(node: &Node) -> String {
    success(&node.execute(&["get", "a", "d", TIMEOUT])).replace('\n', " ")
}

#[test]
fn put_rejects_empty_input() {
    let node = node("put");
    assert_fails(&node.execute_with_input(&["put", "a"], ""), &["standard input is empty"]);
    assert_eq!(state(&node), "a 10 ");
    success(&node.execute(&["put", "a", "", TIMEOUT]));
    assert_eq!(state(&node), "a  ");
}

#[test]
fn transaction_that_is_cut_at_any_byte_is_not_run() {
    let node = node("txn");
    for size in 0..TRANSFER.len() {
        let cut = &TRANSFER[..size];
        assert_fails(&node.execute_with_input(&["txn"], cut), &["was not run"]);
        let script = format!("txn\n{cut}");
        assert_fails(&node.execute_with_input(&["client", TIMEOUT], script), &["was not run"]);
    }
    assert_eq!(state(&node), "a 10 ");
    let from_windows = format!("\u{feff}{}", TRANSFER.replace('\n', "\r\n"));
    assert_succeeds(&node.execute_with_input(&["txn", TIMEOUT], from_windows), &["SUCCESS"]);
    assert_eq!(state(&node), "a 90 b 11 ");
}

#[test]
fn script_runs_only_its_complete_lines() {
    let node = node("client");
    for flags in [&[][..], &["--ch-capacity=4"]] {
        let arguments = [&["client", TIMEOUT], flags].concat();
        let output = node.execute_with_input(&arguments, "put b 11\nput a 9");
        assert_fails(&output, &["the last line may be truncated"]);
        assert_eq!(state(&node), "a 10 b 11 ");
    }
    let output = node.execute_with_input(&["watch", "-i"], "watch a -- ech");
    assert_fails(&output, &["the last line may be truncated"]);
}

#[test]
fn rest_of_an_unreadable_transaction_is_not_run_as_commands() {
    let node = node("unreadable");
    let script = b"txn\nvalue(\"a\") = \"\xff\"\n\nput a 0\n\n\n";
    assert_fails(&node.execute_with_input(&["client", TIMEOUT], script), &["not UTF-8"]);
    assert_eq!(state(&node), "a 10 ");
}

#[test]
fn transaction_with_too_many_lines_is_rejected_before_it_ends() {
    let node = node("lines");
    let lines = "c(\"a\") = \"1\"\n".repeat(70_000);
    for (command, start) in [("txn", ""), ("client", "txn\n")] {
        let output = node.execute_with_input(&[command, TIMEOUT], format!("{start}{lines}"));
        assert_fails(&output, &["more than 65536 lines"]);
    }
}

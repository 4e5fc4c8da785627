//! Tests the hints and warnings for common mistakes.

use crate::nodes::{assert_fails, assert_succeeds, cluster, run, stderr, success};

#[test]
fn set_suggests_put_only_as_a_command() {
    assert_fails(&run(&["-w", "json", "set", "k", "v"]), &["kvraft put"]);
    assert!(!stderr(&run(&["user", "set"])).contains("kvraft put"));
}

#[test]
fn range_deletion_warns_in_scripts_too() {
    let node = cluster("hints-del", 1).remove(0);
    let warns = |arguments: &[&str], input: &str| {
        let output =
            node.execute_with_input(&[arguments, &["--command-timeout=4m"]].concat(), input);
        success(&output);
        stderr(&output).contains("warning: this deletes ALL keys")
    };
    assert!(warns(&["del", "a", "d"], ""));
    assert!(warns(&["txn"], "\ndel a d\n\n\n"));
    assert!(warns(&["client"], "del a d\n"));
    assert!(warns(&["del", "", "--prefix"], ""));
    assert!(!warns(&["del", "a", "d", "--range"], ""));
    assert!(!warns(&["del", "a", "--prefix"], ""));
}

#[test]
fn kubernetes_benchmark_keeps_the_history_of_other_keys() {
    let node = cluster("hints-bench", 1).remove(0);
    node.put("first", "2");
    let bench = "bench kubernetes --key-space 4 --clients 2 --rate 50 --nodes 2 --duration 500ms \
                 --compact-interval 50ms --command-timeout 120s";
    let output = node.execute(&bench.split(' ').collect::<Vec<_>>());
    assert_succeeds(&output, &["--compact-all", "compactions: 0 done"]);
    success(&node.execute(&["get", "first", "--rev", "2", "--command-timeout", "4m"]));
}

//! The commands that `kvraft cluster` prints, and that `kvraft status` advises for its servers.

use std::{fs::File, process::Command};

use kvraft_launcher::Guard;

use super::{assert_advises, assert_serving, finding, next_command, run_against};
use crate::nodes::{KVRAFT, Node, TEST_TIME_MAX, assert_fails, nodes, run, spawn, success};

/// Starts `kvraft cluster` at the address of `node`, and returns its first output.
fn start_cluster(node: &Node, flag: &str) -> (Guard, String) {
    let (_, port) = node.client.split_once(':').unwrap();
    let mut command = Command::new(KVRAFT);
    command.args(["cluster", flag, "--base-port", port, "--data-dir"]).arg(&node.data);
    let cluster = spawn(&mut command, &node.log.path);
    node.put("first", "1");
    (cluster, node.wait_for_text("inject a fault", || node.log()))
}

/// Runs the command for adding a server that the cluster has printed.
fn start_added_server(output: &str, node: &Node) -> Guard {
    let (_, rest) = output.split_once("add a server:\n").expect(output);
    let (command, _) = rest.split_once("\n\n").expect(output);
    spawn(Command::new("sh").args(["-c", &format!("exec {command}")]), &node.log.path)
}

#[test]
fn status_brings_back_each_server_after_one_was_replaced() {
    // These nodes only provide the addresses and the logs.
    let nodes = nodes("advice-local", 4);
    let (_, port) = nodes[0].client.split_once(':').unwrap();
    let (mut cluster, output) = start_cluster(&nodes[0], "--proxy");
    let inject = |fault, server| run(&["cluster", fault, server, "--base-port", port]);
    let added = start_added_server(&output, &nodes[3]);
    assert_serving(&nodes);

    drop(added);
    assert_eq!(next_command(&finding(&nodes[2], "server-4 is down")), "kvraft server FLAGS");
    assert_fails(&inject("restart", "server-4"), &["only the servers that it started"]);
    let _added = start_added_server(&output, &nodes[3]);
    assert_serving(&nodes);
    run_against("kvraft member remove server-1", &nodes[2]);
    for text in ["server-1 was removed", "server-1 exited"] {
        nodes[0].wait_for_text(text, || nodes[0].log());
    }

    for fault in ["kill", "pause", "disconnect"] {
        success(&inject(fault, "server-2"));
        let finding = finding(&nodes[2], "server-2 is down");
        assert_advises(next_command(&finding), &format!("--base-port {port}"));
        success(&run(&Vec::from_iter(next_command(&finding).split(' ').skip(1))));
        assert_serving(&nodes[1..]);
    }
    success(&inject("kill", "all"));
    success(&inject("restart", "all"));
    assert_fails(&inject("restart", "server-1"), &["was removed"]);
    assert_serving(&nodes[1..]);
    cluster.stop("TERM", TEST_TIME_MAX).unwrap();
}

#[test]
fn second_signal_kills_a_server_that_does_not_stop() {
    let node = nodes("local-stuck", 1).remove(0);
    let (mut cluster, output) = start_cluster(&node, "-n1");
    let pid = output.split_whitespace().skip_while(|word| *word != "-9").nth(1).unwrap();
    // The server stops at the end of its input, which a second writer prevents.
    let _writer = File::options().write(true).open(format!("/proc/{pid}/fd/0")).unwrap();
    cluster.signal("TERM").unwrap();
    cluster.stop("INT", TEST_TIME_MAX).unwrap_err();
    assert_advises(&node.log(), "not stopped cleanly: server-1: signal: 9");
}

//! The commands that `kvraft cluster` prints, and that `kvraft status` advises for its servers.

use std::process::Command;

use kvraft_launcher::Guard;

use super::{assert_advises, assert_serving, finding, next_command, run_against};
use crate::nodes::{KVRAFT, Node, TEST_TIME_MAX, assert_fails, nodes, run, spawn, success};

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
    let mut command = Command::new(KVRAFT);
    command.args(["cluster", "--proxy", "--base-port", port, "--data-dir"]).arg(&nodes[0].data);
    let mut cluster = spawn(&mut command, &nodes[0].log.path);
    let inject = |fault, server| run(&["cluster", fault, server, "--base-port", port]);
    nodes[0].put("first", "1");
    let output = nodes[0].wait_for_text("inject a fault", || nodes[0].log());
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

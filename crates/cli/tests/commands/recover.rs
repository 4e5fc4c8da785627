//! Tests recovery from permanent loss of quorum: one of three servers continues alone with all its
//! data and grows back to three. Also tests which member id a server with an empty directory gets.

mod logins;
mod returns;
mod revisions;

use std::{fs, process::Output};

use kvraft_client::{EndpointId, NewMember};
use kvraft_wait::soon;
use serde_json::Value;

use crate::nodes::{
    Node, assert_fails, assert_succeeds, block_on, combined, first_members, found, nodes, run,
    success, text,
};

/// A store's hash at a revision.
fn hash(node: &Node, revision: i64) -> u32 {
    block_on(node.connect().hash_kv(EndpointId(0), revision)).unwrap().hash
}

/// Returns the revision and key count from a linearizable read.
fn count(node: &Node) -> (i64, i64) {
    let arguments = ["get", "", "--prefix", "--count-only", "-w", "json"];
    let printed = node.wait(&arguments, |_| true);
    let response: Value = serde_json::from_str(&printed).unwrap();
    (response["header"]["revision"].as_i64().unwrap(), response["count"].as_i64().unwrap())
}

fn recover(node: &Node, more: &[&str]) -> Output {
    let arguments = ["recover", "--force-new-cluster", "--data-dir", text(&node.data)];
    run(&[&arguments, more].concat())
}

/// With `--keep-revisions`, recovery keeps every key and revision. It is rejected while a quorum
/// responds, asks for confirmation, locks out the old servers, and allows growing back to three.
#[test]
fn single_survivor_recovers_the_cluster() {
    let mut nodes = nodes("recover", 5);
    found(&mut nodes[..3], &[]);
    for at in 0..20 {
        nodes[0].put(&format!("k{at}"), &format!("v{at}"));
    }
    nodes[0].wait(&["del", "k3"], |printed| printed == "1\n");
    let before = count(&nodes[0]);
    assert_eq!(before.1, 19);
    // The linearizable read above ensures that this server has applied the revision.
    let state = hash(&nodes[0], before.0);

    assert_fails(&recover(&nodes[0], &["--yes"]), &["another process"]);
    nodes[0].kill();
    assert_fails(&recover(&nodes[0], &["--yes"]), &["refused", "quorum"]);
    nodes[1].kill();
    assert_fails(&recover(&nodes[0], &["--yes"]), &["(s2) form a quorum"]);
    nodes[2].kill();
    fs::remove_dir_all(&nodes[1].data).unwrap();
    assert_fails(&recover(&nodes[0], &[]), &["the cluster was not changed"]);
    // Restart a server with an empty data directory. It responds, but must not count towards a
    // quorum.
    let first = first_members(&nodes[..3]);
    nodes[1].start(&["--initial-cluster-token", "t", "--initial-cluster", &first, "--auto-tls"]);
    let refusal = |more: &[&str]| {
        let output = recover(&nodes[0], more);
        assert_fails(&output, &[]);
        combined(&output)
    };
    nodes[0].wait_for_text("(s1) did not report whether it has data", || refusal(&[]));
    let endpoint_flags = ["--endpoints", &nodes[1].client, "--insecure-skip-tls-verify"];
    nodes[0].wait_for(|| match refusal(&endpoint_flags) {
        printed if printed.contains("Without data: ") && printed.contains("not a quorum") => Ok(()),
        printed => Err(printed),
    });
    nodes[1].kill();
    fs::remove_dir_all(&nodes[1].data).unwrap();
    let output = recover(&nodes[0], &["--yes", "--keep-revisions"]);
    assert_succeeds(&output, &["are lost, even if they were acknowledged", "can miss changes"]);
    let output = recover(&nodes[0], &["--yes", "--keep-revisions", "--cluster-id", "4711"]);
    assert_succeeds(&output, &["with --cluster-id 0x1267", &nodes[1].peer, &nodes[2].peer]);
    let founding_flags = ["--initial-cluster-token", "t", "--initial-cluster", &first];
    nodes[0].start(&[&founding_flags[..], &["--cluster-id", "0x1267"]].concat());
    assert_eq!(count(&nodes[0]), before);
    assert_eq!(hash(&nodes[0], before.0), state);
    // The recovered server's flight recording spans the old and the new cluster. It must still
    // replay, even together with the recording of a server of the old cluster.
    success(&run(&["replay", text(&nodes[0].data), text(&nodes[2].data)]));
    grow_again(&mut nodes, before, state);
}

fn grow_again(nodes: &mut [Node], before: (i64, i64), state: u32) {
    // The old server that still has its data cannot rejoin.
    nodes[2].start(&[]);
    let through = nodes[0].client.clone();
    for at in [3, 4] {
        nodes[at].start(&["--join", &through]);
        let voter = format!(", started, s{at}, ");
        let is_voter = |line: &str| line.contains(&voter) && line.ends_with("false");
        nodes[0].wait(&["member", "list"], |printed| printed.lines().any(is_voter));
    }
    nodes[4].put("after", "all");
    let now = (before.0 + 1, before.1 + 1);
    for at in [0, 3, 4] {
        assert_eq!(count(&nodes[at]), now);
        assert_eq!(hash(&nodes[at], before.0), state);
    }
    let status = nodes[2].execute(&["get", "after"]);
    assert!(!status.status.success(), "a server of the old cluster serves nothing");
    nodes[0].kill();
    nodes[3].wait(&["get", "after", "--print-value-only"], |printed| printed == "all\n");
    // A new server that has lost its data must not come back as the same member.
    nodes[4].kill();
    fs::remove_dir_all(&nodes[4].data).unwrap();
    nodes[0].start(&[]);
    nodes[3].wait(&["member", "list"], |_| true);
    let listen = [nodes[4].client.as_str(), &nodes[4].peer];
    let arguments = ["server", "--name", "s4", "--data-dir", text(&nodes[4].data), "--join"];
    let own = [nodes[3].client.as_str(), "--listen-client", listen[0], "--listen-peer", listen[1]];
    assert_fails(&run(&[&arguments[..], &own].concat()), &["has lost its data"]);
}

/// Adds a voter as `etcdctl member add` does without `--learner`. `kvraft member add` cannot do
/// this.
fn add_voter(node: &Node, peer: &str) {
    // The request is rejected until every voter is connected.
    block_on(soon(async || node.connect().member_add([peer], NewMember::Voter).await.ok()));
}

/// A member added as a voter stays a learner until it starts, so no quorum has counted it. A new
/// server can therefore safely start as that member, with the id that `member add` returned.
#[test]
fn a_voter_that_was_added_keeps_its_id() {
    let mut nodes = nodes("join", 3);
    found(&mut nodes[..2], &[]);
    let started = ", started, s1, ";
    nodes[0].wait(&["member", "list"], |printed| printed.contains(started));
    let peer = nodes[2].peer.clone();
    add_voter(&nodes[0], &peer);
    let list = nodes[0].wait(&["member", "list"], |printed| printed.contains(", unstarted, , "));
    let unstarted = list.lines().find(|line| line.contains(", unstarted, , ")).unwrap();
    let voter = unstarted.split(',').next().unwrap();
    assert!(unstarted.contains(&peer) && unstarted.ends_with("true"), "{list}");
    let through = nodes[0].client.clone();
    nodes[2].start(&["--join", &through]);
    let own = format!("{voter}, started, s2, ");
    let is_voter = |line: &str| line.starts_with(&own) && line.ends_with("false");
    let list = nodes[0].wait(&["member", "list"], |printed| printed.lines().any(is_voter));
    assert_eq!(list.lines().count(), 3, "{list}");
    nodes[2].put("k", "v");
}

#[test]
fn flag_and_setting_raise_the_revision_once() {
    let mut nodes = nodes("recover-raise", 1);
    found(&mut nodes, &[]);
    let node = &mut nodes[0];
    node.put("k", "v");
    node.kill();
    assert_succeeds(&recover(node, &["--yes", "--start-revision", "500"]), &["revision is 500"]);
    node.start(&[]);
    assert_eq!(count(node), (500, 1));

    let forced = ["--set=force-new-cluster=true", "--set=force-new-cluster-raises-revision=true"];
    node.kill();
    node.start(&forced);
    let raised = count(node);
    assert!(raised.0 > 500 && raised.1 == 1, "{raised:?}");
    node.kill();
    node.start(&forced);
    assert_eq!(count(node), raised);
}

//! The procedures that replace a member or a quorum, with data of each origin.

use std::{fs, process::Command};

use super::{
    assert_advises, assert_serving, exit_log, finding,
    origin::{EXISTING, Origin},
    quoted, run_against,
};
use crate::nodes::{Node, combined, run, success, text};

/// Follows the message with which the server exits, and which advises a new member.
fn replace(origin: Origin, nodes: &mut [Node], at: usize) {
    nodes[at].start(&[]);
    let message = exit_log(&mut nodes[at]);
    run_against(quoted(&message, "kvraft member remove"), &nodes[(at + 1) % 3]);
    if nodes[at].data.exists() {
        nodes[at].wipe().unwrap();
    }
    origin.join(nodes, at, &message);
}

fn lose_disk(origin: Origin, nodes: &mut [Node]) {
    nodes[2].wipe().unwrap();
    if origin == Origin::Adopted {
        // Without its flag, a server that was added later tries to found another cluster.
        let node = &mut nodes[2];
        node.flags.retain(|flag| flag != EXISTING);
        node.start(&[]);
        node.wait_for_text("was added later needs", || node.log());
        assert_advises(&node.log(), EXISTING);
        node.wipe().unwrap();
        node.flags.push(EXISTING.to_owned());
    }
    replace(origin, nodes, 2);
}

fn start_on_older_copy(origin: Origin, nodes: &mut [Node]) {
    let copy = nodes[1].data.with_extension("copy");
    nodes[1].kill();
    success(&Command::new("cp").arg("-a").args([&nodes[1].data, &copy]).output().unwrap());
    nodes[1].start(&[]);
    // Only a leader learns how much a member has acknowledged.
    nodes[0].wait(&["move-leader", &nodes[0].peer], |_| true);
    assert_serving(nodes);
    nodes[1].wipe().unwrap();
    fs::rename(copy, &nodes[1].data).unwrap();
    replace(origin, nodes, 1);
}

fn remove_running_member(origin: Origin, nodes: &mut [Node]) {
    run_against("kvraft member remove s2", &nodes[0]);
    let message = exit_log(&mut nodes[2]);
    nodes[2].wipe().unwrap();
    origin.join(nodes, 2, &message);
}

fn lose_quorum(origin: Origin, nodes: &mut [Node]) {
    nodes[1].wipe().unwrap();
    nodes[2].wipe().unwrap();
    let finding = finding(&nodes[0], "1 of 3 voters up");
    let help =
        success(&run(&Vec::from_iter(quoted(&finding, "kvraft recover").split(' ').skip(1))));
    assert_advises(&help, "kvraft recover --force-new-cluster --data-dir");
    nodes[0].kill();
    let mut recover = vec!["recover", "--force-new-cluster", "--data-dir", text(&nodes[0].data)];
    assert_advises(&combined(&run(&recover)), "add --yes");
    recover.push("--yes");
    let message = success(&run(&recover));
    assert_advises(&message, "Start it with its usual settings");
    nodes[0].start(&[]);
    let lost = message.lines().find(|line| line.ends_with(&nodes[2].peer)).expect(&message);
    let id = lost.split_whitespace().next().unwrap();
    run_against(&quoted(&message, "kvraft member remove").replace("ID", id), &nodes[0]);
    origin.join(&mut nodes[..2], 1, &message);
}

/// The first server keeps its original data and settings until the last procedure.
fn follow_all(origin: Origin) {
    let mut nodes = origin.start();
    lose_disk(origin, &mut nodes);
    start_on_older_copy(origin, &mut nodes);
    remove_running_member(origin, &mut nodes);
    lose_quorum(origin, &mut nodes);
}

#[test]
fn founded_cluster_replaces_its_members_and_its_quorum() {
    follow_all(Origin::Founded);
}

#[test]
fn adopted_cluster_replaces_its_members_and_its_quorum() {
    follow_all(Origin::Adopted);
}

#[test]
fn restored_cluster_replaces_its_members_and_its_quorum() {
    follow_all(Origin::Restored);
}

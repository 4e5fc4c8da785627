//! Tests that a backup or export is complete and trustworthy, or else fails.

use std::{fs, path::Path, process::Output};

use kvraft_client::proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};

use super::load;
use crate::{
    fixtures::{flip_bit, unpack},
    nodes::{
        Node, assert_fails, assert_succeeds, block_on, cluster, folder, found, nodes, run, success,
        text,
    },
};

fn back_up(file: &Path, nodes: &[&Node], flags: &[&str]) -> Output {
    let endpoints = Vec::from_iter(nodes.iter().map(|node| node.client.as_str())).join(",");
    run(&[&["backup", text(file), "--overwrite", "--endpoints", &endpoints], flags].concat())
}

fn verify(file: &Path) -> Output {
    run(&["backup", "--verify", text(file)])
}

fn contains(file: &Path, value: &str) -> bool {
    fs::read(file).unwrap().windows(value.len()).any(|it| it == value.as_bytes())
}

fn member_id(node: &Node) -> u64 {
    block_on(async { node.connect().member_list().await }).unwrap().header.unwrap().member_id
}

fn raise_corrupt_alarm(node: &Node, member_id: u64) {
    let action = AlarmAction::Activate.into();
    let alarm = AlarmType::Corrupt.into();
    block_on(async { node.connect().alarm(AlarmRequest { action, member_id, alarm }).await })
        .unwrap();
}

#[test]
fn member_without_a_quorum_is_saved_only_on_request() {
    let mut nodes = cluster("backup-stale", 3);
    let file = nodes[0].data.with_extension("db");
    nodes[0].kill();
    nodes[1].put("key", "<acknowledged>");
    success(&back_up(&file, &[&nodes[0], &nodes[1]], &["--command-timeout", "4m"]));
    assert!(contains(&file, "<acknowledged>"));

    nodes[1..].iter_mut().for_each(|node| node.kill());
    nodes[0].start(&[]);
    nodes[0].wait(&["get", "first", "--consistency", "s"], |_| true);
    assert_fails(&back_up(&file, &[&nodes[0]], &["--command-timeout", "2s"]), &["--allow-stale"]);
    assert!(contains(&file, "<acknowledged>"), "the existing backup is kept");
    let output = back_up(&file, &[&nodes[0]], &["--allow-stale"]);
    assert_succeeds(&output, &["may lack acknowledged writes"]);
    assert!(!contains(&file, "<acknowledged>"));
}

#[test]
fn accused_member_is_avoided_and_its_data_is_refused() {
    let mut nodes = cluster("backup-accused", 2);
    let file = nodes[0].data.with_extension("db");
    let new = nodes[0].data.with_extension("new");
    raise_corrupt_alarm(&nodes[0], member_id(&nodes[0]));
    let output = back_up(&file, &[&nodes[0], &nodes[1]], &[]);
    assert_succeeds(&output, &[&format!("saved from {}", nodes[1].client)]);
    success(&verify(&file));

    assert_fails(&back_up(&file, &[&nodes[0]], &["--allow-stale"]), &["--allow-corrupt"]);
    assert_succeeds(&back_up(&file, &[&nodes[0]], &["--allow-corrupt"]), &["CORRUPT"]);
    assert_fails(&verify(&file), &["CORRUPT"]);
    assert_fails(&nodes[1].execute(&["revert", "first", "--from", text(&file)]), &["CORRUPT"]);
    assert_fails(&load("restore", &file, &new, &["--skip-hash-check"]), &["--allow-corrupt"]);
    assert_succeeds(&load("restore", &file, &new, &["--allow-corrupt"]), &["may be wrong"]);

    // An alarm without a member means that no majority agrees.
    raise_corrupt_alarm(&nodes[1], 0);
    assert_fails(&back_up(&file, &[&nodes[0], &nodes[1]], &[]), &["--allow-corrupt"]);

    nodes[0].kill();
    let export = ["export", text(&file), "--overwrite", "--data-dir", text(&nodes[0].data)];
    assert_fails(&run(&export), &["CORRUPT", "--salvage"]);
    assert_succeeds(&run(&[&export[..], &["--salvage"]].concat()), &["CORRUPT"]);
    assert_fails(&verify(&file), &["CORRUPT"]);
}

#[test]
fn quotas_are_restored_with_their_usage() {
    let mut nodes = nodes("backup-quotas", 2);
    found(&mut nodes[..1], &[]);
    let file = nodes[0].data.with_extension("db");
    nodes[0].put("team/key", "value");
    nodes[0].wait(&["quota", "set", "team/", "1KiB"], |_| true);
    let quotas = |node: &Node| block_on(async { node.connect().quotas().await }).unwrap();
    success(&back_up(&file, &[&nodes[0]], &[]));

    let held = nodes[1].data.with_extension("held");
    let output = load("restore", &file, &held, &["--hold-cluster-version", "7"]);
    assert_succeeds(&output, &["prefix quotas left out: 1"]);
    success(&load("restore", &file, &nodes[1].data, &["--name", "s1"]));
    nodes[1].start(&[]);
    assert_eq!(quotas(&nodes[1]), quotas(&nodes[0]));
    assert_fails(&nodes[1].execute(&["put", "team/large", &"v".repeat(1024)]), &["team/"]);
}

#[test]
fn export_of_a_log_with_a_lost_write_needs_salvage() {
    let mut nodes = nodes("export-lost", 2);
    // Damage is harmless once a checkpoint covers it.
    found(&mut nodes, &["--set=limits.checkpoint-interval=1h"]);
    for (key, value) in [("earlier", "1"), ("key", "<acknowledged>"), ("later", "1")] {
        nodes[0].put(key, value);
    }
    nodes.iter_mut().for_each(|node| node.kill());
    flip_bit(&nodes[0].data.join("journal"), "<acknowledged>");
    let file = nodes[0].data.with_extension("db");
    let export = ["export", text(&file), "--data-dir", text(&nodes[0].data)];
    assert_fails(&run(&export), &["log is lost", "--salvage"]);
    assert!(!file.exists());
    assert_succeeds(
        &run(&[&export[..], &["--salvage"]].concat()),
        &["may be missing from the log"],
    );
}

#[test]
fn etcd_data_directory_is_not_reported_as_verified() {
    let etcd = folder("verify-etcd");
    unpack("etcd-3.4/db.gz", &etcd.join("member/snap/db"));
    unpack("etcd-3.4/log.wal.gz", &etcd.join("member/wal/0.wal"));
    assert_fails(&verify(&etcd), &["cannot be verified"]);
}

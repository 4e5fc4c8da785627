//! The advice for servers that wait, or refuse their settings.

use std::fs;

use super::{
    assert_advises, assert_serving, exit_log, finding,
    origin::{founding_flags, use_etcd_flags, write_etcd_data},
    quoted,
};
use crate::{
    nodes::{cluster, combined, nodes, run, text},
    shell::run_script,
};

#[test]
fn status_names_the_initial_members_that_a_new_cluster_waits_for() {
    let mut nodes = nodes("advice-new", 3);
    let flags = founding_flags(&nodes);
    for node in &mut nodes {
        node.flags.clone_from(&flags);
    }
    nodes[0].start(&["--auto-rejoin"]);
    let first = finding(&nodes[0], "wait for the other initial members");
    assert!(first.contains("s1") && first.contains("s2") && !first.contains("recover"), "{first}");
    nodes[1].start(&["--auto-rejoin"]);
    assert_advises(&finding(&nodes[0], "initial members: s2."), "Start those servers");
    let put = || combined(&nodes[0].execute(&["put", "k", "v", "--command-timeout=200ms"]));
    nodes[0].wait_for_text("wait for the other initial members", put);
    nodes[2].start(&["--auto-rejoin"]);
    nodes[0].put("first", "1");
    assert_serving(&nodes);
}

#[test]
fn empty_server_starts_without_the_setting_that_it_refuses() {
    for (flag, advice) in [
        ("--auto-rejoin", "once without auto-rejoin"),
        ("--set=force-new-cluster=true", "remove that setting"),
    ] {
        let mut nodes = nodes("advice-empty", 1);
        nodes[0].start(&[flag]);
        assert_advises(&exit_log(&mut nodes[0]), advice);
        nodes[0].start(&[]);
        nodes[0].put("first", "1");
        nodes[0].start(&[flag]);
        assert_serving(&nodes);
    }
}

#[test]
fn server_with_other_ids_starts_without_them_or_with_the_listed_one() {
    let mut nodes = cluster("advice-ids", 1);
    let list = nodes[0].wait(&["member", "list"], |_| true);
    nodes[0].start(&["--cluster-id=9"]);
    assert_advises(&exit_log(&mut nodes[0]), "leave out");
    nodes[0].start(&[]);
    assert_serving(&nodes);
    nodes[0].start(&["--member", list.split(',').next().unwrap()]);
    assert_serving(&nodes);
}

#[test]
fn etcds_database_is_served_after_each_refusal_is_followed() {
    let mut nodes = nodes("advice-etcd", 1);
    write_etcd_data(&nodes[0]);
    fs::remove_dir_all(nodes[0].data.join("member/wal")).unwrap();
    nodes[0].start(&[]);
    assert_advises(&exit_log(&mut nodes[0]), "'kvraft etcd");
    use_etcd_flags(&mut nodes);
    nodes[0].start(&[]);
    assert_advises(&exit_log(&mut nodes[0]), "add --force-new-cluster");
    nodes[0].start(&["--force-new-cluster"]);
    nodes[0].put("first", "1");
    nodes[0].wait_for_text("remove force-new-cluster", || nodes[0].log());
    nodes[0].start(&[]);
    assert_serving(&nodes);
    nodes[0].wait(&["user", "list"], |users| users.lines().count() == 2);
}

#[test]
fn data_directory_is_restored_through_the_advised_export() {
    let mut nodes = cluster("advice export", 1);
    nodes[0].kill();
    let root = nodes[0].data.parent().unwrap().to_owned();
    let new = root.join("new");
    let refusal = combined(&run(&["restore", text(&nodes[0].data), "--data-dir", text(&new)]));
    let export = refusal.split('`').find(|it| it.starts_with("kvraft export")).expect(&refusal);
    let restore = format!(
        "kvraft restore exported.db --data-dir new --name s0 --initial-cluster s0={}",
        nodes[0].peer
    );
    let printed = run_script(&root, &format!("{export}\n{restore}"));
    assert_eq!(quoted(&printed, "kvraft server"), "kvraft server --data-dir new");
    nodes[0].data = new;
    nodes[0].start(&[]);
    assert_serving(&nodes);
}

//! The commands and ids that client commands print.

use std::process::Command;

use super::{assert_advises, assert_serving, finding, next_command, origin::Origin, paste, quoted};
use crate::{
    fixtures::raise_corrupt_alarm,
    nodes::{KVRAFT, Node, cluster, combined, found, nodes, spawn, success},
};

fn decimal_id(node: &Node) -> String {
    node.status()["header"]["member_id"].to_string()
}

#[test]
fn added_member_is_removed_or_started_with_the_printed_commands() {
    let mut nodes = nodes("advice-add", 2);
    found(&mut nodes[..1], &[]);
    nodes[0].put("first", "1");
    let add = ["member", "add", "s1", "--peer", &nodes[1].peer, "--command-timeout=4m"];
    paste(quoted(&nodes[0].wait(&add, |_| true), "kvraft member remove"), &nodes[0]);
    let printed = nodes[0].wait(&add, |_| true);
    assert_advises(next_command(&finding(&nodes[0], "member-down")), "--join");
    let start = printed.lines().find_map(|line| line.strip_prefix("  kvraft ")).expect(&printed);
    let mut command = Command::new(KVRAFT);
    command.args(start.split(' ')).current_dir(nodes[1].data.parent().unwrap());
    let _added = spawn(&mut command, &nodes[1].log.path);
    assert_serving(&nodes);
}

#[test]
fn diverged_member_is_replaced_although_etcdctl_ignores_our_variables() {
    let mut nodes = Origin::Founded.start();
    raise_corrupt_alarm(&nodes[0], &nodes[2]);
    let mut status = Command::new(KVRAFT);
    status.args(["status", "--check"]).env("KVRAFT_ENDPOINTS", &nodes[0].client);
    let printed = nodes[0].wait_for_text("has diverged", || combined(&status.output().unwrap()));
    paste(next_command(&finding(&nodes[0], "has diverged")), &nodes[0]);
    nodes[0].wait(&["member", "list"], |list| list.lines().count() == 2);
    paste(quoted(&printed, "etcdctl alarm disarm"), &nodes[0]);
    nodes[2].wipe().unwrap();
    let join = format!("--join={}", nodes[0].client);
    nodes[2].flags = vec![join];
    nodes[2].start(&[]);
    assert_serving(&nodes);
}

#[test]
fn advised_commands_keep_the_endpoints_and_tls_flags() {
    let mut node = cluster("advice-tls", 1).remove(0);
    node.put("1", "foreign");
    node.environment.push(("ETCD_ROOT_PASSWORD".into(), "secret".into()));
    node.start(&["--auto-tls", "--set=bcrypt-cost=4"]);
    let execute = |words: &str| {
        node.execute(&Vec::from_iter(words.split(' ').chain(["--insecure-skip-tls-verify"])))
    };
    let refusal = node.wait_for_text("kvraft del", || combined(&execute("replication-test")));
    paste(quoted(&refusal, "kvraft del"), &node);
    success(&execute("replication-test"));

    let printed = node.wait_for_text("auth enable", || combined(&execute("status --check")));
    paste(&format!("yes secret | {}", quoted(&printed, "kvraft user add")), &node);
    paste(next_command(printed.lines().find(|it| it.contains("auth enable")).unwrap()), &node);
    let port = kvraft_ports::free_ports(1).unwrap();
    let add =
        format!("member add x --peer=127.0.0.1:{port} --user=root:secret --command-timeout=4m");
    let added = success(&execute(&add));
    assert!(!added.contains("secret"), "{added}");
    paste(&format!("echo secret | {}", quoted(&added, "kvraft member remove")), &node);
}

#[test]
fn printed_names_and_ids_are_accepted_as_arguments() {
    let node = cluster("advice-names", 1).remove(0);
    let list = node.wait(&["member", "list"], |list| list.contains(&node.client));
    let [id, _, name, peer, client, _] = list.split(", ").collect::<Vec<_>>()[..] else {
        panic!("{list}");
    };
    for word in [id, name, peer, client, &node.client, &decimal_id(&node)] {
        success(&node.execute(&["move-leader", word, "--command-timeout=4m"]));
    }
    node.request(r#"POST /v3/lease/grant {"ID":"-5","TTL":"600"}"#);
    let leases = node.wait(&["lease", "list"], |list| list.lines().count() == 2);
    let lease = leases.lines().next_back().unwrap();
    success(&node.execute(&["lease", "revoke", lease, "--command-timeout=4m"]));
}

//! Tests which warnings about peers are logged while servers start.

use std::{fs, process::Command};

use crate::nodes::{KVRAFT, first_members, nodes, spawn, text};

#[test]
fn a_healthy_local_cluster_starts_without_warnings() {
    let nodes = nodes("quiet-start", 3);
    let base_port = nodes[0].client.rsplit(':').next().unwrap();
    let mut command = Command::new(KVRAFT);
    command.args(["cluster", "-n", "3", "--base-port", base_port]);
    command.args(["--data-dir", text(&nodes[0].data)]);
    let log = nodes[0].data.with_extension("log");
    // The servers exit when their parent does.
    let _cluster = spawn(&mut command, &log);
    for node in &nodes {
        nodes[0].wait_for(|| {
            node.execute(&["put", "k", "v"]).status.success().then_some(()).ok_or_else(String::new)
        });
    }
    let log = nodes[0].wait_for(|| {
        let log = fs::read_to_string(&log).unwrap();
        // Each server opens two connections to each of two peers.
        if log.matches("connected to peer").count() >= 12 { Ok(log) } else { Err(log) }
    });
    assert!(!log.contains("WARN") && !log.contains("ERROR"), "{log}");
}

#[test]
fn a_peer_that_stays_unreachable_is_reported_after_a_grace_period() {
    let mut nodes = nodes("unreachable-peer", 2);
    let members = first_members(&nodes);
    let absent = nodes[1].peer.clone();
    let node = &mut nodes[0];
    let founding = ["--initial-cluster-token", "t", "--initial-cluster", &members];
    node.start(&[&founding[..], &["--heartbeat-interval", "20ms"]].concat());
    let lines = node.wait_for(|| {
        let log = node.log();
        let is_about_peer = |line: &&str| line.contains(&absent) && !line.contains("is new");
        let about_peer = log.lines().filter(is_about_peer);
        let lines: Vec<_> = about_peer.map(str::to_owned).collect();
        if lines.iter().any(|line| line.contains("WARN")) { Ok(lines) } else { Err(log) }
    });
    assert!(lines[0].contains("INFO"), "{lines:?}");
    assert!(lines.iter().all(|line| line.contains("cannot connect")), "{lines:?}");
}

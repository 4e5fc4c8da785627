//! Clusters whose data was founded, adopted from etcd, or restored.
//!
//! A server's settings are in `Node::flags`, so they stay in place until advice changes them.

use std::os::unix::fs::symlink;

use kvraft_launcher::{Log, Program};

use super::{assert_advises, assert_serving, finding};
use crate::{
    evidence::wait_for,
    fixtures::{self, ETCD_3_7},
    nodes::{KVRAFT, Node, first_members, nodes, text},
    shell::repository_path,
};

pub(super) const EXISTING: &str = "--initial-cluster-state=existing";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Founded,
    /// The first server has adopted etcd's data. All have etcd's flags.
    Adopted,
    Restored,
}

impl Origin {
    /// Starts three servers that have the key `first`.
    pub(super) fn start(self) -> Vec<Node> {
        let mut nodes = nodes(&format!("advice-{self:?}"), 3);
        if self == Self::Adopted {
            adopt_and_grow(&mut nodes);
            return nodes;
        }
        let mut flags = founding_flags(&nodes);
        if self == Self::Restored {
            let backup = repository_path("testdata/etcd-3.7/snapshot.db.gz");
            flags.push(format!("--set=restore-from={}", text(&backup)));
        }
        for (at, node) in nodes.iter_mut().enumerate() {
            node.flags.clone_from(&flags);
            node.start(&[]);
            if self == Self::Restored && at == 0 {
                finding(node, "wait for the other members, so start all of them");
            }
        }
        nodes[0].put("first", "1");
        assert_serving(&nodes);
        nodes
    }

    /// Starts server `at` with the flag for joining that `message` advises, and waits until all
    /// serve. It keeps its other settings, which must also work for its next start.
    pub(super) fn join(self, nodes: &mut [Node], at: usize, message: &str) {
        let flag = match self {
            Self::Adopted => EXISTING.to_owned(),
            _ => format!("--join={}", nodes[0].client),
        };
        assert_advises(message, flag.split('=').next().unwrap());
        let node = &mut nodes[at];
        if self != Self::Adopted {
            node.flags.retain(|it| !it.starts_with("--initial-cluster="));
        }
        if !node.flags.contains(&flag) {
            node.flags.push(flag);
        }
        if let Some(refusal) = try_start(node) {
            assert_advises(&refusal, "remove restore-from");
            node.flags.retain(|it| !it.contains("restore-from"));
            assert_eq!(try_start(node), None);
        }
        assert_serving(nodes);
        assert_eq!(try_start(&mut nodes[at]), None);
        assert_serving(nodes);
    }
}

/// Starts a server, and returns its log if it exits instead of becoming ready.
fn try_start(node: &mut Node) -> Option<String> {
    node.start(&[]);
    wait_for(&Log::new(&node.log.path), || match node.reap() {
        Some(_) => Ok(Some(node.log())),
        None if node.log().contains("ready to serve client requests") => Ok(None),
        None => Err("the server is still starting".to_owned()),
    })
}

pub(super) fn founding_flags(nodes: &[Node]) -> Vec<String> {
    let members = format!("--initial-cluster={}", first_members(nodes));
    vec!["--initial-cluster-token=t".to_owned(), members]
}

pub(super) fn use_etcd_flags(nodes: &mut [Node]) {
    let link = nodes[0].data.with_file_name("etcd");
    symlink(KVRAFT, &link).unwrap();
    for node in nodes {
        node.program = Program::Etcd(link.clone());
    }
}

/// Writes the data directory of an etcd cluster of one.
pub(super) fn write_etcd_data(node: &Node) {
    fixtures::write_etcd_data(ETCD_3_7, &node.data);
}

fn adopt_and_grow(nodes: &mut [Node]) {
    use_etcd_flags(nodes);
    write_etcd_data(&nodes[0]);
    nodes[0].flags = founding_flags(nodes);
    nodes[0].start(&[]);
    nodes[0].put("first", "1");
    let list = nodes[0].wait(&["member", "list"], |_| true);
    let id = list.split(',').next().unwrap();
    nodes[0].wait(&["member", "update", id, "--peer", &nodes[0].peer], |_| true);
    for at in 1..nodes.len() {
        nodes[at].flags = founding_flags(&nodes[..=at]);
        nodes[at].start(&[EXISTING]);
        assert_serving(&nodes[..=at]);
        nodes[at].flags = founding_flags(nodes);
        nodes[at].flags.push(EXISTING.to_owned());
    }
}

//! Commands do not follow an advertised address into another cluster, even one with equal ids.

use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::json;

use crate::{
    fixtures::{call_page, open_page},
    nodes::{KVRAFT, Node, assert_fails, block_on, cluster, combined, nodes, run, spawn, success},
};

const REJECTION: &str = "belongs to another cluster";
const SHORT_TIMEOUT: &str = "--command-timeout=1s";

/// Starts members 1, 2, … of a cluster with the id 7, which advertise these client addresses.
fn start(nodes: &mut [Node], advertised: &[String]) {
    let entries = (1..).zip(&*nodes).map(|(id, node): (u64, _)| format!("{id}={}", node.peer));
    let members = entries.collect::<Vec<_>>().join(",");
    for ((id, node), client) in (1_u64..).zip(&mut *nodes).zip(advertised) {
        let ids = ["--cluster-id", "7", "--member", &id.to_string(), "--initial-cluster", &members];
        node.start(&[&ids[..], &["--advertise-client", client]].concat());
    }
    for node in nodes {
        node.wait(&["member", "list"], |list| advertised.iter().all(|it| list.contains(it)));
    }
}

/// The leader's id and term.
fn leadership(node: &Node) -> (u64, u64) {
    let status = node.status();
    let field = |name| status[name].as_u64().unwrap();
    (field("leader"), field("raftTerm"))
}

#[test]
fn page_reports_an_endpoint_of_another_cluster() {
    let [ours, theirs] = ["page-ours", "page-theirs"].map(|name| cluster(name, 1).remove(0));
    let endpoints = format!("{},{}", ours.client, theirs.client);
    let (_page, url) = open_page(&ours, &[SHORT_TIMEOUT, "--endpoints", &endpoints]);
    ours.wait_for_text(REJECTION, || call_page(&url, "cluster", "{}"));
}

#[test]
fn page_does_not_recreate_an_object_without_its_namespace() {
    let node = cluster("page-recreate", 1).remove(0);
    node.put("/registry/namespaces/default", "{}");
    let (_page, url) = open_page(&node, &[SHORT_TIMEOUT, "--endpoints", &node.client]);
    let key = BASE64_STANDARD.encode("/registry/secrets/shop/login");
    let value = BASE64_STANDARD.encode(include_bytes!("../../../keyspace/testdata/secret.pb"));
    let draft = json!({"key": key, "value": value, "revision": 2, "mayBePermanent": false});
    node.wait_for_text("skips this object", || call_page(&url, "recreate", &draft.to_string()));
}

#[test]
fn addresses_of_a_cluster_with_equal_ids_are_not_used() {
    let mut nodes = nodes("discovery", 4);
    let (ours, theirs) = nodes.split_at_mut(2);
    let advertised: Vec<_> = theirs.iter().map(|node| node.client.clone()).collect();
    start(theirs, &advertised);
    start(ours, &advertised);
    let before = leadership(&theirs[0]);
    let at = usize::from(leadership(&ours[0]).0 == 1);
    let follower = &mut ours[at];

    follower.wait_for_text(REJECTION, || combined(&follower.execute(&["status", "--cluster"])));
    assert_fails(&follower.execute(&["move-leader"]), &[REJECTION]);
    assert_eq!(leadership(&theirs[0]), before);

    let (_page, url) = open_page(follower, &[SHORT_TIMEOUT, "--endpoints", &follower.client]);
    follower.wait_for_text(REJECTION, || call_page(&url, "cluster", "{}"));
    follower.kill();
    let response =
        call_page(&url, "write", r#"{"key":"aw==","expected":0,"action":{"put":"MQ=="}}"#);
    assert!(response.contains("error"), "{response}");
    assert_eq!(theirs[0].wait(&["get", "k"], |_| true), "");
}

#[test]
fn coordinators_address_of_another_cluster_is_not_used() {
    let mut nodes = nodes("discovery-coord", 3);
    let (servers, [coordinator]) = nodes.split_at_mut(2) else { unreachable!() };
    let listen = ["--listen-servers", &coordinator.peer, "--listen-clients", &coordinator.client];
    let log = coordinator.data.with_extension("log");
    let _coordinator = spawn(Command::new(KVRAFT).args(["coord", "-n", "1"]).args(listen), &log);
    let advertised = [servers[1].client.clone()];
    start(&mut servers[1..], &advertised);
    start(&mut servers[..1], &advertised);
    servers[0].kill();
    servers[0].start(&["--coord", &coordinator.peer, "--advertise-client", &advertised[0]]);
    let flags = ["--coord", &coordinator.client, "--command-timeout", "1s"];
    servers[0]
        .wait_for_text(REJECTION, || combined(&run(&[&["put", "k", "v"][..], &flags].concat())));
    let client = kvraft_client::Client::builder().coordinator(&coordinator.client);
    let client = client.request_timeout(std::time::Duration::from_secs(1));
    servers[0].wait_for_text(REJECTION, || {
        block_on(async {
            match client.clone().connect().await {
                Ok(client) => format!("{:?}", client.put("k", "v").await),
                Err(error) => error.to_string(),
            }
        })
    });
    assert_eq!(success(&servers[1].execute(&["get", "k"])), "");
}

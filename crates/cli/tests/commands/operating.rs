//! Tests common operator scenarios with real servers: growing from one server to two, discovering
//! all servers through one, losing quorum, and starting on an incomplete data directory.

mod prompt;

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
};

use kvraft_client::NewMember;
use kvraft_launcher::Guard;

use crate::nodes::{
    KVRAFT, Node, block_on, cluster, found, nodes, run, spawn, stderr, stdout, success,
};

/// Starts three servers, and waits until `member list` on each shows all client addresses. Returns
/// the servers and those addresses.
fn three_servers(name: &str) -> (Vec<Node>, Vec<String>) {
    let mut nodes = nodes(name, 3);
    found(&mut nodes, &[]);
    let clients: Vec<String> = nodes.iter().map(|node| node.client.clone()).collect();
    for node in &nodes {
        node.wait(&["member", "list"], |list| clients.iter().all(|client| list.contains(client)));
    }
    (nodes, clients)
}

/// Adds a voter to a single server, as `etcdctl member add` does. Writes continue before the second
/// server starts, and it votes afterwards.
#[test]
fn a_single_server_grows_by_a_voter() {
    let mut nodes = nodes("grow", 2);
    nodes[0].start(&[]);
    nodes[0].put("k", "before");
    let first = nodes[0].client.clone();
    let peer = nodes[1].peer.clone();
    let added = block_on(nodes[0].connect().member_add([&peer], NewMember::Voter)).unwrap();
    let member = added.member.unwrap();
    assert!(!member.is_learner, "the response reports a voter, as requested");
    assert!(added.members.contains(&member) && added.members.len() == 2);

    let put = |value| {
        success(&run(&["put", "k", value, "--endpoints", &first, "--command-timeout", "2m"]));
    };
    put("not started");
    nodes[0].wait(&["member", "list", "-w", "table"], |table| table.contains("not started"));
    nodes[1].start(&["--join", &first]);
    let own = format!("{:x}, started, s1, ", member.id);
    let votes = |list: &str| list.lines().any(|it| it.starts_with(&own) && it.ends_with("false"));
    nodes[0].wait(&["member", "list"], |list| {
        put("started");
        votes(list)
    });
    nodes[1].put("k", "both");
    nodes[0].wait(&["move-leader"], |printed| printed.ends_with(&format!(" to {:x}\n", member.id)));
}

/// Servers configured only with peer addresses exchange their client addresses.
#[test]
fn servers_exchange_client_addresses() {
    let (nodes, clients) = three_servers("addresses");
    // One endpoint is enough to show all servers, but `-w simple` lists only the named ones.
    nodes[0].wait(&["status"], |printed| clients.iter().all(|client| printed.contains(client)));
    nodes[0].wait(&["status", "-w", "simple"], |printed| printed.lines().count() == 1);
    nodes[0].wait(&["status", "-w", "table"], |printed| printed.contains(" leads in term "));
}

/// Without quorum, the CLI reports that and lists the reachable and unreachable servers, even when
/// given only one endpoint.
#[test]
fn loss_of_quorum_is_reported() {
    let (mut nodes, clients) = three_servers("majority");
    nodes[1].kill();
    nodes[2].kill();
    // Retry until the server has noticed the loss of quorum.
    let put = ["put", "k", "v", "--command-timeout", "1s"];
    let printed = nodes[0].wait_for_text("no leader", || stderr(&nodes[0].execute(&put)));
    assert!(printed.contains(&format!("Responding: {}.", clients[0])), "{printed}");
    let silent = printed.lines().find(|line| line.starts_with("Not responding: ")).unwrap();
    assert!(silent.contains(&clients[1]) && silent.contains(&clients[2]), "{printed}");

    // A watcher also reports the loss of the leader, and the recovery.
    let mut watch = Command::new(KVRAFT);
    watch.args(["watch", "k", "--endpoints", &clients[0]]).stderr(Stdio::piped());
    let mut watch = Guard::spawn(&mut watch).unwrap();
    let mut errors = BufReader::new(watch.child.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(errors.any(|line| line.contains("has no leader")));
    nodes[1].start(&[]);
    assert!(errors.any(|line| line.contains("the watch has resumed")));
}

#[test]
fn kubernetes_benchmark_sends_every_kind_of_request_without_errors() {
    let node = cluster("kubernetes", 1).remove(0);
    let bench = "bench kubernetes --key-space 600 --value-size 64 --clients 4 --rate 100 --nodes 80 \
                 --duration 1s --compact-interval 200ms --compact-all \
                 --command-timeout 120s -w json";
    let counts =
        ["/operations", "/node_leases/operations", "/pages/operations", "/compactions/operations"];
    // Repeat the benchmark until it has sent every kind of request. On a busy machine, one run may
    // be too short for that.
    node.wait(&bench.split(' ').collect::<Vec<_>>(), |printed| {
        let report: serde_json::Value = serde_json::from_str(printed).unwrap();
        for part in [&report, &report["node_leases"], &report["pages"], &report["compactions"]] {
            assert_eq!(part["error_count"], 0, "{report}");
        }
        assert_eq!(report["events"]["count"], 3 * report["operations"].as_u64().unwrap());
        counts.iter().all(|count| report.pointer(count).unwrap() != 0)
    });
}

#[test]
fn kubernetes_benchmark_reports_a_second_writer() {
    let node = cluster("kubernetes-conflict", 1).remove(0);
    let bench = ["bench", "kubernetes", "--key-space=1", "--clients=1", "--rate=50"];
    let mut other = Command::new(KVRAFT);
    other.args(bench).args(["--duration=5m", "--command-timeout=4m", "--endpoints", &node.client]);
    let _other = spawn(&mut other, &node.log.path);
    let brief = [&bench[..], &["--duration=200ms"]].concat();
    node.wait_for_text("another client wrote the key", || stdout(&node.execute(&brief)));
}

#[test]
fn noop_server_acknowledges_requests_and_stores_nothing() {
    let node = nodes("noop", 1).remove(0);
    let arguments = ["noop-server", "--listen", &node.client];
    let _server = spawn(Command::new(KVRAFT).args(arguments), &node.log.path);
    node.put("k", "v");
    node.wait(&["get", "k"], str::is_empty);
    node.wait(&["del", "k"], |printed| printed == "0\n");
    node.wait(&["compact", "1"], |printed| printed == "compacted revision 1\n");
    assert_eq!(block_on(node.connect().transaction().commit()).unwrap().revision(), 1);
}

#[test]
fn decoded_values_form_a_yaml_stream() {
    let node = cluster("decode", 1).remove(0);
    let object = include_bytes!("../../../keyspace/testdata/config-map.pb");
    success(&node.execute_with_input(&["put", "a", "--command-timeout=4m"], object));
    let yaml = node.wait(&["get", "", "--prefix", "--decode", "--print-value-only"], |_| true);
    assert!(yaml.starts_with("---\napiVersion: v1\nkind: ConfigMap\n"), "{yaml}");
    assert!(yaml.ends_with("bin: AP8=\n---\n1\n"), "{yaml}");
}

/// A killed server returns no older data after its restart, even for serializable reads.
#[test]
fn restart_after_kill_serves_no_stale_data() {
    let mut node = cluster("back", 1).remove(0);
    node.put("k", "first");
    node.wait(&["bench", "put", "--clients", "8", "--duration", "1s"], |_| true);
    node.put("k", "last");
    node.kill();
    node.start(&[]);
    let printed = node.wait(&["get", "k", "--consistency", "s", "--print-value-only"], |_| true);
    assert_eq!(printed, "last\n");
}

/// A data directory with a missing part is rejected with that part's name, and left unchanged.
#[test]
fn incomplete_data_directory_is_rejected() {
    let mut node = cluster("half", 1).remove(0);
    node.kill();
    for (part, named) in
        [("identity", "identity: no such file"), ("journal", "journal: no such directory")]
    {
        let path = node.data.join(part);
        let aside = node.data.with_extension(part);
        fs::rename(&path, &aside).unwrap();
        node.start(&[]);
        node.wait_for_text(named, || node.log());
        node.kill();
        assert!(!path.exists(), "{part} was recreated");
        fs::rename(&aside, &path).unwrap();
    }
    node.start(&[]);
    node.wait(&["get", "first", "--print-value-only"], |printed| printed == "1\n");
}

/// Any one server can report who made a change, whichever server handled it.
#[test]
fn who_reports_changes_from_all_servers() {
    let (nodes, _) = three_servers("who");
    nodes[1].put("jobs/7", "v");
    nodes[2].wait(&["del", "jobs/", "--prefix"], |printed| printed == "1\n");
    let printed = stdout(&nodes[0].execute(&["who", "jobs/7"]));
    let [put, delete] = ["put", "delete prefix"].map(|what| printed.find(what).unwrap());
    assert!(delete < put, "the newest comes first: {printed}");
    assert!(printed.contains("127.0.0.1:"), "{printed}");
    let printed = nodes[0].execute(&["who", "jobs/7", "-w", "json"]).stdout;
    let changes: serde_json::Value = serde_json::from_slice(&printed).unwrap();
    assert_eq!(changes[1]["key"], "am9icy83", "{changes}");
    let other = nodes[0].execute(&["who", "jobs"]);
    assert!(!other.status.success(), "this key was never changed");

    // `top` samples requests, so keep sending reads until one appears.
    nodes[1].wait(&["top", "--once"], |printed| {
        (0..20).for_each(|_| drop(nodes[1].execute(&["get", "jobs/8"])));
        printed.contains("jobs/") && printed.contains("127.0.0.1:")
    });
}

/// `who` uses the given endpoints, not the advertised addresses. If a key was deleted because its
/// lease ended, the deletion is not attributed to a client.
#[test]
fn who_uses_the_given_endpoints() {
    let mut nodes = nodes("who-endpoints", 1);
    // Port 1 is never allocated, so nothing listens there.
    nodes[0].advertised_client = Some("127.0.0.1:1".to_owned());
    found(&mut nodes, &[]);
    let node = &nodes[0];
    let granted = node.wait(&["lease", "grant", "60"], |_| true);
    let lease = granted.split(' ').nth(1).unwrap();
    node.wait(&["put", "k", "v", "--lease", lease], |printed| printed == "OK\n");
    node.wait(&["lease", "revoke", lease], |_| true);
    let warned = node.execute(&["who", "k"]);
    success(&warned);
    assert!(stderr(&warned).contains("its lease has ended"), "{warned:?}");
}

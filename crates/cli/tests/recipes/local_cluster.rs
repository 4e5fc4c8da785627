//! Acceptance tests of `kvraft cluster`: partitions, reconnection, clean-up and logs.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use kvraft_ports::free_ports;

use crate::{
    nodes::folder,
    readme::on_ports,
    shell::{code_blocks, run_script, substitute},
    system::{PAGE, entries_in},
};

/// Runs a script whose clusters have free ports, and returns its folder and its output.
fn run(name: &str, script: &str) -> (PathBuf, String) {
    let root = folder(name);
    let script = on_ports(script, free_ports(12).unwrap());
    let output = run_script(&root, &script);
    (root, output)
}

fn read(root: &Path, file: &str) -> String {
    fs::read_to_string(root.join(file)).unwrap()
}

/// Asserts that the files `1.log` to `COUNT.log` have the same entries, and returns them.
fn common_log(root: &Path, count: u64) -> Vec<String> {
    let logs = (1..=count).map(|number| entries_in(&read(root, &format!("{number}.log"))));
    let mut logs: Vec<_> = logs.collect();
    logs.dedup();
    assert_eq!(logs.len(), 1, "{logs:#?}");
    logs.remove(0)
}

/// Servers 2 and 3 miss a put, so server 4 has the longest log when 1 and 5 are cut off. The long
/// election timeout leaves every election to the coordinator.
#[test]
fn coordinator_sees_a_partition_and_chooses_the_longest_log() {
    let recipe = code_blocks(PAGE, "sh").into_iter().find(|it| it.contains("cluster kill 2"));
    // The waits fix the order of the coordinator's lines.
    let recipe = substitute(
        &recipe.unwrap(),
        &[
            ("30s &", "5m --heartbeat-interval 1s --data-dir data >cluster.log &"),
            ("kvraft put", "printed 'View: 1, 4, 5,'\nkvraft put"),
            ("kvraft cluster restart all", "printed 'View: 4,'\nkvraft cluster restart all"),
            ("echo 'get", "printed 'New leader: 4'\necho 'get"),
        ],
    );
    let script = format!(
        "printed() {{ until grep -q \"$1\" cluster.log; do sleep 0.05; done; }}
        {recipe}
        wait $!
        for n in 1 2 3 4 5; do kvraft log data/server-$n/data >$n.log; done"
    );
    let (root, printed) = run("cluster-partition", &script);
    assert!(printed.contains("color\ngreen\n"), "{printed}");
    let output = read(&root, "cluster.log");
    let (_, partitioned) = output.split_once("injected: partition").unwrap();
    let (partitioned, healed) = partitioned.split_once("New leader: 4\n").unwrap();
    let lines = partitioned.lines().filter_map(|line| line.strip_prefix("coord    | "));
    let lines: Vec<&str> = lines.collect();
    for line in ["ServerClusterView: 2, 3, 4,", "Leader 1 failed: notifying server 4"] {
        assert!(lines.contains(&line), "{output}");
    }
    for line in code_blocks(PAGE, "text").last().unwrap().lines().filter(|line| *line != "...") {
        assert!(output.contains(line), "{line} is not in:\n{output}");
    }
    assert_eq!(output.matches("notifying").count(), 1, "{output}");
    assert_eq!(output.matches("New leader").count(), 2, "{output}");
    assert!(healed.contains("ServerClusterView: 1, 2, 3, 4, 5,\n"), "{output}");
    assert!(!healed.contains("failure") && !output.contains("ERROR"), "{output}");
    assert!(common_log(&root, 5).contains(&"Term=2, Entry=No-Op".to_owned()));
}

#[test]
fn reconnected_server_catches_up_and_all_exit_cleanly() {
    let script = "
        kvraft cluster -n 3 --proxy --data-dir data --heartbeat-interval 3s --election-timeout 5m \
            >cluster.log &
        echo 'put color blue' | kvraft client --local --wait-for-all
        kvraft cluster disconnect follower
        kvraft put color green --local
        kvraft cluster reconnect all --wait
        # The leader raises the cluster version at a time of its own, even after the puts.
        for n in 1 2 3; do
            until kvraft log data/server-$n/data >$n.log && grep -q RaiseVersion $n.log; do
                sleep 0.1
            done
        done
        kvraft cluster stop
        wait $!";
    let (root, _) = run("cluster-reconnect", script);
    assert!(common_log(&root, 3).iter().any(|entry| entry.ends_with("Put(color,green)")));
    let output = read(&root, "cluster.log");
    assert_eq!(output.matches(" stopped\n").count(), 3, "{output}");
    // By default, servers log no keys or values.
    for unwanted in ["ERROR", "panicked", "killing", "exited", "color", "green"] {
        assert!(!output.contains(unwanted), "{output}");
    }
}

#[test]
fn two_clusters_run_side_by_side_and_leave_no_files() {
    let root = folder("cluster-parallel");
    let [one, other] = [(); 2].map(|()| free_ports(6).unwrap());
    let script = format!(
        "mkdir tmp
        export TMPDIR=$PWD/tmp
        for port in {one} {other}; do kvraft cluster --quiet --base-port $port >$port.log & done
        for port in {one} {other}; do kvraft put port $port --local=$port; done
        for port in {one} {other}; do kvraft get port --local=$port; done
        ls tmp | wc -l
        for port in {one} {other}; do kvraft cluster stop --base-port $port; done
        ls tmp"
    );
    assert_eq!(run_script(&root, &script), format!("OK\nOK\nport\n{one}\nport\n{other}\n2\n"));
}

#[test]
fn structured_logs_show_one_leader_per_term_and_the_logs_agree() {
    let script = "
        kvraft cluster -n 3 --data-dir data --log-format json >cluster.json &
        for round in 1 2 3; do
            echo \"put round $round\" | kvraft client --local --wait-for-all
            kvraft cluster kill leader
            kvraft cluster restart all --wait
        done
        kvraft cluster stop
        for n in 1 2 3; do kvraft log data/server-$n/data | grep Put >$n.log; done";
    let (root, _) = run("cluster-leaders", script);
    let output = read(&root, "cluster.json");
    let records = output.lines().map(|line| serde_json::from_str(line).unwrap());
    let records: Vec<serde_json::Value> = records.collect();
    assert!(records.iter().all(|record| record["server"].is_string()), "{output}");
    let elections = records.iter().filter(|record| record["msg"] == "became leader");
    let terms: Vec<&str> = elections.map(|record| record["term"].as_str().unwrap()).collect();
    assert!(terms.len() >= 4, "{output}");
    assert_eq!(terms.iter().collect::<BTreeSet<_>>().len(), terms.len(), "{output}");
    let puts = [1, 2, 3].map(|number| read(&root, &format!("{number}.log")));
    assert!(puts.iter().all(|log| *log == puts[0] && log.contains("Put(round,3)")), "{puts:#?}");
}

#[test]
fn leader_is_found_although_its_status_needs_a_login() {
    let script = "
        kvraft cluster -n 3 --quiet >cluster.log &
        kvraft user add root:secret --local
        kvraft user grant-role root root --local
        kvraft auth enable --local
        kvraft move-leader 2 --local --user root:secret
        kvraft cluster kill leader
        kvraft cluster stop";
    let (_, output) = run("cluster-login", script);
    assert!(output.contains("kill 2\n"), "{output}");
}

/// etcd has no sessions, and a script that only reads needs none.
#[test]
fn waiting_for_all_servers_opens_no_session() {
    let script = "
        kvraft cluster -n 1 --data-dir data >cluster.log &
        echo 'get color' | kvraft client --local --wait-for-all
        kvraft log data/server-1/data >1.log
        kvraft cluster stop
        wait $!";
    let (root, _) = run("cluster-no-session", script);
    let log = read(&root, "1.log");
    assert!(log.contains("No-Op") && !log.contains("Session"), "{log}");
}

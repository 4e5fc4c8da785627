//! `kvraft chaos`, and the fault commands of `kvraft cluster`.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Command, Output, Stdio},
};

use kvraft_wait::retry;
use serde_json::Value;

use crate::{
    fixtures::call_page,
    nodes::{
        KVRAFT, TEST_TIME_MAX, assert_fails, assert_succeeds, combined, folder, run, signal, spawn,
        stdout, success, text,
    },
};

/// `kvraft chaos` in `root`, with its temporary files in `root/tmp`. Shell scripts find this
/// program in `$KVRAFT`.
fn chaos(root: &Path, flags: &str, script: Option<&str>) -> Command {
    fs::create_dir_all(root.join("tmp")).unwrap();
    let mut command = Command::new(KVRAFT);
    command.current_dir(root).env("TMPDIR", root.join("tmp")).env("KVRAFT", KVRAFT);
    command.arg("chaos").args(flags.split(' ')).stdin(Stdio::null());
    command.args(script.iter().flat_map(|script| ["--", "sh", "-c", script]));
    command
}

fn is_cleaned_up(root: &Path) -> bool {
    fs::read_dir(root.join("tmp")).unwrap().next().is_none()
}

#[track_caller]
fn finish(root: &Path, flags: &str, script: Option<&str>, code: i32) -> Output {
    let output = chaos(root, flags, script).output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{}", combined(&output));
    assert!(is_cleaned_up(root));
    output
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    retry(TEST_TIME_MAX, || if condition() { Ok(()) } else { Err(what) }).unwrap();
}

/// Writes a script for `--server-program`. It runs the shell commands `before`, and then `kvraft`
/// with the extra arguments `more`.
fn write_server_script(root: &Path, before: &str, more: &str) {
    let script = format!(
        "#!/bin/sh\n[ $1 = --version ] && exec \"$KVRAFT\" $1\n{before}\nexec \"$KVRAFT\" \"$@\" {more}"
    );
    fs::write(root.join("server"), script).unwrap();
    fs::set_permissions(root.join("server"), fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn built_in_test_follows_a_plan_and_writes_a_page() {
    let root = folder("chaos-built-in");
    let plan = "set first-phase 1500ms\nat 200ms isolate 1\nat 400ms crash 2\nat 600ms restart 2";
    fs::write(root.join("plan"), plan).unwrap();
    let output = finish(&root, "--plan plan --json --html page --out out", None, 0);
    let report: Value = serde_json::from_str(&stdout(&output)).unwrap();
    assert_eq!(report["verdict"], "clean");
    assert_eq!(report["faults"][1]["text"], "crash 2");
    assert!(report["test"]["watch_events"].as_u64().unwrap() >= 9, "{report}");
    let page = fs::read_to_string(root.join("page")).unwrap();
    let shown = kvraft_trace::run::runs_of(&page).unwrap().remove(0);
    let bands: Vec<&str> = shown.bands.iter().map(|band| &*band.text).collect();
    assert_eq!(bands, ["cut off from s2 s3", "down"]);
    assert!(shown.check().is_ok() && !shown.operations.is_empty());
}

#[test]
fn built_in_test_detects_a_server_that_loses_its_data() {
    let root = folder("chaos-lost-data");
    write_server_script(&root, "rm -rf \"${3%.toml}\"", "");
    fs::write(root.join("plan"), "set servers 1\nset first-phase 3s\nat 3s kill 1").unwrap();
    let output = finish(&root, "--plan plan --server-program ./server --out out", None, 100);
    assert_fails(&output, &["VIOLATION of linearizable", "repeat: kvraft chaos --plan plan"]);
    assert!(root.join("out/seed-0/server-1.log").exists());
}

#[test]
fn command_receives_the_endpoints() {
    let script = r#"[ "$ETCD_ENDPOINTS $ETCDCTL_ENDPOINTS" = "{endpoints} $KVRAFT_ENDPOINTS" ] &&
        "$KVRAFT" put k v --command-timeout 5m"#;
    let output = finish(&folder("chaos-command"), "-n 1 --faults none", Some(script), 0);
    assert_eq!(stdout(&output), "OK\n");
}

#[test]
fn command_receives_urls_on_a_fixed_port_and_the_flag_of_etcdctl_alone() {
    let root = folder("chaos-port");
    let port = kvraft_ports::free_ports(1).unwrap();
    let script = r#"etcdctl() { env | grep ^ETCDCTL_; echo "$2"; }; etcdctl --endpoints {urls}
        "$KVRAFT" put k v --command-timeout 5m"#;
    let output = finish(&root, &format!("-n 1 --faults none --port {port}"), Some(script), 0);
    assert_eq!(stdout(&output), format!("http://127.0.0.1:{port}\nOK\n"));
    let output = finish(&root, &format!("--port {port} --jobs 2"), Some("true"), 1);
    assert_fails(&output, &["cannot share --port"]);
}

#[test]
fn replicas_are_restarted_and_then_checked() {
    let root = folder("chaos-replicas");
    let script = r#""$KVRAFT" put k{replica} v --command-timeout 5m
        [ -e "$CHAOS_DIR/$CHAOS_REPLICA" ] || { touch "$CHAOS_DIR/$CHAOS_REPLICA"; exit 3; }"#;
    fs::write(root.join("check"), r#""$KVRAFT" get k2 --command-timeout 5m; exit 4"#).unwrap();
    let mut command = chaos(&root, "-n 1 --faults none --replicas 2 --json", None);
    let output = command.args(["--check", "sh check", "--", "sh", "-c", script]).output().unwrap();
    assert_eq!(output.status.code(), Some(100), "{}", combined(&output));
    let report: Value = serde_json::from_str(&stdout(&output)).unwrap();
    assert_eq!(report["command"]["restart_count"], 2);
    assert_eq!(report["check"]["output"], "k2\nv\n");
    assert_eq!(report["coverage"][0]["reason"], "requests were not inspected");
    let output = finish(&root, "-n 1 --faults none --replicas 1", Some("exit 3"), 101);
    assert_fails(&output, &["a replica exited with 3, and was restarted"]);
}

#[test]
fn sweep_survives_a_failed_start_and_follows_up_on_its_first_failure() {
    let root = folder("chaos-sweep");
    let fail_twice = format!("mkdir {0}/first || mkdir {0}/second && exit 1", text(&root));
    write_server_script(&root, &fail_twice, "");
    let flags = "-n 1 --faults stale-read --seeds 0..2 --server-program ./server --html page \
                 --shrink --out out";
    let output = finish(&root, flags, Some("\"$KVRAFT\" get k --command-timeout 5m; exit 1"), 101);
    assert_fails(
        &output,
        &[
            "the cluster did not start in 1 seed: 0",
            "unfenced-lock         not provoked: the program took no lock",
            "wrote page for seed 1",
            "the smallest failing plan",
        ],
    );
    let requests = fs::read_to_string(root.join("out/seed-1/requests.log")).unwrap();
    assert!(requests.contains(" kvraft[") && requests.contains("get \"k\""), "{requests}");
    assert!(root.join("out/seed-1/report.json").exists());
    let page = fs::read_to_string(root.join("page")).unwrap();
    let shown = kvraft_trace::run::runs_of(&page).unwrap().remove(0);
    assert!(shown.check().is_ok() && &*shown.operations[0].text == "get \"k\"");
}

#[test]
fn failing_commands_are_explained() {
    let root = folder("chaos-failing");
    let connect = "\"$KVRAFT\" get k --command-timeout 5m";
    for (flags, script, message) in [
        ("", "true".to_owned(), "never connected"),
        (" --connect-timeout 1ms", "sleep 600".to_owned(), "never connected"),
        (" --timeout 1ms", "sleep 600".to_owned(), "timed out"),
        ("", format!("{connect}; kill -9 $$"), "ended by signal 9"),
        (" --seeds 4..6", format!("{connect}; echo why; exit 3"), "ends with:\n    why\n"),
    ] {
        let output = finish(&root, &format!("-n 1 --faults none{flags}"), Some(&script), 101);
        assert_fails(&output, &[message]);
    }
    finish(&root, "-n 1 --faults none --stop-after 1ms", Some(&format!("{connect}; sleep 600")), 0);
    assert_fails(&finish(&root, "-n 1 -- ./missing", None, 1), &["command not found: ./missing"]);
    let output = finish(&root, "--server-program true", None, 1);
    assert_fails(&output, &["neither kvraft nor etcd"]);
    write_server_script(&root, "", "--no-such-flag");
    let output = finish(&root, "-n 1 --server-program ./server", None, 1);
    assert_fails(&output, &["the cluster did not start", "--no-such-flag"]);
}

#[test]
fn invocation_without_an_injected_fault_fails_unless_it_is_a_replay() {
    let root = folder("chaos-no-fault");
    let script = Some("\"$KVRAFT\" put k v --command-timeout 5m");
    for seeds in ["--seed 0 --write-plan plan", "--seeds 0..2"] {
        let output = finish(&root, &format!("-n 1 --faults break-watch {seeds}"), script, 102);
        assert_fails(&output, &["no fault was injected"]);
    }
    finish(&root, "--plan plan", script, 0);
    finish(&root, "-n 1 --faults break-watch --seed 0 --replay", script, 0);
}

#[test]
fn sweep_passes_if_some_seeds_inject_a_fault() {
    let root = folder("chaos-some-faults");
    let script = "mkdir first || exec \"$KVRAFT\" get k --command-timeout 5m
        for n in $(seq 20); do \"$KVRAFT\" put k$n v; done; true";
    let output = finish(&root, "-n 1 --faults lose-response --seeds 0..2", Some(script), 0);
    assert_succeeds(&output, &["faults were injected in 1 seed", "2 seeds: 2 clean"]);
}

#[test]
fn shrinking_removes_irrelevant_faults() {
    let root = folder("chaos-shrink");
    fs::write(root.join("plan"), "set servers 1\nat 0s heal\nat 0s resume 1").unwrap();
    finish(
        &root,
        "--plan plan --shrink",
        Some("\"$KVRAFT\" get k --command-timeout 5m; exit 1"),
        101,
    );
    let shrunk = fs::read_to_string(root.join("shrunk.plan")).unwrap();
    assert_eq!(shrunk, "seed 0\nset servers 1\nset first-phase 1s\n");
}

#[test]
fn no_process_or_file_outlives_a_signal() {
    for name in ["INT", "KILL"] {
        let root = folder(&format!("chaos-{name}"));
        write_server_script(&root, "echo $$ >>pids", "");
        let script = "sleep 600 & echo $! $$ >>pids; touch started; wait";
        let mut command =
            chaos(&root, "-n 1 --faults none --server-program ./server", Some(script));
        let mut running = spawn(&mut command, &root.join("log"));
        wait_until("the command starts", || root.join("started").exists());
        signal(&running.child, name);
        assert_eq!(running.child.wait().unwrap().code(), (name == "INT").then_some(130));
        wait_until("the files are removed", || is_cleaned_up(&root));
        for pid in fs::read_to_string(root.join("pids")).unwrap().split_whitespace() {
            // Check `/proc/PID/exe`, not `/proc/PID`: the link disappears when the process exits,
            // but the directory remains until a parent reaps the process.
            wait_until("the process ends", || fs::read_link(format!("/proc/{pid}/exe")).is_err());
        }
    }
}

#[test]
fn local_cluster_is_partitioned_killed_and_repaired() {
    let root = folder("chaos-cluster");
    let base = kvraft_ports::free_ports(6).unwrap();
    let port = base.to_string();
    let fault = |words: &[&str]| run(&[&["cluster"], words, &["--base-port", &port]].concat());
    let on = |server: u16, words: &[&str]| {
        let endpoint = format!("127.0.0.1:{}", base + 2 * (server - 1));
        run(&[words, &["--endpoints", &endpoint, "--command-timeout", "1s"]].concat())
    };
    assert_fails(&fault(&["heal"]), &["no `kvraft cluster` runs with base port"]);
    let mut command = Command::new(KVRAFT);
    command.args(["cluster", "--proxy", "--base-port", &port, "--election-timeout", "500ms"]);
    command.args(["--data-dir", text(&root.join("data"))]);
    let mut cluster = spawn(&mut command, &root.join("log"));
    wait_until("the cluster starts", || on(1, &["put", "k", "old"]).status.success());

    let printed = success(&fault(&["partition", "leader"]));
    let first = printed.lines().next().unwrap();
    let leader: u16 = first.strip_prefix("partition split ").unwrap().parse().unwrap();
    let other = leader % 3 + 1;
    wait_until("the majority writes", || on(other, &["put", "k", "new"]).status.success());
    assert!(!on(leader, &["get", "k"]).status.success());
    success(&fault(&["heal"]));
    wait_until("the old leader catches up", || stdout(&on(leader, &["get", "k"])) == "k\nnew\n");

    assert_succeeds(&fault(&["kill", "2"]), &["down"]);
    assert_fails(&fault(&["kill", "2"]), &["server 2 is down"]);
    assert_fails(&fault(&["kill", "4"]), &["there is no server 4"]);
    success(&fault(&["restart", "all"]));
    wait_until("the restarted server serves", || stdout(&on(2, &["get", "k"])) == "k\nnew\n");
    assert_succeeds(&fault(&["pause", "3"]), &["paused"]);
    signal(&cluster.child, "INT");
    assert!(cluster.child.wait().unwrap().success(), "{:?}", fs::read_to_string(root.join("log")));
}

#[test]
fn page_kills_and_restarts_servers_without_linux() {
    let root = folder("chaos-not-linux");
    // The path of a socket has at most 107 bytes, which the test's own folder may exceed.
    let sockets = tempfile::tempdir().unwrap();
    let port = kvraft_ports::free_ports(6).unwrap().to_string();
    let cluster = |flags: &str| {
        let mut command = Command::new(KVRAFT);
        command.current_dir(&root).env("KVRAFT_TEST_NOT_LINUX", "1").env("TMPDIR", sockets.path());
        command.arg("cluster").args(flags.split(' ')).args(["--base-port", &port]);
        command
    };
    let refused = cluster("--proxy").output().unwrap();
    assert_fails(&refused, &["servers can run behind proxies only on Linux"]);

    // A cluster that was killed leaves this file behind.
    let user = std::os::unix::fs::MetadataExt::uid(&fs::metadata(&root).unwrap());
    let socket = sockets.path().join(format!("kvraft-{user}-{port}.sock"));
    fs::write(&socket, "").unwrap();
    let mut running = spawn(&mut cluster("-n 3 --data-dir data --ui"), &root.join("log"));
    let log = || fs::read_to_string(root.join("log")).unwrap();
    wait_until("the cluster starts", || log().contains("ready: "));
    let printed = log();
    let line = printed.lines().find(|line| line.ends_with("; partitions need Linux")).unwrap();
    let url = line.split(' ').nth(1).unwrap();
    let call = |method, body: &str| call_page(url, method, body).parse::<Value>().unwrap();
    // On a busy machine, any sample may lack the local cluster.
    let mut local = Value::Null;
    wait_until("the page finds the servers", || {
        local = call("cluster", "null")["local"].take();
        (0..3).all(|at| local["servers"][at]["state"] == "running")
    });
    assert_eq!(local["has_proxies"], false);
    for (fault, state) in
        [("pause", "paused"), ("resume", "running"), ("kill", "down"), ("restart", "running")]
    {
        let status = call("fault", &format!("\"{fault} 2\""));
        assert_eq!(status["servers"][1]["state"], state, "{status}");
    }
    let error = call("fault", "\"isolate 2\"").to_string();
    assert!(error.contains("only on Linux"), "{error}");
    assert_succeeds(&cluster("kill 3").output().unwrap(), &["down"]);
    signal(&running.child, "INT");
    assert!(running.child.wait().unwrap().success(), "{}", log());
    assert!(!socket.exists());
}

//! The audit log of real servers, as `jq` and `kvraft who --from` read it.

mod questions;

use std::{collections::BTreeMap, fs, io::Write as _, path::PathBuf, process::Command};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use flate2::{Compression, write::GzEncoder};
use kvraft_base::Prng;
use kvraft_client::proto::etcdserverpb::{PutRequest, kv_client::KvClient};
use serde_json::Value;

use crate::{
    fixtures::{call_page, open_page},
    nodes::{
        Node, TEST_TIME_MAX, assert_fails, assert_succeeds, block_on, folder, found, nodes, run,
        run_with_input, stderr, success, text,
    },
};

/// Puts random binary keys at once, and returns those that are acknowledged, by revision.
async fn put_keys(node: &Node, seed: u64, on_first: impl FnOnce()) -> BTreeMap<i64, String> {
    let kv = KvClient::connect(format!("http://{}", node.client)).await.unwrap();
    let mut prng = Prng::new(seed);
    let mut puts = tokio::task::JoinSet::new();
    for _ in 0..100 {
        let mut random = [0; 24];
        prng.fill(&mut random);
        let key = [b"k\"}\n\\x41".as_slice(), &random].concat();
        let put = PutRequest { key: key.clone().into(), ..PutRequest::default() };
        let mut kv = kv.clone();
        puts.spawn(async move {
            Some((kv.put(put).await.ok()?.into_inner().header?.revision, STANDARD.encode(key)))
        });
    }
    let first = puts.join_next().await.unwrap().unwrap();
    on_first();
    puts.join_all().await.into_iter().chain([first]).flatten().collect()
}

#[test]
fn each_acknowledged_write_has_one_line_across_leader_changes_and_restarts() {
    let mut nodes = nodes("audit", 3);
    let logs = nodes[0].data.with_file_name("logs");
    for node in &mut nodes {
        let path = format!("--set=audit-log={}", text(&logs.join(&node.name)));
        node.flags.extend([path, "--set=audit-log-size=32KiB".to_owned()]);
    }
    found(&mut nodes, &[]);
    let mut acknowledged = BTreeMap::new();
    // Each server stops under load, so a leader does too.
    for (seed, node) in (0..).zip(&mut nodes) {
        node.put("ready", "");
        acknowledged.extend(block_on(put_keys(node, seed, || node.signal("TERM"))));
        node.take_process().unwrap().wait(TEST_TIME_MAX).unwrap();
        node.start(&[]);
        node.put("ready", "");
        acknowledged.extend(block_on(put_keys(node, seed + 3, || ())));
    }
    assert!(acknowledged.len() > 100);
    for node in &mut nodes {
        node.take_process().unwrap().stop("TERM", TEST_TIME_MAX).unwrap();
    }
    let files: Vec<PathBuf> = fs::read_dir(&logs).unwrap().map(|it| it.unwrap().path()).collect();
    let filter = r#"select(.event.outcome == "success") | .kvraft.revision"#;
    let revisions = success(&Command::new("jq").arg(filter).args(&files).output().unwrap());
    for revision in acknowledged.keys().map(i64::to_string) {
        assert_eq!(revisions.lines().filter(|it| *it == revision).count(), 1, "{revision}");
    }

    // One file is compressed and has a torn line, and another is named twice.
    let plain = fs::read(&files[0]).unwrap();
    let mut gzip = GzEncoder::new(fs::File::create(&files[0]).unwrap(), Compression::fast());
    gzip.write_all(&[&plain[..], &plain[..30]].concat()).unwrap();
    gzip.finish().unwrap();
    let mut who = vec!["who", "k", "--prefix", "-n", "999", "--from", text(&files[1])];
    who.extend(files.iter().map(|path| text(path)));
    assert_succeeds(&run(&who), &[r#"k"}\n\\x41"#]);
    who.extend(["-w", "json"]);
    let output = run(&who);
    assert!(stderr(&output).contains("torn or of another format: 1"));
    assert!(!stderr(&output).contains("may be lost"), "{}", stderr(&output));
    let changes: Vec<Value> = serde_json::from_str(&success(&output)).unwrap();
    for (revision, key) in acknowledged {
        let found = changes.iter().filter(|it| it["key"] == key).map(|it| it["revision"].as_i64());
        assert_eq!(Vec::from_iter(found), [Some(revision)]);
    }
}

#[test]
fn standard_output_receives_the_log() {
    let mut nodes = nodes("audit-stdout", 1);
    found(&mut nodes, &["--set", "audit-log=stdout"]);
    nodes[0].put("k", "v");
    nodes[0].wait_for_text(r#"{"op":"put","key":"k","changed":true}"#, || nodes[0].log());
}

#[test]
fn blocked_log_goes_to_standard_error_at_shutdown() {
    let mut nodes = nodes("audit-rescue", 1);
    let path = nodes[0].data.with_extension("audit");
    found(&mut nodes, &[&format!("--set=audit-log={}", text(&path))]);
    let node = &mut nodes[0];
    node.put("ready", "");
    node.wait_for_text("ready", || fs::read_to_string(&path).unwrap());
    fs::remove_file(&path).unwrap();
    fs::create_dir(&path).unwrap();
    node.put("late", "");
    node.take_process().unwrap().stop("TERM", TEST_TIME_MAX).unwrap();
    assert!(node.log().contains(r#""key":"late","changed":true"#), "{}", node.log());

    fs::remove_dir(&path).unwrap();
    node.start(&[&format!("--set=audit-log={}", text(&path))]);
    node.wait_for_text("Audit/Gap", || fs::read_to_string(&path).unwrap_or_default());
}

#[test]
fn only_a_start_after_a_kill_marks_a_gap_and_who_reports_it() {
    let mut nodes = nodes("audit-gap", 1);
    nodes[0].flags.push("--set=audit-log=stdout".to_owned());
    found(&mut nodes, &[]);
    let node = &mut nodes[0];
    node.put("k", "v");
    for (signal, has_gap) in [("TERM", false), ("KILL", true), ("TERM", false)] {
        node.signal(signal);
        node.take_process().unwrap().wait_for_end(TEST_TIME_MAX).unwrap();
        node.start(&[]);
        node.put("k", "v");
        let log = node.wait_for_text("KV/Put", || node.log());
        assert_eq!(log.contains("Audit/Gap"), has_gap, "{log}");
        let who = run_with_input(&["who", "k", "--from", "-"], log.as_bytes());
        assert_succeeds(&who, &["put"]);
        assert_eq!(stderr(&who).contains("gap after an unclean stop of s0"), has_gap, "{log}");
    }
}

/// Scripts for etcd delete only `member`, and then restore into the empty data directory.
#[test]
fn marker_moves_into_the_member_directory() {
    let mut nodes = nodes("audit-marker", 1);
    nodes[0].flags.push("--set=audit-log=stdout".to_owned());
    found(&mut nodes, &[]);
    let node = &mut nodes[0];
    // The first cluster versions do not allow the member layout.
    node.wait(&["status", "-w", "json"], |status| {
        let status: Value = serde_json::from_str(status).unwrap();
        status[0]["Status"]["kvraftClusterVersion"].as_u64() > Some(1)
    });
    node.put("k", "v");
    node.signal("KILL");
    node.take_process().unwrap().wait_for_end(TEST_TIME_MAX).unwrap();
    node.start(&["--set=member-directory=true"]);
    node.wait_for_text("Audit/Gap", || node.log());
    let names = fs::read_dir(&node.data).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(Vec::from_iter(names), ["member"]);
}

#[test]
fn wrong_settings_and_files_are_rejected() {
    let folder = folder("audit-settings");
    let other = folder.join("other");
    fs::write(&other, "other\n").unwrap();
    let data = folder.join("data");
    for (flag, expected) in [
        ("--audit-log-strict".to_owned(), "name a file, or `stdout`"),
        (format!("--audit-log={}", text(&folder)), "is a directory"),
        (format!("--audit-log={}", text(&other)), "not an audit log"),
    ] {
        assert_fails(
            &run(&["etcd", "--data-dir", text(&data), &flag, "--check-config"]),
            &[expected],
        );
    }
    assert_fails(&run(&["who", "k", "--from", text(&other)]), &["not an audit log"]);
    assert_fails(&run(&["who", "k", "--from", "/dev/zero"]), &["not an audit log"]);
    fs::write(&other, "junk").unwrap();
    assert_fails(&run(&["trace", "check", text(&other)]), &["is not a trace"]);
}

#[test]
fn requests_of_the_web_page_are_logged_with_its_user() {
    let mut nodes = nodes("audit-ui", 1);
    let path = nodes[0].data.with_extension("audit");
    found(&mut nodes, &[&format!("--set=audit-log={}", text(&path)), "--set=audit-log-reads=k"]);
    let node = &nodes[0];
    node.put("ready", "");
    for command in [
        "user add root:r",
        "user add alice:a",
        "role add web",
        "role grant-permission web readwrite k",
        "user grant-role alice web",
        "auth enable",
    ] {
        success(
            &node.execute(&Vec::from_iter(command.split(' ').chain(["--command-timeout=60s"]))),
        );
    }
    let flags = ["--user=alice:a", "--command-timeout=60s", "--endpoints", &node.client];
    let (_page, url) = open_page(node, &flags);

    // In base64, the keys are `k` and `x`.
    call_page(&url, "write", r#"{"key":"aw==","expected":0,"action":{"put":"MQ=="}}"#);
    call_page(&url, "key", r#"{"key":"aw=="}"#);
    call_page(&url, "write", r#"{"key":"eA==","expected":0,"action":{"put":"MQ=="}}"#);
    for (action, key, outcome) in
        [("KV/Txn", "k", "success"), ("KV/Range", "k", "success"), ("KV/Txn", "x", "failure")]
    {
        let is_wanted = |line: &Value| {
            line["event"]["action"] == action
                && line["event"]["outcome"] == outcome
                && line["kvraft"]["keys"][0]["key"] == key
        };
        let line = node.wait_for(|| {
            let log = fs::read_to_string(&path).unwrap();
            let mut lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            lines.find(is_wanted).ok_or_else(|| format!("no {action} of {key} in {log}"))
        });
        assert_eq!(line["user"]["name"], "alice", "{line}");
        assert_eq!(line["kvraft"]["auth"], "token", "{line}");
    }
}

//! Tests `kvraft revert` against a real server.

mod kubernetes;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_client::{
    Client, prefix_end,
    proto::etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request,
    },
};
use kvraft_migrate::revert::{Backup, Options, Outcome, Revert, Source};
use serde_json::Value;

use crate::doubles::{NoMessages, STATUS, proxy_without};
use crate::nodes::{
    KVRAFT, Node, assert_fails, assert_succeeds, combined, run, server_with_client, stdout,
    success, text,
};

/// The value and the lease of each key under `k/`.
type State = BTreeMap<Bytes, (Bytes, i64)>;

fn bounds() -> (Bytes, Bytes) {
    ("k/".into(), prefix_end(b"k/"))
}

/// Returns the state and its revision.
async fn state(client: &Client) -> (State, i64) {
    let (key, range_end) = bounds();
    let all = client.range(RangeRequest { key, range_end, ..Default::default() }).await.unwrap();
    let state = all.kvs.into_iter().map(|it| (it.key, (it.value, it.lease))).collect();
    (state, all.header.unwrap().revision)
}

async fn delete_all(client: &Client) {
    let (key, range_end) = bounds();
    client.delete_range(DeleteRangeRequest { key, range_end, prev_kv: false }).await.unwrap();
}

/// Writes a key with a new lease, and returns the lease.
async fn put_leased(client: &Client, key: &'static str) -> i64 {
    let lease = client.lease_grant(Duration::from_secs(3_600)).await.unwrap().id;
    client.put_with(PutRequest { key: key.into(), lease, ..Default::default() }).await.unwrap();
    lease
}

fn revert(node: &Node, flags: &str) -> std::process::Output {
    let line = format!("revert k/ --prefix --command-timeout 4m {flags}");
    node.execute(&line.split(' ').collect::<Vec<_>>())
}

/// Returns the nonzero counts of the JSON summary.
fn counts(output: &std::process::Output) -> String {
    let last = stdout(output).lines().last().map(serde_json::from_str::<Value>);
    let summary = last.unwrap_or_else(|| panic!("{}", combined(output))).unwrap();
    let counts = summary["counts"].as_object().unwrap().iter().filter(|(_, count)| **count != 0);
    let mut counts: Vec<_> = counts.map(|(name, count)| format!("{name}={count}")).collect();
    counts.sort();
    counts.join(" ")
}

/// Returns the commands in JSON output.
fn suggestions(output: &std::process::Output) -> Vec<String> {
    let command = |line: &str| Some(line.parse::<Value>().ok()?["command"].as_str()?.to_owned());
    stdout(output).lines().filter_map(command).collect()
}

/// Runs a suggested revert in a shell.
fn paste(command: &str) -> std::process::Output {
    let start = "\"$0\" revert --yes -wjson --command-timeout 4m";
    assert!(command.contains("--endpoints="), "{command}");
    let mut shell = kvraft_launcher::without_settings("bash".as_ref());
    shell.args(["-c", &command.replacen("kvraft revert", start, 1), KVRAFT]).output().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn listed_commands_undo_the_deletions_of_unusual_keys() {
    let (node, client) = server_with_client("revert-list");
    let list = || node.execute(&["revert", "", "--prefix", "-wjson", "--command-timeout", "4m"]);
    assert_eq!(stdout(&list()), "");
    let long = [b'l'; 2_000];
    let keys: [&[u8]; 5] = [b"--help", b"it's $(false)", b"\xff\n'\x1b7", b"zero\0byte", &long];
    for key in keys {
        client.put(key.to_vec(), "value").await.unwrap();
        client.delete(key.to_vec()).await.unwrap();
    }
    for key in ["k/a", "k/b"] {
        client.put(key, "value").await.unwrap();
    }
    delete_all(&client).await;
    let output = list();
    assert_eq!(output.status.code(), Some(2));
    let undone: Vec<_> = suggestions(&output).iter().map(|it| counts(&paste(it))).collect();
    assert_eq!(undone, [1, 1, 1, 1, 1, 2].map(|count| format!("restore={count}")));

    // A deletion may extend beyond the range, but its revert may not. The proxy acts as etcd.
    let etcd = proxy_without(STATUS, &node.client);
    let timeout = "--command-timeout=4m";
    for range in [["k/a", "k/c"], ["k/a", "--from-key"]] {
        client.put("k/0", "outside").await.unwrap();
        delete_all(&client).await;
        let output = run(&["revert", range[0], range[1], "-wjson", timeout, "--endpoints", &etcd]);
        assert!(counts(&paste(suggestions(&output).last().unwrap())).starts_with("restore=2"));
    }

    client.compact(state(&client).await.1, false).await.unwrap();
    assert!(stdout(&revert(&node, "--yes")).starts_with("No key in this range was deleted"));
}

#[tokio::test]
async fn binary_keys_return_from_the_history_and_from_a_backup() {
    let (node, client) = server_with_client("revert-exact");
    for first in [0_u32, 100, 200] {
        let put = |number: u32| {
            let key = [b"k/", &number.to_be_bytes()[..]].concat().into();
            // Some values are too large for one transaction or one page together.
            let size = if number % 100 < 2 { 700_000 } else { number as usize };
            let value = vec![number.to_le_bytes()[0]; size].into();
            let put = PutRequest { key, value, ..Default::default() };
            RequestOp { request: Some(Request::RequestPut(put)) }
        };
        let success = (first..first + 100).map(put).collect();
        client.txn(TxnRequest { success, ..Default::default() }).await.unwrap();
    }
    let (before, revision) = state(&client).await;
    delete_all(&client).await;
    let file = node.data.with_file_name("backup.db");
    success(&node.execute(&["backup", text(&file), "--command-timeout", "4m"]));

    assert_fails(&revert(&node, &format!("--to {revision}")), &["Change 300 keys?", "--yes"]);
    assert_eq!(counts(&revert(&node, &format!("--to {revision} --dry-run -wjson"))), "restore=300");
    assert!(state(&client).await.0.is_empty());
    success(&revert(&node, &format!("--to {revision} --yes")));
    let (after, reverted) = state(&client).await;
    assert!(after == before);
    assert_eq!(reverted, revision + 1 + 300, "each key has a revision of its own");
    assert_eq!(counts(&revert(&node, &format!("--to {revision} --yes -wjson"))), "unchanged=300");
    assert_eq!(state(&client).await.1, reverted);

    delete_all(&client).await;
    client.compact(reverted + 1, false).await.unwrap();
    assert_fails(&revert(&node, &format!("--to {revision} --yes")), &["compacted", "--from"]);
    assert_fails(&revert(&node, "--to 9999 --yes"), &["does not exist"]);
    let from = format!("--from {} --yes", text(&file));
    assert_fails(&revert(&node, &format!("{from} --to 9999")), &["but not 9999"]);
    success(&revert(&node, &format!("{from} --to {revision}")));
    assert!(state(&client).await.0 == before);

    let mut small = crate::nodes::nodes("revert-small", 1);
    crate::nodes::found(&mut small, &["--set=limits.max-request-bytes=600KiB"]);
    // A lower limit takes effect only once it is committed.
    small[0].wait_for_text("request limits of the cluster set", || small[0].log());
    small[0].put("first", "1");
    let output = revert(&small[0], &format!("{from} --to {revision} -wjson"));
    assert_eq!(counts(&output), "restore=294 too_large=6");
}

#[tokio::test]
async fn newer_values_and_ended_leases_need_a_flag() {
    let (node, client) = server_with_client("revert-flags");
    client.put("k/modified", "old").await.unwrap();
    put_leased(&client, "k/leased").await;
    let ended = put_leased(&client, "k/ended").await;
    let (mut before, revision) = state(&client).await;
    delete_all(&client).await;
    client.lease_revoke(ended).await.unwrap();
    client.put("k/modified", "new").await.unwrap();
    client.put("k/new", "new").await.unwrap();

    let flags = format!("--to {revision} --yes -wjson");
    let output = revert(&node, &flags);
    assert_eq!(counts(&output), "keep_modified=1 keep_new=1 lease_ended=1 restore=1");
    assert_eq!(output.status.code(), Some(3));
    assert_eq!(client.get("k/ended").await.unwrap(), None);
    assert_fails(&revert(&node, &format!("{flags} --fallback-lease 7")), &["does not exist"]);

    let flags = format!("{flags} --overwrite --delete-new --fallback-lease 0");
    assert_eq!(counts(&revert(&node, &flags)), "delete=1 overwrite=1 restore=1 unchanged=1");
    before.insert("k/ended".into(), (Bytes::new(), 0));
    assert_eq!(state(&client).await.0, before);
    assert_succeeds(&revert(&node, &flags), &["\"unchanged\":3"]);
}

#[tokio::test]
async fn concurrent_writes_are_kept_and_affect_no_other_key() {
    let (node, client) = server_with_client("revert-conflict");
    for key in ["k/a", "k/b", "k/c", "k/d"] {
        client.put(key, "old").await.unwrap();
    }
    let file = node.data.with_extension("db");
    node.wait(&["backup", text(&file)], |_| true);
    let backup = Backup::open(&file, None, &NoMessages).unwrap();
    delete_all(&client).await;
    for key in ["k/c", "k/e"] {
        client.put(key, "new").await.unwrap();
    }
    let mut options = Options::default();
    options.overwrite = true;
    options.delete_new = true;
    let revert = Revert::new(&client, bounds(), Source::Backup(&backup), options).await.unwrap();
    for key in ["k/b", "k/c", "k/e"] {
        client.put(key, "concurrent").await.unwrap();
    }
    // An attempt with an unknown outcome leaves the same state.
    client.put("k/d", "old").await.unwrap();
    let mut outcomes = Vec::new();
    let mut visit = |_: &[u8], outcome| {
        outcomes.push(outcome);
        Ok(())
    };
    revert.preview(&mut visit).await.unwrap();
    revert.apply(&mut visit).await.unwrap();
    let restore = Outcome::Restore;
    let conflict = Outcome::Conflict;
    assert_eq!(outcomes[..5], [restore, restore, Outcome::Overwrite, restore, Outcome::Delete]);
    assert_eq!(outcomes[5..], [restore, conflict, conflict, restore, conflict]);
    let values: Vec<_> = state(&client).await.0.into_values().map(|(value, _)| value).collect();
    assert_eq!(values, ["old", "concurrent", "concurrent", "old", "concurrent"]);
}

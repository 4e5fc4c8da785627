//! Tests `kvraft usage` against a real server and its backups.
//!
//! Each store begins with the key `first`, which takes 6 bytes.

use kvraft_client::proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request};
use serde_json::{Value, json};

use crate::nodes::{
    Node, assert_fails, assert_succeeds, cluster, server_with_client, success, text,
};

fn execute(node: &Node, line: &str) -> std::process::Output {
    node.execute(&line.split(' ').chain(["--command-timeout=4m"]).collect::<Vec<_>>())
}

fn usage(node: &Node, flags: &str) -> Value {
    serde_json::from_str(&success(&execute(node, &format!("usage -wjson {flags}")))).unwrap()
}

/// The key count, live bytes and history bytes of a row.
fn sizes(row: &Value) -> Value {
    json!([row["key_count"], row["live_bytes"], row["history_bytes"]])
}

#[tokio::test]
async fn cluster_and_backup_report_the_same_sizes() {
    let (node, client) = server_with_client("usage-sizes");
    let put = async |key: &'static [u8], size_bytes: usize| {
        let response = client.put(key, vec![0; size_bytes - key.len()]).await.unwrap();
        response.header.unwrap().revision
    };
    put(b"app/hot", 1_000).await;
    put(b"app/gone/\xff", 200).await;
    let compacted = put(b"app/hot", 2_000).await;
    put(b"app/hot", 4_000).await;
    put(b"app/cold/key", 30).await;
    client.delete(&b"app/gone/\xff"[..]).await.unwrap();

    let file = node.data.with_file_name("backup.db");
    for (history_bytes, oldest) in [(3_200, 1), (2_200, compacted)] {
        let all = usage(&node, "-n9");
        assert_eq!(sizes(&all["total"]), json!([3, 4_036, history_bytes]));
        assert_eq!(all["oldest_revision"], oldest);
        let folders: Value = all["prefixes"].as_array().unwrap().iter().map(sizes).collect();
        assert_eq!(folders, json!([[2, 4_030, history_bytes], [0, 0, 200], [1, 30, 0]]));
        assert_eq!(sizes(&all["keys"][0]), json!([1, 4_000, history_bytes - 200]));
        assert_eq!(all["keys"][1]["key"], "YXBwL2dvbmUv/w==");

        success(&execute(&node, &format!("backup {} --overwrite", text(&file))));
        for flags in ["-n9", "app/", "app/g", "none", "app/ --no-history"] {
            let from = format!("{flags} --from {}", text(&file));
            assert_eq!(usage(&node, &from), usage(&node, flags), "{flags}");
        }
        if oldest == 1 {
            client.compact(compacted, true).await.unwrap();
        }
    }
    assert_eq!(sizes(&usage(&node, "--no-history")["total"]), json!([3, 4_036, null]));
    let expected = ["│ app/gone/ ", "\"app/gone/\\xff\"", "deleted"];
    assert_succeeds(&execute(&node, "usage app/gone"), &expected);
    assert_fails(&execute(&node, "usage --from missing.db"), &["missing.db"]);
}

/// The small values raise the page's key limit, so that the large ones exceed the response limit.
#[tokio::test]
async fn large_values_after_many_small_ones_are_counted() {
    let (node, client) = server_with_client("usage-pages");
    let put = |number: u32| {
        let put = PutRequest { key: format!("a/{number:03}").into(), ..Default::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    };
    let success = (0..60).map(put).collect();
    client.txn(TxnRequest { success, ..Default::default() }).await.unwrap();
    for number in 0..18 {
        client.put(format!("b/{number:03}"), vec![0; 999_995]).await.unwrap();
    }
    assert_eq!(sizes(&usage(&node, "-n1")["total"]), json!([79, 18_000_306, 0]));
}

#[test]
fn user_measures_only_readable_prefixes() {
    let node = cluster("usage-permissions", 1).remove(0);
    for line in [
        "put team/plan old",
        "put team/plan new",
        "put private secret",
        "user add root:secret",
        "user grant-role root root",
        "role add team",
        "role grant-permission team read team/ --prefix",
        "user add alice:secret",
        "user grant-role alice team",
        "auth enable",
    ] {
        success(&execute(&node, line));
    }
    assert_eq!(sizes(&usage(&node, "team/ --user alice:secret")["total"]), json!([1, 12, 12]));
    assert_fails(&execute(&node, "usage --user alice:secret"), &["permission denied", "prefix"]);
}

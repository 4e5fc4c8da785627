//! Tests the activity API, which reports the keys that clients changed recently.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use kvraft_proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, TxnRequest, compare::TargetUnion, kv_client::KvClient,
        request_op::Request as Op,
    },
    kvraft::v1::{ChangesRequest, TopRequest, activity_client::ActivityClient},
};
use serde_json::json;
use tonic::codec::CompressionEncoding;

use super::{
    apply, bounded_test, channel, gateway, put_request, range_request, start_single, txn_request,
};

fn put(key: &'static str) -> Op {
    Op::RequestPut(put_request(key, ""))
}

fn delete(key: &'static str) -> Op {
    Op::RequestDeleteRange(DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() })
}

#[apply(bounded_test)]
async fn transaction_records_only_the_changes_it_made() {
    let (server, config, _directory) = start_single(|_| {}).await;
    let mut kv = KvClient::new(channel(&config));
    kv.put(put_request("old", "")).await.unwrap();
    let target_union = Some(TargetUnion::Version(7));
    let failing = TxnRequest {
        compare: vec![Compare { key: "missing".into(), target_union, ..Compare::default() }],
        failure: txn_request([put("nested")]).success,
        ..txn_request([put("skipped")])
    };
    let read = Op::RequestRange(range_request("old"));
    let txn = txn_request([read, delete("missing"), delete("old"), Op::RequestTxn(failing)]);
    kv.txn(txn).await.unwrap();

    let all = ChangesRequest { key: "a".into(), range_end: "z".into(), limit: 0 };
    let found = ActivityClient::new(channel(&config)).changes(all).await.unwrap().into_inner();
    let found: Vec<_> = (found.changes.iter())
        .map(|change| (str::from_utf8(&change.key).unwrap(), change.is_delete, change.revision))
        .collect();
    assert_eq!(found, [("nested", false, 3), ("old", true, 3), ("old", false, 2)]);
    server.stop().await;
}

#[apply(bounded_test)]
async fn json_and_compressed_requests_are_tracked() {
    let (server, config, _directory) = start_single(|_| {}).await;
    let mut gzip = KvClient::new(channel(&config)).send_compressed(CompressionEncoding::Gzip);
    let request = put_request("gzip/a", "");
    gzip.put(request.clone()).await.unwrap();
    let delete = DeleteRangeRequest { key: "gzip/a".into(), ..DeleteRangeRequest::default() };
    gzip.delete_range(delete).await.unwrap();
    gzip.txn(txn_request([put("gzip/b")])).await.unwrap();
    let [a, b] = ["json/a", "json/b"].map(|key| json!({ "key": STANDARD.encode(key) }));
    let txn = json!({ "success": [{ "request_put": b }] });
    for (path, body) in [("/v3/kv/put", &a), ("/v3/kv/deleterange", &a), ("/v3/kv/txn", &txn)] {
        assert_eq!(gateway::call(&server, path, body).await.0, 200, "{path}");
    }

    let mut activity = ActivityClient::new(channel(&config));
    let all = ChangesRequest { key: "a".into(), range_end: "z".into(), limit: 0 };
    let changes = activity.changes(all).await.unwrap().into_inner().changes;
    let found: Vec<_> =
        changes.iter().rev().map(|it| (str::from_utf8(&it.key).unwrap(), it.is_delete)).collect();
    assert_eq!(found[..3], [("gzip/a", false), ("gzip/a", true), ("gzip/b", false)]);
    assert_eq!(found[3..], [("json/a", false), ("json/a", true), ("json/b", false)]);

    // Requests are sampled, so repeat them until both folders are counted.

    while activity.top(TopRequest::default()).await.unwrap().into_inner().folders.len() < 2 {
        gzip.put(request.clone()).await.unwrap();
        gateway::call(&server, "/v3/kv/put", &a).await;
    }

    server.stop().await;
}

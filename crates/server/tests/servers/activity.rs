//! Tests a server's record of recent changes by clients.

use kvraft_proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
        compare::TargetUnion, kv_client::KvClient, request_op::Request as Op,
    },
    kvraft::v1::{ChangesRequest, activity_client::ActivityClient},
};

use super::{channel, lone_config, run};

fn put(key: &'static str) -> Op {
    Op::RequestPut(PutRequest { key: key.into(), ..PutRequest::default() })
}

fn delete(key: &'static str) -> Op {
    Op::RequestDeleteRange(DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() })
}

fn branch<const N: usize>(operations: [Op; N]) -> Vec<RequestOp> {
    operations.map(|operation| RequestOp { request: Some(operation) }).into()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_is_blamed_for_what_it_changed() {
    let directory = tempfile::tempdir().unwrap();
    let config = lone_config(directory.path());
    let server = run(&config).await;
    let mut kv = KvClient::new(channel(&config));
    kv.put(PutRequest { key: "old".into(), ..PutRequest::default() }).await.unwrap();
    let target_union = Some(TargetUnion::Version(7));
    let failing = TxnRequest {
        compare: vec![Compare { key: "missing".into(), target_union, ..Compare::default() }],
        success: branch([put("skipped")]),
        failure: branch([put("nested")]),
    };
    let read = Op::RequestRange(RangeRequest { key: "old".into(), ..RangeRequest::default() });
    let success = branch([read, delete("missing"), delete("old"), Op::RequestTxn(failing)]);
    kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.unwrap();

    let all = ChangesRequest { key: "a".into(), range_end: "z".into(), limit: 0 };
    let found = ActivityClient::new(channel(&config)).changes(all).await.unwrap().into_inner();
    let found: Vec<_> = (found.changes.iter())
        .map(|change| (str::from_utf8(&change.key).unwrap(), change.is_delete, change.revision))
        .collect();
    assert_eq!(found, [("nested", false, 3), ("old", true, 3), ("old", false, 2)]);
    server.stop().await;
}

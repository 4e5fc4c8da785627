//! Tests how a server with a nearly full disk responds to clients.

use std::time::Duration;

use kvraft_proto::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, DeleteRangeRequest,
    StatusRequest, alarm_request::AlarmAction, kv_client::KvClient,
    maintenance_client::MaintenanceClient, request_op::Request as Op,
};
use kvraft_wait::soon;
use tonic::{Code, Status};

use super::{
    apply, bounded_test, channel, put_request, range_request, run, single_config, start_single,
    txn_request,
};

fn delete() -> DeleteRangeRequest {
    DeleteRangeRequest { key: "k".into(), ..DeleteRangeRequest::default() }
}

fn assert_no_space<T: std::fmt::Debug>(result: Result<T, Status>) {
    let status = result.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    assert_eq!(status.message(), "etcdserver: mvcc: database space exceeded");
}

/// A table over its quota rejects puts until data is deleted and compacted. No alarm has to be
/// disarmed.
#[apply(bounded_test)]
async fn quota_clears_after_compaction() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = single_config(directory.path());
    config.limits.quota = 4 << 20;
    config.limits.checkpoint_interval = Duration::from_millis(50);
    let server = run(&config).await;
    let mut kv = KvClient::new(channel(&config));
    let large = put_request("k", vec![7; 1 << 20]);
    let refusal = soon(async || kv.put(large.clone()).await.err()).await;
    assert_no_space::<()>(Err(refusal));
    let deleted = kv.delete_range(delete()).await.unwrap().into_inner();
    let revision = deleted.header.unwrap().revision;
    kv.compact(CompactionRequest { revision, physical: false }).await.unwrap();
    soon(async || kv.put(put_request("k", "v")).await.ok()).await;
    server.stop().await;
}

/// With a reserve larger than any disk, the server rejects only requests that write a value.
#[apply(bounded_test)]
async fn full_disk_rejects_only_value_writes() {
    let (server, mut config, _directory) =
        start_single(|it| it.limits.disk_reserve = 1 << 60).await;
    let mut kv = KvClient::new(channel(&config));
    assert_no_space(kv.put(put_request("k", "v")).await);
    assert_no_space(kv.txn(txn_request([Op::RequestPut(put_request("k", "v"))])).await);
    let range = range_request("k");
    assert_eq!(kv.range(range).await.unwrap().into_inner().count, 0);
    kv.delete_range(delete()).await.unwrap();
    kv.txn(txn_request([Op::RequestDeleteRange(delete())])).await.unwrap();
    kv.compact(CompactionRequest { revision: 1, physical: false }).await.unwrap();
    let mut maintenance = MaintenanceClient::new(channel(&config));
    let refused = maintenance.defragment(DefragmentRequest {}).await.unwrap_err();
    assert!(refused.message().contains("not enough disk space to defragment"), "{refused}");
    let alarms = maintenance.alarm(AlarmRequest::default()).await.unwrap().into_inner().alarms;
    let listed: Vec<_> = alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm())).collect();
    assert_eq!(listed, [(config.member.0, AlarmType::Nospace)]);
    for (kind, count) in [(AlarmType::Nospace, 1), (AlarmType::Corrupt, 0)] {
        for action in [AlarmAction::Get, AlarmAction::Deactivate] {
            let member_id = config.member.0;
            let action = action.into();
            let request = AlarmRequest { action, member_id, alarm: kind.into() };
            let listed = maintenance.alarm(request).await.unwrap().into_inner().alarms;
            assert_eq!(listed.len(), count, "{request:?}");
        }
    }
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(status.errors, [format!("memberID:{} alarm:NOSPACE", config.member.0)]);
    server.stop().await;
    config.limits.disk_reserve = 0;
    let server = run(&config).await;
    let mut kv = KvClient::new(channel(&config));
    kv.put(put_request("k", "v")).await.unwrap();
    server.stop().await;
}

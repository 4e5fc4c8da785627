//! Raised request limits, and alarms raised through the API.

use futures::stream;
use kvraft_base::limits::REQUEST_SIZE_BYTES_CEILING;
use kvraft_proto::etcdserverpb::{
    AlarmRequest, AlarmType, DeleteRangeRequest, PutRequest, StatusRequest, TxnRequest,
    alarm_request::AlarmAction, kv_client::KvClient, maintenance_client::MaintenanceClient,
    request_op::Request as Op, watch_client::WatchClient,
};
use kvraft_replica::flight::Segment;
use kvraft_server::{FLIGHT_DIRECTORY, ServerConfig, flight_files};
use tonic::{Code, transport::Channel};

use crate::{
    apply, bounded_test, channel, cluster_configs, leader_of, put_request, range_request, run,
    run_all, single_config, soon, start_cluster, stop_all, txn_request, watch_request,
};

fn kv(config: &ServerConfig) -> KvClient<Channel> {
    KvClient::new(channel(config)).max_decoding_message_size(usize::MAX)
}

fn put(key: &str, size_bytes: usize) -> PutRequest {
    put_request(key, vec![7; size_bytes])
}

fn puts(count: usize) -> TxnRequest {
    txn_request((0..count).map(|number| Op::RequestPut(put(&number.to_string(), 1))))
}

#[apply(bounded_test)]
async fn limits_of_one_member_apply_to_all_members() {
    let directory = tempfile::tempdir().unwrap();
    let mut configs = cluster_configs(directory.path(), 3);
    configs[0].limits.max_request_bytes = REQUEST_SIZE_BYTES_CEILING as u64;
    configs[0].limits.max_txn_ops = 10_000;
    let servers = run_all(&configs).await;

    for config in &configs {
        soon(async || kv(config).txn(puts(129)).await.ok()).await;
    }
    // Send the requests through a follower whose own configuration does not raise the limits.
    let follower = &configs[if leader_of(&servers).await == 1 { 2 } else { 1 }];
    let large = put("large", REQUEST_SIZE_BYTES_CEILING - 20);
    let written = soon(async || kv(follower).put(large.clone()).await.ok()).await;
    soon(async || kv(follower).txn(puts(10_000)).await.ok()).await;

    let refused = kv(follower).put(put("large", REQUEST_SIZE_BYTES_CEILING)).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: request is too large");
    let refused = kv(follower).txn(puts(10_001)).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: too many operations in txn request");

    let read = soon(async || kv(&configs[0]).range(range_request("large")).await.ok()).await;
    assert!(read.into_inner().kvs[0].value == large.value);

    let start_revision = written.into_inner().header.unwrap().revision;
    let request = watch_request("large", start_revision);
    let mut watch = WatchClient::new(channel(follower)).max_decoding_message_size(usize::MAX);
    let mut responses = watch.watch(stream::iter([request])).await.unwrap().into_inner();
    let event = soon(async || responses.message().await.unwrap().unwrap().events.pop()).await;
    assert!(event.kv.unwrap().value == large.value);
    drop(responses);
    stop_all(servers).await;
}

#[apply(bounded_test)]
async fn first_request_waits_for_the_configured_limits() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = single_config(directory.path());
    config.limits.max_request_bytes = 4 << 20;
    config.request_timeout = Some(crate::TEST_TIME_MAX);
    let server = run(&config).await;
    kv(&config).put(put("k", 3 << 20)).await.unwrap();
    let refused = kv(&config).put(put("k", 5 << 20)).await.unwrap_err();
    assert!(refused.message().contains("larger than max"), "{refused}");
    server.stop().await;
}

#[apply(bounded_test)]
async fn flight_recorder_resumes_after_a_request_larger_than_its_ring() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = single_config(directory.path());
    config.limits.max_request_bytes = 10 << 20;
    config.flight_recorder = 4 << 20;
    let server = run(&config).await;
    soon(async || kv(&config).put(put("k", 9 << 20)).await.ok()).await;
    let marker = "written after the large request";
    soon(async || {
        kv(&config).put(put(marker, 1)).await.ok()?;
        let (_, newest) = flight_files(&config.data_dir.join(FLIGHT_DIRECTORY)).ok()?.pop()?;
        let bytes = std::fs::read(newest).ok()?;
        let mut steps = Segment::read(&bytes.into()).ok()?.steps().flatten();
        steps.any(|step| format!("{:?}", step.turn.node).contains(marker)).then_some(())
    })
    .await;
    server.stop().await;
}

#[apply(bounded_test)]
async fn raised_alarm_rejects_writes_on_all_members_until_it_is_disarmed() {
    let (servers, configs, _directory) = start_cluster(2).await;
    let alarm = async |at: usize, action: AlarmAction, kind: AlarmType| {
        let request = AlarmRequest { action: action.into(), member_id: 9, alarm: kind.into() };
        let mut client = MaintenanceClient::new(channel(&configs[at]));
        let alarms = soon(async || client.alarm(request).await.ok()).await.into_inner().alarms;
        alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm())).collect::<Vec<_>>()
    };
    assert_eq!(alarm(0, AlarmAction::Activate, AlarmType::None).await, []);
    for (kind, name, code) in [
        (AlarmType::Nospace, "NOSPACE", Code::ResourceExhausted),
        (AlarmType::Corrupt, "CORRUPT", Code::DataLoss),
    ] {
        assert_eq!(alarm(0, AlarmAction::Activate, kind).await, [(9, kind)]);
        let mut kv = kv(&configs[1]);
        assert_eq!(kv.put(put("k", 1)).await.unwrap_err().code(), code);
        let delete = DeleteRangeRequest { key: "k".into(), ..DeleteRangeRequest::default() };
        assert_eq!(kv.delete_range(delete).await.is_ok(), kind == AlarmType::Nospace);
        kv.range(range_request("k")).await.unwrap();
        assert_eq!(alarm(1, AlarmAction::Get, AlarmType::None).await, [(9, kind)]);
        let status = MaintenanceClient::new(channel(&configs[1])).status(StatusRequest {}).await;
        assert_eq!(status.unwrap().into_inner().errors, [format!("memberID:9 alarm:{name}")]);

        assert_eq!(alarm(1, AlarmAction::Deactivate, kind).await, [(9, kind)]);
        assert_eq!(alarm(0, AlarmAction::Deactivate, kind).await, []);
        kv.put(put("k", 1)).await.unwrap();
    }
    stop_all(servers).await;
}

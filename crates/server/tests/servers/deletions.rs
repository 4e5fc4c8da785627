//! Tests large range deletions under a memory limit.

use futures::{StreamExt as _, stream};
use kvraft_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, WatchCreateRequest, WatchRequest, kv_client::KvClient,
    lease_client::LeaseClient, request_op::Request, watch_client::WatchClient,
    watch_request::RequestUnion,
};

use super::{
    apply, connect, http_get, put_request, run_with, simulated_test, single_config, txn_request,
    until,
};

/// A deletion may take 23 MiB, which is enough for 7,600 of these keys, however much memory is in
/// use at the time.
#[apply(simulated_test)]
async fn deletion_of_long_keys_is_rejected_only_if_it_exceeds_the_memory() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = single_config(directory.path());
    // Under emulation, the deletion takes longer than the default.
    config.request_timeout = Some(kvraft_wait::TEST_TIME_MAX);
    let server = run_with(&config, &[("memory-limit", "64MiB")]).await;
    let kv = KvClient::new(connect(&server));
    let put_hundred = async |hundred: usize| {
        let keys = (0..100).map(|at| format!("{:05}{}", 100 * hundred + at, "k".repeat(995)));
        let puts = keys.map(|key| Request::RequestPut(put_request(&key, "")));
        kv.clone().txn(txn_request(puts)).await.unwrap();
    };
    stream::iter(0..107).for_each_concurrent(16, put_hundred).await;

    // The first measurement that includes this lease also includes the keys.
    let grant = LeaseGrantRequest { ttl: 3600, id: 7 };
    LeaseClient::new(connect(&server)).lease_grant(grant).await.unwrap();
    until(async || {
        let metrics = http_get(server.local_addr(), "/metrics").await;
        let pool = "kvraft_memory_pool_bytes{pool=\"leases\"} ";
        metrics.lines().find_map(|line| line.strip_prefix(pool)).is_some_and(|size| size != "0")
    })
    .await;

    let delete_before = async |end: &'static str| {
        let delete = DeleteRangeRequest { key: "0".into(), range_end: end.into(), prev_kv: false };
        kv.clone().delete_range(delete).await
    };
    let rejected = delete_before("07700").await.unwrap_err();
    assert!(rejected.message().contains("not enough memory"), "{rejected}");
    assert_eq!(delete_before("07500").await.unwrap().into_inner().deleted, 7_500);
    server.stop().await;
}

/// The events take 3 MB, of which the server keeps 1 MiB in memory and reads the rest again.
#[apply(simulated_test)]
async fn watcher_receives_a_deletion_that_exceeds_its_memory_in_one_message() {
    let directory = tempfile::tempdir().unwrap();
    let server = run_with(&single_config(directory.path()), &[("memory-limit", "64MiB")]).await;
    let mut kv = KvClient::new(connect(&server));
    let key = |number: usize| format!("{number:03}{}", "k".repeat(9_997));
    for first in [0, 50, 100] {
        let puts = (first..first + 50).map(|at| Request::RequestPut(put_request(&key(at), "v")));
        kv.txn(txn_request(puts)).await.unwrap();
    }
    let create = WatchCreateRequest {
        key: "0".into(),
        range_end: "9".into(),
        prev_kv: true,
        ..Default::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut watches = WatchClient::new(connect(&server));
    let mut responses = watches.watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);

    let delete = DeleteRangeRequest { key: "0".into(), range_end: "9".into(), prev_kv: false };
    kv.delete_range(delete).await.unwrap();
    let events = responses.message().await.unwrap().unwrap().events;
    let previous_keys = events.into_iter().map(|event| event.prev_kv.unwrap().key);
    assert!(previous_keys.eq((0..150).map(key)));
    drop(responses);
    server.stop().await;
}

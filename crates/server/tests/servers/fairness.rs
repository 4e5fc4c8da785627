//! Tests the fair scheduler and storage quotas, as clients and operators see them.

use std::time::Duration;

use kvraft_kv::INLINE_SIZE_BYTES_MAX;
use kvraft_proto::{
    etcdserverpb::kv_client::KvClient,
    kvraft::v1::{
        ListQuotasRequest, QueuesRequest, SetQuotaRequest, activity_client::ActivityClient,
        quotas_client::QuotasClient,
    },
};
use kvraft_server::ServerConfig;
use tokio::task::JoinSet;
use tonic::{Code, transport::Channel};

use super::{
    apply, bounded_test, channel, http_get, leader_of, put_request, range_request, run, soon,
    start_cluster, start_single, stop_all, until,
};

/// Keeps 32 copies of a call in flight on one connection, until the returned set is dropped.
fn flood<F: Future + Send>(
    config: &ServerConfig,
    call: impl Fn(KvClient<Channel>) -> F + Clone + Send + 'static,
) -> JoinSet<()> {
    let kv = KvClient::new(channel(config));
    let mut tasks = JoinSet::new();
    for _ in 0..32 {
        let kv = kv.clone();
        let call = call.clone();
        tasks.spawn(async move {
            loop {
                call(kv.clone()).await;
            }
        });
    }
    tasks
}

/// Sends light requests to `light` until `heavy` has queued a request of this prefix and class.
async fn until_queued(light: &ServerConfig, heavy: &ServerConfig, prefix: &str, class: &str) {
    let mut kv = KvClient::new(channel(light));
    let mut activity = ActivityClient::new(channel(heavy));
    let series = format!("\nkvraft_prefix_queued_requests{{prefix=\"{prefix}\"}}");
    let mut is_listed = false;
    let mut has_metrics = false;
    until(async || {
        drop(kv.range(range_request("light")).await);
        let queues = activity.queues(QueuesRequest::default()).await.unwrap().into_inner().queues;
        is_listed |= queues.iter().any(|queue| queue.prefix == prefix && queue.class == class);
        let page = http_get(heavy.listen_client, "/metrics").await;
        has_metrics |=
            page.contains("\nkvraft_scheduler_low_latency 1\n") && page.contains(&series);
        is_listed && has_metrics
    })
    .await;
}

#[apply(bounded_test)]
async fn light_client_on_another_server_makes_a_greedy_writer_queue() {
    let (servers, configs, _directory) = start_cluster(2).await;
    leader_of(&servers).await;
    let put = put_request("/registry/events/a", vec![0; 4096]);
    let greedy = flood(&configs[0], move |mut kv| {
        let put = put.clone();
        async move { kv.put(put).await }
    });
    until_queued(&configs[1], &configs[0], "/registry/events/", "write").await;
    drop(greedy);
    let idle = "\nkvraft_queued_requests{class=\"write\"} 0\n";
    until(async || http_get(servers[0].local_addr(), "/metrics").await.contains(idle)).await;
    stop_all(servers).await;
}

/// A large response is read in batches after its call has returned.
#[apply(bounded_test)]
async fn batches_of_large_responses_are_queued_under_their_prefix() {
    let (server, config, _directory) =
        start_single(|config| config.slow_request_time = Duration::from_nanos(1)).await;
    let mut kv = KvClient::new(channel(&config));
    let value = vec![0; INLINE_SIZE_BYTES_MAX];
    soon(async || kv.put(put_request("large/a", value.clone())).await.ok()).await;
    let greedy = flood(&config, |mut kv| async move { kv.range(range_request("large/a")).await });
    // The range request itself is linearizable, so a queued `local_read` must be the batch that
    // loads its large value.
    until_queued(&config, &config, "large/", "local_read").await;
    drop(greedy);
    let page = http_get(server.local_addr(), "/metrics").await;
    assert!(page.contains("\nkvraft_slow_requests_total "));
    assert!(!page.contains("\nkvraft_slow_requests_total 0\n"));
    server.stop().await;
}

#[apply(bounded_test)]
async fn quota_rejects_only_its_prefix_and_survives_a_restart() {
    let (server, config, _directory) = start_single(|_| {}).await;
    let set = SetQuotaRequest { prefix: "a/".into(), size_bytes_max: Some(150) };
    soon(async || QuotasClient::new(channel(&config)).set(set.clone()).await.ok()).await;
    KvClient::new(channel(&config)).put(put_request("a/1", [0; 100])).await.unwrap();
    server.stop().await;

    let server = run(&config).await;
    let mut quotas = QuotasClient::new(channel(&config));
    let listed = soon(async || quotas.list(ListQuotasRequest {}).await.ok()).await.into_inner();
    assert_eq!((listed.quotas[0].size_bytes_max, listed.quotas[0].used_bytes), (150, 113));
    let used = "\nkvraft_prefix_used_bytes{prefix=\"a/\"} 113\n";
    until(async || http_get(server.local_addr(), "/metrics").await.contains(used)).await;
    let mut kv = KvClient::new(channel(&config));
    let rejected = kv.put(put_request("a/2", [0; 100])).await.unwrap_err();
    assert_eq!(rejected.code(), Code::ResourceExhausted);
    assert!(rejected.message().contains("prefix a/ would exceed its quota of 150 bytes"));
    kv.put(put_request("b/2", [0; 100])).await.unwrap();
    quotas.set(SetQuotaRequest { size_bytes_max: None, ..set }).await.unwrap();
    kv.put(put_request("a/2", [0; 100])).await.unwrap();
    server.stop().await;
}

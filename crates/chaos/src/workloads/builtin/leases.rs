//! Lease holders. Each attaches one key to a new lease, renews it for a while, and abandons it.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kvraft_client::{Client, prefix_end};
use kvraft_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest, lease_client::LeaseClient,
};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use super::{REQUEST_TIMEOUT, RETRY_INTERVAL, clients::TestClient};
use crate::cluster::probe::only_endpoint;

const PREFIX: &str = "lease/";
const TTL_SECONDS: i64 = 1;
const RENEWAL_INTERVAL: Duration = Duration::from_millis(300);
const RENEWAL_COUNT_MAX: u64 = 6;

/// For each leased key, the time until which the servers have promised to keep it: the TTL after
/// the last acknowledged request was sent.
pub(super) type Promises = BTreeMap<Bytes, Duration>;

/// Holds one lease after another until `stop`, and sends each request to a random server.
pub(super) async fn hold(mut client: TestClient, servers: Vec<Client>, stop: CancellationToken) {
    let evidence = std::sync::Arc::clone(&client.evidence);
    let channels: Vec<Channel> = servers.iter().map(|it| it.channel(only_endpoint(it))).collect();
    let pick = |client: &mut TestClient| {
        LeaseClient::new(client.prng.pick(&channels).expect("a cluster has a server").clone())
    };
    while !stop.is_cancelled() {
        sleep(RETRY_INTERVAL).await;
        let key = Bytes::from(format!("{PREFIX}{}", client.unique_value()));
        let promise = |sent: Duration, ttl: i64| {
            let until = sent + Duration::from_secs(ttl.unsigned_abs());
            evidence.promises.lock().insert(key.clone(), until);
        };
        let sent = evidence.timeline.now();
        let mut server = pick(&mut client);
        let grant = server.lease_grant(LeaseGrantRequest { ttl: TTL_SECONDS, id: 0 });
        let Ok(Ok(granted)) = timeout(REQUEST_TIMEOUT, grant).await else { continue };
        let granted = granted.into_inner();
        promise(sent, granted.ttl);
        // A put that returns an error may still have been applied, so renew the lease regardless.
        drop(client.put(key.clone(), granted.id).await);
        for _ in 0..client.prng.below(RENEWAL_COUNT_MAX + 1) {
            if stop.run_until_cancelled(sleep(RENEWAL_INTERVAL)).await.is_none() {
                return;
            }
            let sent = evidence.timeline.now();
            match timeout(REQUEST_TIMEOUT, renew(pick(&mut client), granted.id)).await {
                Ok(Some(ttl @ 1..)) => promise(sent, ttl),
                Ok(Some(_)) => break,
                Ok(None) | Err(_) => {}
            }
        }
    }
}

/// Sends one keep-alive, and returns the TTL in the response.
async fn renew(mut server: LeaseClient<Channel>, id: i64) -> Option<i64> {
    let requests = stream::iter([LeaseKeepAliveRequest { id }]).chain(stream::pending());
    let mut responses = server.lease_keep_alive(requests).await.ok()?.into_inner();
    Some(responses.message().await.ok()??.ttl)
}

pub(super) async fn check_all_expired(server: &Client) -> Result<(), String> {
    let range_end = prefix_end(PREFIX.as_bytes());
    let request = RangeRequest { key: PREFIX.into(), range_end, ..RangeRequest::default() };
    let response = server.range(request).await.map_err(|error| format!("a read fails: {error}"))?;
    match response.kvs.first() {
        Some(kv) => Err(format!("the lease of {} does not expire", kv.key.escape_ascii())),
        None => Ok(()),
    }
}

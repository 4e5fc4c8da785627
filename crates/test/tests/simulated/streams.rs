//! Broken streams, and the expiry of long leases.

use std::{
    future::pending,
    time::{Duration, Instant},
};

use futures::{StreamExt as _, stream};
use kvraft_client::{
    Error, Operation,
    proto::etcdserverpb::{
        LeaseKeepAliveRequest, WatchCreateRequest, WatchRequest, lease_client::LeaseClient,
        watch_client::WatchClient, watch_request::RequestUnion,
    },
};
use kvraft_test::{Cluster, ProgramResult, Simulation};
use tokio::time::sleep;
use tonic::transport::Channel;

use crate::{connect, with_plan};

const TTL: Duration = Duration::from_secs(10);

/// A connection whose streams are not resumed.
fn channel(cluster: &Cluster) -> Channel {
    Channel::from_shared(format!("http://{}", cluster.endpoints()[0])).unwrap().connect_lazy()
}

/// Puts the key `member`, and returns its lease.
pub(crate) async fn register(cluster: &Cluster) -> Result<i64, Error> {
    let client = connect(cluster);
    let id = client.lease_grant(TTL).await?.id;
    client.transaction().then(Operation::put_with_lease("member", "up", id)).commit().await?;
    Ok(id)
}

/// Renews a lease until it is lost, or the stream breaks.
async fn renew(channel: Channel, id: i64) -> ProgramResult {
    let later = stream::repeat(TTL / 3).then(sleep);
    let requests = stream::iter([()]).chain(later).map(move |()| LeaseKeepAliveRequest { id });
    let mut responses = LeaseClient::new(channel).lease_keep_alive(requests).await?.into_inner();
    while responses.message().await?.is_some_and(|response| response.ttl > 0) {}
    Ok(())
}

#[test]
#[should_panic = "MISTAKE lost-registration"]
fn run_lasts_until_a_lease_with_a_broken_stream_expires() {
    let simulation = Simulation::new().servers(1).seeds(2..3).shrink_runs(0).until_judged();
    simulation.run(async |cluster| {
        let channel = channel(&cluster);
        drop(renew(channel.clone(), register(&cluster).await?).await);
        pending().await
    });
}

#[test]
fn long_lease_lasts_its_ttl_and_its_holder_is_notified_late() {
    with_plan("on keep-alive 1 expire-lease").run(async |cluster| {
        let started = Instant::now();
        let holder = tokio::spawn(renew(channel(&cluster), register(&cluster).await?));
        let client = connect(&cluster);
        while client.get("member").await?.is_some() {
            sleep(Duration::from_millis(500)).await;
        }
        assert!(started.elapsed() >= TTL);
        sleep(Duration::from_secs(2)).await;
        assert!(!holder.is_finished());
        holder.await?
    });
}

#[test]
fn lease_is_revoked_if_its_expiry_would_exhaust_the_timeout() {
    let simulation = with_plan("on keep-alive 1 expire-lease").timeout(TTL);
    simulation.run(async |cluster| renew(channel(&cluster), register(&cluster).await?).await);
}

#[test]
fn watch_breaks_at_the_selected_event() {
    with_plan("on event 3 lose-response").run(async |cluster| {
        let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = stream::iter([request]).chain(stream::pending());
        let mut events = WatchClient::new(channel(&cluster)).watch(requests).await?.into_inner();
        assert!(events.message().await?.unwrap().created);
        for is_delivered in [true, true, false] {
            connect(&cluster).put("k", "v").await?;
            assert_eq!(events.message().await.is_ok(), is_delivered);
        }
        Ok(())
    });
}

//! Broken streams, and the expiry of long leases.

use std::{
    future::pending,
    time::{Duration, Instant},
};

use futures::{StreamExt as _, stream};
use kvraft_client::{
    Error, Operation,
    proto::etcdserverpb::{
        LeaseKeepAliveRequest, LeaseLeasesRequest, WatchCreateRequest, WatchRequest,
        lease_client::LeaseClient, watch_client::WatchClient, watch_request::RequestUnion,
    },
    proto::v3electionpb::{CampaignRequest, LeaderRequest, election_client::ElectionClient},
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
#[should_panic = "MISTAKE lost-registration"]
fn stream_that_breaks_between_keep_alives_abandons_its_lease() {
    let plan = "set first-phase 7s\nat 5s kill all\nat 5.5s restart all";
    with_plan(plan).until_judged().run(async |cluster| {
        let channel = channel(&cluster);
        drop(renew(channel.clone(), register(&cluster).await?).await);
        loop {
            // An open connection shows that the program still runs.
            drop(LeaseClient::new(channel.clone()).lease_leases(LeaseLeasesRequest {}).await);
            sleep(Duration::from_secs(1)).await;
        }
    });
}

#[test]
fn long_lease_of_a_service_lasts_its_ttl_and_its_holder_is_notified_late() {
    with_plan("on keep-alive 1 expire-lease").stop_after(TTL * 6).run(async |cluster| {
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
fn long_lease_is_revoked_if_the_program_may_end_before_it() {
    with_plan("on keep-alive 1 expire-lease").run(async |cluster| {
        let started = Instant::now();
        renew(channel(&cluster), register(&cluster).await?).await?;
        assert!(started.elapsed() < TTL);
        Ok(())
    });
}

#[test]
fn election_observer_breaks_at_the_selected_event() {
    with_plan("on event 1 lose-response").run(async |cluster| {
        let mut election = ElectionClient::new(channel(&cluster));
        let lease = register(&cluster).await?;
        election
            .campaign(CampaignRequest { name: "election".into(), lease, value: "a".into() })
            .await?;
        for is_delivered in [false, true] {
            let request = LeaderRequest { name: "election".into() };
            let mut leaders = election.observe(request).await?.into_inner();
            assert_eq!(leaders.message().await.is_ok(), is_delivered);
        }
        Ok(())
    });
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

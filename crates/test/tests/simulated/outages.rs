//! The time at which a server reports the loss of its leader. Real clocks allow no such bounds.

use std::time::{Duration, Instant};

use kvraft_client::proto::etcdserverpb::{
    LeaseKeepAliveRequest, RangeRequest, lease_client::LeaseClient,
};
use kvraft_test::{Cluster, Simulation};
use tokio::time::sleep;
use tonic::{Request, Status, transport::Channel};

use crate::{connect, connect_to};

const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// Only server 1 remains, 100 ms after the first request.
fn lost_quorum() -> Simulation {
    Simulation::new()
        .repeat_only_failed_seeds()
        .plan("set first-phase 60s\nat 100ms kill 2\nat 100ms kill 3")
}

async fn connect_to_survivor(cluster: &Cluster) -> LeaseClient<Channel> {
    connect(cluster).put("k", "v").await.unwrap();
    let endpoint = Channel::from_shared(format!("http://{}", cluster.endpoints()[0])).unwrap();
    LeaseClient::new(endpoint.connect().await.unwrap())
}

fn stream_that_requires_a_leader() -> Request<futures::stream::Pending<LeaseKeepAliveRequest>> {
    let mut request = Request::new(futures::stream::pending());
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    request
}

fn assert_no_leader(status: &Status) {
    assert_eq!(status.message(), "etcdserver: no leader");
}

#[test]
fn open_stream_outlasts_an_election_and_then_ends() {
    lost_quorum().run(async |cluster| {
        let mut leases = connect_to_survivor(&cluster).await;
        let started = Instant::now();
        let stream = leases.lease_keep_alive(stream_that_requires_a_leader()).await?;
        assert_no_leader(&stream.into_inner().message().await.unwrap_err());
        // The server takes up to two timeouts to notice the loss, and then waits for two more.
        let time = started.elapsed();
        assert!(2 * ELECTION_TIMEOUT <= time && time < 9 * ELECTION_TIMEOUT / 2, "{time:?}");
        Ok(())
    });
}

#[test]
fn late_stream_is_rejected_at_once() {
    lost_quorum().run(async |cluster| {
        let mut leases = connect_to_survivor(&cluster).await;
        sleep(3 * ELECTION_TIMEOUT).await;
        let started = Instant::now();
        let result = leases.lease_keep_alive(stream_that_requires_a_leader()).await;
        assert_no_leader(&result.map(drop).unwrap_err());
        assert!(started.elapsed() < Duration::from_millis(10));
        Ok(())
    });
}

#[test]
fn lagging_member_keeps_leases_alive() {
    let plan = "set first-phase 60s
        at 0s transfer 1
        at 300ms isolate 3
        at 3s heal
        at 3s throttle s1 s3 20000 2000";
    // The last read is stale on purpose.
    Simulation::new().repeat_only_failed_seeds().allow("stale-read").plan(plan).run(
        async |cluster| {
            let leader = connect_to(&cluster.endpoints()[0]);
            let lagging = connect_to(&cluster.endpoints()[2]);
            leader.get("backlog").await?;
            sleep(ELECTION_TIMEOUT).await;
            for _ in 0..20 {
                leader.put("backlog", vec![7; 20_000]).await?;
            }
            sleep(Duration::from_secs(5)).await;
            let lease = leader.lease_grant(Duration::from_secs(2)).await?.id;
            for _ in 0..6 {
                assert!(lagging.lease_keep_alive(lease).await?.ttl > 0);
                sleep(ELECTION_TIMEOUT).await;
            }
            let read =
                RangeRequest { key: "backlog".into(), serializable: true, ..Default::default() };
            let pairs = lagging.range(read).await?.kvs;
            assert!(pairs.iter().all(|pair| pair.version < 20), "the member has caught up");
            Ok(())
        },
    );
}

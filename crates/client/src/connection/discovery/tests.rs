//! Discovery against mock servers that report no identity, like etcd.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use kvraft_proto::etcdserverpb::{
    PutRequest, PutResponse, RangeResponse, ResponseHeader, StatusRequest, StatusResponse,
    cluster_server::{Cluster, ClusterServer},
    kv_server::{Kv, KvServer},
    maintenance_server::{Maintenance, MaintenanceServer},
};
use tonic::transport::Server;

use super::*;
use crate::tests::{RpcResult, serve};

#[derive(Clone, Default)]
struct Etcd {
    cluster_id: u64,
    revision: i64,
    leader: u64,
    put_count: Arc<AtomicU64>,
}

impl Etcd {
    fn new(cluster_id: u64, revision: i64, leader: u64) -> Self {
        Self { cluster_id, revision, leader, ..Self::default() }
    }

    fn start(&self) -> String {
        let router = Server::builder()
            .add_service(KvServer::new(self.clone()))
            .add_service(ClusterServer::new(self.clone()))
            .add_service(MaintenanceServer::new(self.clone()));
        serve(router)
    }

    fn header(&self) -> Option<ResponseHeader> {
        let Self { cluster_id, revision, .. } = *self;
        Some(ResponseHeader { cluster_id, revision, ..ResponseHeader::default() })
    }
}

#[tonic::async_trait]
impl Kv for Etcd {
    async fn put(&self, _: Request<PutRequest>) -> RpcResult<PutResponse> {
        self.put_count.fetch_add(1, Ordering::Relaxed);
        Ok(Response::new(PutResponse::default()))
    }

    async fn range(&self, _: Request<RangeRequest>) -> RpcResult<RangeResponse> {
        Ok(Response::new(RangeResponse { header: self.header(), ..Default::default() }))
    }
}

#[tonic::async_trait]
impl Cluster for Etcd {
    async fn member_list(&self, _: Request<MemberListRequest>) -> RpcResult<MemberListResponse> {
        Ok(Response::new(MemberListResponse { header: self.header(), members: Vec::new() }))
    }
}

#[tonic::async_trait]
impl Maintenance for Etcd {
    async fn status(&self, _: Request<StatusRequest>) -> RpcResult<StatusResponse> {
        let header = self.header();
        let leader = self.leader;
        Ok(Response::new(StatusResponse { header, leader, raft_term: 2, ..Default::default() }))
    }
}

fn patient() -> Builder {
    Client::builder().request_timeout(kvraft_wait::TEST_TIME_MAX)
}

#[tokio::test]
async fn write_skips_the_endpoint_of_another_cluster() {
    let servers = [Etcd::new(8, 1, 1), Etcd::new(7, 1, 1)];
    let addresses = servers.each_ref().map(Etcd::start);
    let builder = patient().expect_cluster(&ClusterIdentity::new(7, [], false), &addresses);
    builder.endpoints(addresses).build().unwrap().put("k", "v").await.unwrap();
    assert_eq!(servers.map(|it| it.put_count.load(Ordering::Relaxed)), [0, 1]);
}

#[tokio::test]
async fn server_without_an_identity_is_rejected_if_all_members_have_one() {
    let addresses = [Etcd::new(7, 1, 1).start()];
    let builder = patient().expect_cluster(&ClusterIdentity::new(7, [1], true), &addresses);
    let error = builder.endpoints(addresses).build().unwrap().status(EndpointId(0)).await;
    assert!(matches!(error, Err(Error::Unavailable { cause, .. }) if cause == OTHER_CLUSTER));
}

/// A proxy drops the metadata, and so looks like etcd.
#[tokio::test]
async fn member_behind_a_proxy_is_confirmed_by_its_revision() {
    let client = patient().endpoints([Etcd::new(7, 5, 1).start()]).build().unwrap();
    let mut discovery = client.discover(EndpointId(0)).await.unwrap();
    discovery.identity = ClusterIdentity::new(7, [1], true);
    for (revision, expected) in [(5, true), (4, false)] {
        let client_ur_ls = vec![Etcd::new(7, revision, 1).start()];
        discovery.members =
            vec![Member { client_ur_ls: client_ur_ls.clone(), ..Member::default() }];
        let client = discovery.guard(patient()).endpoints(client_ur_ls).build().unwrap();
        assert_eq!(discovery.confirm(&client, EndpointId(0)).await, Some(expected));
    }
}

#[tokio::test]
async fn cluster_with_equal_ids_is_detected_by_its_revision_or_leader() {
    let client_of = |server: Etcd| patient().endpoints([server.start()]).build().unwrap();
    let discovery = client_of(Etcd::new(7, 5, 1)).discover(EndpointId(0)).await.unwrap();
    for (cluster, revision, leader, expected) in [
        (7, 5, 1, Some(true)),
        (8, 5, 1, Some(false)),
        (7, 4, 1, Some(false)),
        (7, 6, 1, Some(false)),
        (7, 5, 2, Some(false)),
        (7, 5, 0, None),
    ] {
        let client = client_of(Etcd::new(cluster, revision, leader));
        let verdict = discovery.confirm(&client, EndpointId(0)).await;
        assert_eq!(verdict, expected, "cluster {cluster}, revision {revision}, leader {leader}");
    }
}

#[test]
fn writes_and_elections_during_the_comparison_are_no_contradiction() {
    let at = |revision, term| ClusterPosition { revision, leadership: (term, term) };
    assert!(at(Some(6), 2).is_between(at(Some(5), 2), at(Some(9), 2)));
    assert!(at(None, 3).is_between(at(None, 2), at(None, 4)));
}

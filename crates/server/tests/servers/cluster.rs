//! Tests three real servers in one process, on loopback and on disk. An acknowledged write is
//! readable on other servers, survives the loss of the leader, and reaches that server after its
//! restart.

mod metrics;

use std::sync::Arc;

use kvraft_base::ClusterId;
use kvraft_proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, DowngradeRequest, HashKvRequest,
    LeaseGrantRequest, LeaseRevokeRequest, MemberListRequest, RangeRequest, RangeResponse,
    StatusRequest, cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient,
};
use kvraft_server::{Server, ServerConfig};
use tempfile::TempDir;
use tonic::{Code, Status};

use super::{
    apply, bounded_test, cluster_configs, free_address, put_request, range_request, run, soon,
    stop_all,
};

struct Cluster {
    configs: Vec<ServerConfig>,
    servers: Vec<Option<Server>>,
    _directory: TempDir,
}

impl Cluster {
    async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let configs = cluster_configs(directory.path(), 3);
        let mut cluster = Self { configs, servers: vec![None, None, None], _directory: directory };
        for at in 0..3 {
            cluster.start_server(at).await;
        }
        cluster
    }

    async fn start_server(&mut self, at: usize) {
        let server = run(&self.configs[at]).await;
        assert_eq!(server.local_addr(), self.configs[at].listen_client);
        self.servers[at] = Some(server);
    }

    fn url(&self, at: usize) -> String {
        format!("http://{}", self.configs[at].listen_client)
    }

    async fn leader(&self) -> usize {
        soon(async || {
            let leads = |server: &Option<Server>| server.as_ref().is_some_and(Server::is_leader);
            self.servers.iter().position(leads)
        })
        .await
    }

    async fn put(&self, at: usize, key: &str, value: &str) -> Result<i64, Status> {
        let mut kv = KvClient::connect(self.url(at)).await.unwrap();
        let response = kv.put(put_request(key, value)).await?.into_inner();
        let header = response.header.unwrap();
        assert_eq!(header.cluster_id, 77);
        assert_eq!(header.member_id, self.configs[at].member.0);
        assert!(header.raft_term > 0);
        Ok(header.revision)
    }

    async fn range(&self, at: usize, key: &str) -> Result<RangeResponse, Status> {
        let mut kv = KvClient::connect(self.url(at)).await.unwrap();
        Ok(kv.range(range_request(key)).await?.into_inner())
    }

    /// Returns the hash at a revision, once the server has reached it.
    async fn hash(&self, at: usize, revision: i64) -> u32 {
        let mut maintenance = MaintenanceClient::connect(self.url(at)).await.unwrap();
        soon(async || match maintenance.hash_kv(HashKvRequest { revision }).await {
            Ok(response) => Some(response.into_inner().hash),
            Err(status) if status.code() == Code::OutOfRange => None,
            Err(status) => panic!("{status}"),
        })
        .await
    }

    async fn stop(&mut self) {
        stop_all(self.servers.iter_mut().filter_map(Option::take)).await;
    }
}

/// A put on one follower is readable on the other. Puts continue after the leader stops. The old
/// leader restarts and catches up, and all hashes match.
#[apply(bounded_test)]
async fn cluster_survives_its_leader() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let one = (leader + 1) % 3;
    let other = (leader + 2) % 3;

    assert_eq!(cluster.put(one, "k", "v1").await.unwrap(), 2, "the first write is revision 2");
    let read = cluster.range(other, "k").await.unwrap();
    assert_eq!(read.kvs[0].value, "v1");

    cluster.servers[leader].take().unwrap().stop().await;
    while cluster.put(other, "k", "v2").await.is_err() {}
    let revision = cluster.put(one, "l", "w").await.unwrap();

    cluster.start_server(leader).await;
    assert_eq!(cluster.range(leader, "k").await.unwrap().kvs[0].value, "v2");
    let hashes = [
        cluster.hash(0, revision).await,
        cluster.hash(1, revision).await,
        cluster.hash(2, revision).await,
    ];
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    cluster.stop().await;
}

/// Invalid requests fail with etcd's codes and messages, and valid ones succeed.
#[apply(bounded_test)]
async fn errors_and_responses_match_etcd() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let refused = cluster.put(follower, "", "v").await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert_eq!(refused.message(), "etcdserver: key is not provided");
    let large = "x".repeat(kvraft_base::limits::REQUEST_SIZE_BYTES_MAX);
    let refused = cluster.put(follower, "k", &large).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert_eq!(refused.message(), "etcdserver: request is too large");

    let mut kv = KvClient::connect(cluster.url(follower)).await.unwrap();

    let future = RangeRequest { revision: 99, ..range_request("k") };
    let refused = kv.range(future).await.unwrap_err();
    assert_eq!(refused.code(), Code::OutOfRange);
    assert_eq!(refused.message(), "etcdserver: mvcc: required revision is a future revision");
    let unsorted = RangeRequest { sort_order: 9, ..range_request("k") };
    let refused = kv.range(unsorted).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: invalid sort option");

    let mut maintenance = MaintenanceClient::connect(cluster.url(follower)).await.unwrap();
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(status.leader, cluster.configs[leader].member.0);
    assert!(status.db_size > 0);
    assert_eq!((status.version.as_str(), status.storage_version.as_str()), ("3.7.4", "3.6.0"));
    assert!(status.downgrade_info.is_some_and(|info| !info.enabled));
    let refused = maintenance.downgrade(DowngradeRequest::default()).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unimplemented);
    let mut members = ClusterClient::connect(cluster.url(follower)).await.unwrap();
    let list = members.member_list(MemberListRequest { linearizable: true }).await.unwrap();
    assert_eq!(list.into_inner().members.len(), 3);

    let mut leases = LeaseClient::connect(cluster.url(follower)).await.unwrap();
    let granted = leases.lease_grant(LeaseGrantRequest { ttl: 0, id: 7 }).await.unwrap();
    assert_eq!(granted.into_inner().id, 7);
    let refused = leases.lease_grant(LeaseGrantRequest { ttl: 5, id: 7 }).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert_eq!(refused.message(), "etcdserver: lease already exists");
    let refused = leases.lease_revoke(LeaseRevokeRequest { id: 8 }).await.unwrap_err();
    assert_eq!(refused.code(), Code::NotFound);
    assert_eq!(refused.message(), "etcdserver: requested lease not found");
    cluster.stop().await;
}

/// Startup errors name their cause and leave nothing behind that blocks the next start.
#[apply(bounded_test)]
async fn startup_errors_name_their_cause() {
    let mut cluster = Cluster::start().await;
    let start = |config| Server::start_with(config, Arc::new(|_: &kvraft_replica::Fatal| ()));
    let taken = start(cluster.configs[0].clone()).await.err().unwrap().to_string();
    assert!(taken.contains(&cluster.configs[0].listen_client.to_string()), "{taken}");
    let second = ServerConfig {
        listen_client: free_address(),
        listen_peer: free_address(),
        ..cluster.configs[0].clone()
    };
    let locked = start(second.clone()).await.err().unwrap().to_string();
    assert!(locked.contains("another process"), "{locked}");
    cluster.stop().await;
    let foreign = ServerConfig { cluster: ClusterId(78), ..second };
    let refused = start(foreign).await.err().unwrap().to_string();
    assert!(refused.contains("cluster 77 (0x4d)"), "{refused}");
}

/// A physical compaction returns once the data is gone from the contacted server's table.
/// Defragmentation then shrinks the file to fit its rows.
#[apply(bounded_test)]
async fn compaction_and_defragmentation_free_space() {
    let mut cluster = Cluster::start().await;
    cluster.leader().await;
    let mut kv = KvClient::connect(cluster.url(0)).await.unwrap();
    for at in 0..40 {
        kv.put(put_request(&format!("k{at}"), vec![7; 100_000])).await.unwrap();
    }
    let all = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    let revision = kv.delete_range(all).await.unwrap().into_inner().header.unwrap().revision;
    kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
    let mut maintenance = MaintenanceClient::connect(cluster.url(0)).await.unwrap();
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert!(status.db_size_in_use < 100_000, "{status:?}");
    maintenance.defragment(DefragmentRequest {}).await.unwrap();
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert!(status.db_size < 1_000_000, "{status:?}");
    assert!(status.db_size_in_use <= status.db_size, "{status:?}");
    kv.put(put_request("after", "1")).await.unwrap();
    cluster.stop().await;
}

//! Tests three real servers in one process, on loopback and on disk. An acknowledged write is
//! readable on other servers, survives the loss of the leader, and reaches that server after its
//! restart.

mod metrics;

use kvraft_base::ClusterId;
use kvraft_proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, DowngradeRequest, HashKvRequest,
    LeaseGrantRequest, LeaseRevokeRequest, MemberListRequest, RangeRequest, RangeResponse,
    StatusRequest, cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient,
};
use kvraft_server::ServerConfig;
use tonic::{Code, Status};

use super::{
    apply, bounded_test, channel, free_address, leader_of, put_request, range_request, run, soon,
    start_cluster, stop_all,
};

async fn put(config: &ServerConfig, key: &str, value: &str) -> Result<i64, Status> {
    let response = KvClient::new(channel(config)).put(put_request(key, value)).await?;
    let header = response.into_inner().header.unwrap();
    assert_eq!(header.cluster_id, 77);
    assert_eq!(header.member_id, config.member.0);
    assert!(header.raft_term > 0);
    Ok(header.revision)
}

async fn range(config: &ServerConfig, key: &str) -> RangeResponse {
    KvClient::new(channel(config)).range(range_request(key)).await.unwrap().into_inner()
}

/// Returns the hash at a revision, once the server has reached it.
async fn hash(config: &ServerConfig, revision: i64) -> u32 {
    let mut maintenance = MaintenanceClient::new(channel(config));
    soon(async || match maintenance.hash_kv(HashKvRequest { revision }).await {
        Ok(response) => Some(response.into_inner().hash),
        Err(status) if status.code() == Code::OutOfRange => None,
        Err(status) => panic!("{status}"),
    })
    .await
}

/// A put on one follower is readable on the other. Puts continue after the leader stops. The old
/// leader restarts and catches up, and all hashes match.
#[apply(bounded_test)]
async fn cluster_survives_its_leader() {
    let (mut servers, configs, _directory) = start_cluster(3).await;
    let leader = leader_of(&servers).await;
    let one = &configs[(leader + 1) % 3];
    let other = &configs[(leader + 2) % 3];

    assert_eq!(put(one, "k", "v1").await.unwrap(), 2, "the first write is revision 2");
    assert_eq!(range(other, "k").await.kvs[0].value, "v1");

    servers.remove(leader).stop().await;
    while put(other, "k", "v2").await.is_err() {}
    let revision = put(one, "l", "w").await.unwrap();

    servers.push(run(&configs[leader]).await);
    assert_eq!(servers[2].local_addr(), configs[leader].listen_client);
    assert_eq!(range(&configs[leader], "k").await.kvs[0].value, "v2");
    let expected = hash(&configs[leader], revision).await;
    assert_eq!(hash(one, revision).await, expected);
    assert_eq!(hash(other, revision).await, expected);
    stop_all(servers).await;
}

/// Invalid requests fail with etcd's codes and messages, and valid ones succeed.
#[apply(bounded_test)]
async fn errors_and_responses_match_etcd() {
    let (servers, configs, _directory) = start_cluster(3).await;
    let leader = leader_of(&servers).await;
    let follower = &configs[(leader + 1) % 3];
    let refused = put(follower, "", "v").await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert_eq!(refused.message(), "etcdserver: key is not provided");
    let large = "x".repeat(kvraft_base::limits::REQUEST_SIZE_BYTES_MAX);
    let refused = put(follower, "k", &large).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert_eq!(refused.message(), "etcdserver: request is too large");

    let mut kv = KvClient::new(channel(follower));

    let future = RangeRequest { revision: 99, ..range_request("k") };
    let refused = kv.range(future).await.unwrap_err();
    assert_eq!(refused.code(), Code::OutOfRange);
    assert_eq!(refused.message(), "etcdserver: mvcc: required revision is a future revision");
    let unsorted = RangeRequest { sort_order: 9, ..range_request("k") };
    let refused = kv.range(unsorted).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: invalid sort option");

    let mut maintenance = MaintenanceClient::new(channel(follower));
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(status.leader, configs[leader].member.0);
    assert!(status.db_size > 0);
    assert_eq!((status.version.as_str(), status.storage_version.as_str()), ("3.7.5", "3.6.0"));
    assert!(status.downgrade_info.is_some_and(|info| !info.enabled));
    let refused = maintenance.downgrade(DowngradeRequest::default()).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unimplemented);
    let mut members = ClusterClient::new(channel(follower));
    let list = members.member_list(MemberListRequest { linearizable: true }).await.unwrap();
    assert_eq!(list.into_inner().members.len(), 3);

    let mut leases = LeaseClient::new(channel(follower));
    let granted = leases.lease_grant(LeaseGrantRequest { ttl: 0, id: 7 }).await.unwrap();
    assert_eq!(granted.into_inner().id, 7);
    let refused = leases.lease_grant(LeaseGrantRequest { ttl: 5, id: 7 }).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert_eq!(refused.message(), "etcdserver: lease already exists");
    let refused = leases.lease_revoke(LeaseRevokeRequest { id: 8 }).await.unwrap_err();
    assert_eq!(refused.code(), Code::NotFound);
    assert_eq!(refused.message(), "etcdserver: requested lease not found");
    stop_all(servers).await;
}

/// Startup errors name their cause and leave nothing behind that blocks the next start.
#[apply(bounded_test)]
async fn startup_errors_name_their_cause() {
    let (servers, configs, _directory) = start_cluster(3).await;
    let taken = crate::try_start(configs[0].clone(), None).await.err().unwrap().to_string();
    assert!(taken.contains(&configs[0].listen_client.to_string()), "{taken}");
    let second = ServerConfig {
        listen_client: free_address(),
        listen_peer: free_address(),
        ..configs[0].clone()
    };
    let locked = crate::try_start(second.clone(), None).await.err().unwrap().to_string();
    assert!(locked.contains("another process"), "{locked}");
    stop_all(servers).await;
    let foreign = ServerConfig { cluster: ClusterId(78), ..second };
    let refused = crate::try_start(foreign, None).await.err().unwrap().to_string();
    assert!(refused.contains("cluster 77 (0x4d)"), "{refused}");
}

/// A physical compaction returns once the data is gone from the contacted server's table.
/// Defragmentation then shrinks the file to fit its rows.
#[apply(bounded_test)]
async fn compaction_and_defragmentation_free_space() {
    let (servers, configs, _directory) = start_cluster(3).await;
    leader_of(&servers).await;
    let mut kv = KvClient::new(channel(&configs[0]));
    for at in 0..40 {
        kv.put(put_request(&format!("k{at}"), vec![7; 100_000])).await.unwrap();
    }
    let all = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    let revision = kv.delete_range(all).await.unwrap().into_inner().header.unwrap().revision;
    kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
    let mut maintenance = MaintenanceClient::new(channel(&configs[0]));
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert!(status.db_size_in_use < 100_000, "{status:?}");
    maintenance.defragment(DefragmentRequest {}).await.unwrap();
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert!(status.db_size < 1_000_000, "{status:?}");
    assert!(status.db_size_in_use <= status.db_size, "{status:?}");
    kv.put(put_request("after", "1")).await.unwrap();
    stop_all(servers).await;
}

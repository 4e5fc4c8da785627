//! Tests on real servers that an uncommitted membership change isolates no server, including the
//! leader that has to overwrite it.

use std::time::Duration;

use kvraft_proto::etcdserverpb::{
    MemberListRequest, MemberRemoveRequest, MoveLeaderRequest, cluster_client::ClusterClient,
    kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use kvraft_server::{Server, ServerConfig};
use tempfile::TempDir;

use super::{
    TEST_TIME_MAX, apply, channel, cluster_configs, http_get,
    proxy::{Cut, make_cuttable},
    put_request, run, run_all, simulated_test, soon, stop_all, until,
};

/// Usually long enough for a request to reach a partitioned leader. If not, the setup starts over.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Transfers leadership to the running server `wanted`.
async fn make_leader(servers: &[Option<Server>], configs: &[ServerConfig], wanted: usize) {
    soon(async || {
        let leads = |server: &Option<Server>| server.as_ref().is_some_and(Server::is_leader);
        let leader = servers.iter().position(leads)?;
        if leader != wanted {
            let request = MoveLeaderRequest { target_id: configs[wanted].member.0 };
            drop(MaintenanceClient::new(channel(&configs[leader])).move_leader(request).await);
            return None;
        }
        KvClient::new(channel(&configs[wanted])).put(put_request("k", "")).await.ok()
    })
    .await;
}

/// Configures members 1 to 3, each behind a proxy that can be cut.
async fn configure(directory: &TempDir, cut: &Cut) -> Vec<ServerConfig> {
    let mut configs = cluster_configs(directory.path(), 3);
    for at in 0..3 {
        make_cuttable(&mut configs, at, cut).await;
    }
    for config in &mut configs {
        config.election_timeout = ELECTION_TIMEOUT;
    }
    configs
}

/// A cluster with cut links, whose first server has the removal of member 3 in its own log only,
/// and has stepped down.
struct Partitioned {
    directory: TempDir,
    cut: Cut,
    configs: Vec<ServerConfig>,
    servers: Vec<Option<Server>>,
    removal: tokio::task::JoinHandle<Result<(), tonic::Status>>,
}

/// Starts a new cluster. Returns `None` if its leader stepped down before the request arrived.
async fn append_uncommitted_removal(request_timeout: Option<Duration>) -> Option<Partitioned> {
    let directory = tempfile::tempdir().unwrap();
    let cut = Cut::new(false);
    let mut configs = configure(&directory, &cut).await;
    configs[0].request_timeout = request_timeout;
    let servers: Vec<_> = run_all(&configs).await.into_iter().map(Some).collect();
    // Server 1 accepts the removal of server 3 only if it is in contact with server 2. A leadership
    // transfer from 2 to 1 ensures that contact.
    make_leader(&servers, &configs, 1).await;
    make_leader(&servers, &configs, 0).await;
    let first = servers[0].as_ref().unwrap();
    assert!(has_third_member(first).await);
    cut.send_replace(true);
    let mut cluster = ClusterClient::new(channel(&configs[0]));
    let removal = tokio::spawn(async move {
        cluster.member_remove(MemberRemoveRequest { id: 3 }).await.map(drop)
    });
    until(async || !first.is_leader()).await;
    if has_third_member(first).await {
        removal.abort();
        stop_all(servers.into_iter().flatten()).await;
        return None;
    }
    Some(Partitioned { directory, cut, configs, servers, removal })
}

/// Unlike the member list, this metric follows the newest configuration, even an uncommitted one.
async fn has_third_member(server: &Server) -> bool {
    let metrics = http_get(server.local_addr(), "/metrics").await;
    metrics.contains(r#"etcd_network_disconnected_peers_total{Local="1",Remote="3"}"#)
}

/// When a new leader overwrites a membership change, the request fails at once with an unknown
/// outcome, instead of timing out.
#[apply(simulated_test)]
async fn overwritten_change_fails_before_its_timeout() {
    let Partitioned { directory: _directory, cut, mut configs, mut servers, removal } =
        soon(async || append_uncommitted_removal(Some(TEST_TIME_MAX * 10)).await).await;
    // Connect the other two directly, so that they elect a leader.
    for at in [1, 2] {
        servers[at].take().unwrap().stop().await;
    }
    let direct = [1, 2].map(|at| configs[at].listen_peer.to_string());
    for at in [1, 2] {
        for (member, peer) in configs[at].members[1..].iter_mut().zip(&direct) {
            member.peer.clone_from(peer);
        }
        servers[at] = Some(run(&configs[at]).await);
    }

    make_leader(&servers, &configs, 2).await;
    cut.send_replace(false);
    // The request timeout exceeds the test's timeout, so this error must come from the
    // overwritten entry.
    let error = removal.await.unwrap().unwrap_err();
    assert!(error.message().contains("previous leader failure"), "{error}");
    stop_all(servers.into_iter().flatten()).await;
}

/// The leader of {1, 2, 3} appends the removal of 3 to its own log only, and stops. 3 becomes
/// leader. When 1 restarts, its configuration excludes 3, and 2 is down.
#[apply(simulated_test)]
async fn leader_reaches_server_whose_configuration_excludes_it() {
    let Partitioned { directory: _directory, cut, configs, mut servers, removal } =
        soon(async || append_uncommitted_removal(None).await).await;
    servers[0].take().unwrap().stop().await;
    assert!(removal.await.unwrap().is_err(), "the removal cannot have reached a quorum");
    cut.send_replace(false);
    make_leader(&servers, &configs, 2).await;
    servers[1].take().unwrap().stop().await;
    servers[0] = Some(run(&configs[0]).await);
    // With server 2 down, a quorum needs servers 1 and 3, although 1 does not consider 3 a
    // member.
    make_leader(&servers, &configs, 2).await;
    let mut cluster = ClusterClient::new(channel(&configs[0]));
    let list = cluster.member_list(MemberListRequest { linearizable: true }).await.unwrap();
    assert_eq!(list.into_inner().members.len(), 3);
    stop_all(servers.into_iter().flatten()).await;
}

//! Tests membership changes on real servers while a client writes: members are added, catch up, are
//! promoted, change address, are removed and exit. No acknowledged write is lost.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use kvraft_base::MemberId;
use kvraft_proto::{
    METADATA_OUTCOME, METADATA_PROMOTE,
    etcdserverpb::{
        LeaseGrantRequest, Member, MemberAddRequest, MemberAddResponse, MemberListRequest,
        MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest,
        RangeRequest, SnapshotRequest, StatusRequest, WatchRequest, cluster_client::ClusterClient,
        kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
        watch_client::WatchClient,
    },
};
use kvraft_replica::Fatal;
use kvraft_server::{JoinInfo, Server, ServerConfig};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tonic::{Code, Request, Status, transport::Channel};

use super::{
    apply, bounded_test, channel, cluster_configs, free_address, http_get, put_request,
    range_request, simulated_test, soon, stop_all, until,
};

/// Transient errors during membership changes.
const TRANSIENT: [&str; 2] = [
    "etcdserver: unhealthy cluster",
    "etcdserver: re-configuration failed due to not enough started members",
];

/// The servers of one cluster, running or stopped.
struct Fleet {
    directory: TempDir,
    configs: BTreeMap<u64, ServerConfig>,
    servers: BTreeMap<u64, Server>,
    /// Ids of the servers that exited because they were removed.
    removed: Arc<Mutex<Vec<u64>>>,
}

impl Fleet {
    /// Starts members 1 to `count`. Each knows only its own client address.
    async fn start(count: u64) -> Self {
        Self::start_with(count, |config| config).await
    }

    async fn start_with(count: u64, adapt: impl Fn(ServerConfig) -> ServerConfig) -> Self {
        let mut fleet = Self {
            directory: tempfile::tempdir().unwrap(),
            configs: BTreeMap::new(),
            servers: BTreeMap::new(),
            removed: Arc::default(),
        };
        for mut config in cluster_configs(fleet.directory.path(), count) {
            config.members.iter_mut().for_each(|member| member.client.clear());
            config.heartbeat_interval = Duration::from_millis(50);
            config.election_timeout = Duration::from_millis(500);
            fleet.configs.insert(config.member.0, adapt(config));
        }
        for id in 1..=count {
            fleet.run(id).await;
        }
        fleet
    }

    async fn run(&mut self, id: u64) {
        let removed = Arc::clone(&self.removed);
        let on_fatal = Arc::new(move |fatal: &Fatal| match fatal {
            Fatal::Removed { .. } | Fatal::FounderRemoved { .. } => {
                removed.lock().unwrap().push(id);
            }
            other => panic!("{other}"),
        });
        let server = crate::try_start(self.configs[&id].clone(), Some(on_fatal)).await.unwrap();
        self.servers.insert(id, server);
    }

    async fn halt(&mut self, id: u64) {
        self.servers.remove(&id).unwrap().stop().await;
    }

    async fn stop(self) {
        stop_all(self.servers.into_values()).await;
    }

    fn channel(&self, id: u64) -> Channel {
        channel(&self.configs[&id])
    }

    fn cluster(&self, id: u64) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel(id))
    }

    async fn leader(&self) -> u64 {
        soon(async || self.servers.iter().find(|(_, it)| it.is_leader()).map(|(id, _)| *id)).await
    }

    /// Returns the member list according to the server `via`.
    async fn list(&self, via: u64) -> Vec<Member> {
        let request = MemberListRequest { linearizable: true };
        self.cluster(via).member_list(request).await.unwrap().into_inner().members
    }

    /// Adds a learner and starts it. With `promote`, it becomes a voter once it has caught up.
    async fn join(&mut self, via: u64, promote: bool) -> u64 {
        let id = self.admit(via, promote).await;
        self.run(id).await;
        id
    }

    /// Adds a learner without starting it.
    async fn admit(&mut self, via: u64, promote: bool) -> u64 {
        let peer = free_address();
        let added = self.add(via, peer, promote).await.unwrap();
        let id = added.member.unwrap().id;
        let name = format!("m{id}");
        let config = ServerConfig {
            member: MemberId(id),
            data_dir: self.directory.path().join(&name),
            name,
            listen_client: free_address(),
            listen_peer: peer,
            members: Vec::new(),
            join: Some(JoinInfo::from_list(&added.members).unwrap()),
            ..self.configs[&1].clone()
        };
        self.configs.insert(id, config);
        id
    }

    async fn add(
        &self,
        via: u64,
        peer: SocketAddr,
        promote: bool,
    ) -> Result<MemberAddResponse, Status> {
        let peer_ur_ls = vec![format!("http://{peer}")];
        let mut request = Request::new(MemberAddRequest { peer_ur_ls, is_learner: true });
        request.metadata_mut().insert(METADATA_PROMOTE, promote.to_string().parse().unwrap());
        self.cluster(via).member_add(request).await.map(tonic::Response::into_inner)
    }

    /// Waits until the leader lists a member as a voter.
    async fn until_voter(&self, id: u64) {
        let is_voter = |member: &Member| member.id == id && !member.is_learner;
        until(async || self.list(self.leader().await).await.iter().any(is_voter)).await;
    }

    /// Removes a member and waits until its server has exited.
    async fn remove(&mut self, id: u64) {
        soon(async || {
            let via = self.leader().await;
            match self.cluster(via).member_remove(MemberRemoveRequest { id }).await {
                Ok(response) => {
                    let members = response.into_inner().members;
                    assert!(members.iter().all(|member| member.id != id));
                    Some(())
                }
                // Retry: the previous removal may have only just finished, or a new member may not
                // have published its name yet.
                Err(status) if TRANSIENT.contains(&status.message()) => None,
                Err(status) => panic!("{status}"),
            }
        })
        .await;
        self.until_removed(id).await;
        self.halt(id).await;
    }

    async fn until_removed(&self, id: u64) {
        until(async || self.removed.lock().unwrap().contains(&id)).await;
    }
}

/// A client that writes keys sequentially, retrying each until a server acknowledges it.
struct Writer {
    endpoints: Arc<Mutex<Vec<Channel>>>,
    /// The number of acknowledged keys.
    count: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Writer {
    fn start(endpoints: Vec<Channel>) -> Self {
        let endpoints = Arc::new(Mutex::new(endpoints));
        let count = Arc::default();
        let stop = Arc::default();
        let writing = write(Arc::clone(&endpoints), Arc::clone(&count), Arc::clone(&stop));
        Self { endpoints, count, stop, task: tokio::spawn(writing) }
    }

    /// Waits until `more` additional keys are acknowledged.
    async fn wait_for_keys(&self, more: u64) {
        let before = self.count.load(Relaxed);
        until(async || before + more <= self.count.load(Relaxed)).await;
    }

    /// Stops the writer and returns the number of acknowledged keys.
    async fn finish(self) -> u64 {
        self.stop.store(true, Relaxed);
        self.task.await.unwrap();
        self.count.load(Relaxed)
    }
}

async fn write(endpoints: Arc<Mutex<Vec<Channel>>>, count: Arc<AtomicU64>, stop: Arc<AtomicBool>) {
    let mut turn = 0;
    while !stop.load(Relaxed) {
        let number = count.load(Relaxed);
        loop {
            let channel = {
                let endpoints = endpoints.lock().unwrap();
                endpoints[turn % endpoints.len()].clone()
            };
            let put = put_request(&format!("k{number}"), format!("v{number}"));
            let mut kv = KvClient::new(channel);
            // A removed server may never respond.
            let done = tokio::time::timeout(Duration::from_secs(1), kv.put(put)).await;
            if matches!(done, Ok(Ok(_))) {
                break;
            }
            turn += 1;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        count.store(number + 1, Relaxed);
    }
}

/// Asserts that every acknowledged key is readable from this server.
async fn assert_all_readable(channel: Channel, count: u64) {
    let mut kv = KvClient::new(channel);
    for number in 0..count {
        let read = kv.range(range_request(&format!("k{number}"))).await.unwrap().into_inner();
        assert_eq!(read.kvs.len(), 1, "k{number} of {count} is lost");
        assert_eq!(read.kvs[0].value, format!("v{number}"));
    }
}

/// Three servers grow to five and shrink to three new ones while a client writes. Removed leaders
/// transfer leadership, removed servers exit, and no acknowledged write is lost.
#[apply(bounded_test)]
async fn a_cluster_moves_to_other_servers_under_load() {
    let mut fleet = Fleet::start(3).await;
    fleet.leader().await;
    let writer = Writer::start(vec![fleet.channel(1), fleet.channel(2), fleet.channel(3)]);
    for expected in [4, 5] {
        // Any member accepts the request.
        let via = fleet.leader().await % 3 + 1;
        let id = fleet.join(via, true).await;
        assert_eq!(id, expected);
        writer.endpoints.lock().unwrap().push(fleet.channel(id));
        fleet.until_voter(id).await;
        writer.wait_for_keys(10).await;
    }
    // Remove the leader, then its successor.
    for _ in 0..2 {
        let leader = fleet.leader().await;
        fleet.remove(leader).await;
        writer.wait_for_keys(10).await;
    }
    let id = fleet.join(fleet.leader().await, true).await;
    assert_eq!(id, 6);
    writer.endpoints.lock().unwrap().push(fleet.channel(id));
    fleet.until_voter(id).await;
    while let Some(founder) = fleet.servers.keys().copied().find(|id| *id <= 3) {
        fleet.remove(founder).await;
    }
    while fleet.servers.len() > 3 {
        let leader = fleet.leader().await;
        fleet.remove(leader).await;
    }
    writer.wait_for_keys(10).await;
    let count = writer.finish().await;
    for id in fleet.servers.keys() {
        assert!(*id > 3, "only new servers are left");
        assert_all_readable(fleet.channel(*id), count).await;
    }
    fleet.stop().await;
}

/// A server stopped while joining resumes without the join settings, and all members eventually
/// learn its name.
#[apply(bounded_test)]
async fn joining_server_resumes_after_restart() {
    let mut fleet = Fleet::start(3).await;
    let leader = fleet.leader().await;
    let id = fleet.join(leader, true).await;
    fleet.halt(id).await;
    fleet.configs.get_mut(&id).unwrap().join = None;
    fleet.run(id).await;
    fleet.until_voter(id).await;
    let mut maintenance = MaintenanceClient::new(fleet.channel(id));
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert!(!status.is_learner);
    for via in [1, 2, 3, id] {
        let members = soon(async || {
            let members = fleet.list(via).await;
            let complete = |member: &Member| !member.client_ur_ls.is_empty();
            members.iter().all(complete).then_some(members)
        })
        .await;
        for member in members {
            let config = &fleet.configs[&member.id];
            assert_eq!(member.name, format!("m{}", member.id));
            assert_eq!(member.client_ur_ls, [format!("http://{}", config.listen_client)]);
            assert_eq!(member.peer_ur_ls, [format!("http://{}", config.listen_peer)]);
        }
    }
    fleet.stop().await;
}

/// A joined server that has not reached any peer must not serve an empty store. It still reports
/// itself live, because a restart would not help.
#[apply(simulated_test)]
async fn isolated_new_server_does_not_serve_an_empty_store() {
    let mut fleet = Fleet::start(1).await;
    fleet.leader().await;
    KvClient::new(fleet.channel(1)).put(put_request("k0", "v0")).await.unwrap();
    let id = fleet.admit(1, false).await;
    fleet.halt(1).await;
    // A server with data serves serializable reads after three election timeouts without a leader.
    // Make that much shorter than the request timeout, so that only the lack of data fails the
    // read.
    let config = fleet.configs.get_mut(&id).unwrap();
    config.heartbeat_interval = Duration::from_millis(20);
    config.election_timeout = Duration::from_millis(100);
    config.request_timeout = Some(Duration::from_secs(2));
    let address = config.listen_client;
    fleet.run(id).await;
    let mut kv = KvClient::new(fleet.channel(id));
    let range = RangeRequest { key: "k0".into(), serializable: true, ..Default::default() };
    let refused = kv.range(range.clone()).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: request timed out");
    let mut maintenance = MaintenanceClient::new(fleet.channel(id));
    assert!(maintenance.snapshot(SnapshotRequest {}).await.is_err(), "the snapshot would be empty");
    let livez = http_get(address, "/livez").await;
    assert!(livez.starts_with("HTTP/1.1 200 "), "{livez}");
    fleet.run(1).await;
    let found = soon(async || kv.range(range.clone()).await.ok()).await.into_inner();
    assert_eq!(found.kvs[0].value, "v0");
    fleet.stop().await;
}

/// A server that is slow to catch up sends clients to other servers, but still reports its status.
#[apply(simulated_test)]
async fn catching_up_server_rejects_clients() {
    let mut fleet = Fleet::start(1).await;
    fleet.leader().await;
    let id = fleet.admit(1, false).await;
    let config = fleet.configs.get_mut(&id).unwrap();
    // Keep the server in its catching-up state: it needs a read to detect that it has caught up,
    // and this limit leaves no queue space for one.
    config.limits.waiting_size = 1;
    config.request_timeout = Some(Duration::from_millis(200));
    fleet.run(id).await;
    let mut maintenance = MaintenanceClient::new(fleet.channel(id));
    until(async || maintenance.status(StatusRequest {}).await.unwrap().get_ref().leader != 0).await;
    let refused_put = KvClient::new(fleet.channel(id)).put(put_request("k", "")).await.unwrap_err();
    let requests = futures::stream::pending::<WatchRequest>();
    let refused_watch = WatchClient::new(fleet.channel(id)).watch(requests).await.unwrap_err();
    for refused in [refused_put, refused_watch] {
        assert_eq!(refused.code(), Code::Unavailable);
        // etcd's Go client retries a write only after this exact message.
        assert_eq!(refused.message(), "there is no connection available");
        assert_eq!(refused.metadata().get(METADATA_OUTCOME).unwrap(), "failed");
    }
    fleet.stop().await;
}

/// Unlike etcd's learners, a learner serves the same requests as any server.
#[apply(bounded_test)]
async fn learner_serves_writes_and_reads_but_cannot_lead() {
    let mut fleet = Fleet::start(1).await;
    fleet.leader().await;
    let learner = fleet.join(1, false).await;
    let mut kv = KvClient::new(fleet.channel(learner));
    kv.put(put_request("k0", "v0")).await.unwrap();
    assert_all_readable(fleet.channel(learner), 1).await;
    let is_learner = |member: &Member| member.id == learner && member.is_learner;
    assert!(fleet.list(learner).await.iter().any(is_learner));
    let transfer = MoveLeaderRequest { target_id: 0 };
    let refused = MaintenanceClient::new(fleet.channel(1)).move_leader(transfer).await.unwrap_err();
    assert_eq!(refused.metadata().get(METADATA_OUTCOME).unwrap(), "failed");
    fleet.stop().await;
}

/// A server that was removed while down learns of its removal on every later start.
#[apply(simulated_test)]
async fn removed_server_exits_after_restart() {
    let mut fleet = Fleet::start(3).await;
    let gone = fleet.leader().await;
    fleet.halt(gone).await;
    let leader = fleet.leader().await;
    let remove = MemberRemoveRequest { id: gone };
    until(async || match fleet.cluster(leader).member_remove(remove).await {
        Ok(_) => true,
        // In real time, an earlier attempt can take effect after its timeout.
        Err(status) => status.message() == "etcdserver: member not found",
    })
    .await;
    for _ in 0..2 {
        fleet.run(gone).await;
        fleet.until_removed(gone).await;
        fleet.halt(gone).await;
        fleet.removed.lock().unwrap().clear();
    }
    let refused = fleet.cluster(leader).member_remove(remove).await;
    assert_eq!(refused.unwrap_err().message(), "etcdserver: member not found");
    fleet.stop().await;
}

/// Two of the three initial members are removed and restarted on empty disks with their usual
/// settings. As a majority of the initial members, they could otherwise found a second cluster.
#[apply(simulated_test)]
async fn removed_founders_with_empty_disks_exit() {
    let mut fleet = Fleet::start(3).await;
    for id in [2, 3] {
        fleet.remove(id).await;
        let config = fleet.configs.get_mut(&id).unwrap();
        std::fs::remove_dir_all(&config.data_dir).unwrap();
        // Use an election timeout much longer than the server needs to learn of its removal, even
        // on a slow machine.
        config.election_timeout = Duration::from_secs(10);
    }
    // Restart server 1, so that it does not contact the removed members, as it otherwise would for
    // a short time.
    fleet.halt(1).await;
    fleet.run(1).await;
    fleet.leader().await;
    fleet.list(1).await;
    fleet.removed.lock().unwrap().clear();
    fleet.run(2).await;
    fleet.run(3).await;
    fleet.until_removed(2).await;
    fleet.until_removed(3).await;
    fleet.stop().await;
}

#[apply(simulated_test)]
async fn empty_founder_detects_its_lost_disk_when_a_later_member_connects() {
    let mut fleet = Fleet::start(2).await;
    let later = fleet.join(fleet.leader().await, false).await;
    fleet.list(later).await;
    fleet.halt(1).await;
    fleet.halt(2).await;
    let config = ServerConfig { auto_rejoin: true, ..fleet.configs[&1].clone() };
    std::fs::remove_dir_all(&config.data_dir).unwrap();
    let (sender, mut fatals) = tokio::sync::mpsc::unbounded_channel();
    let on_fatal = Arc::new(move |fatal: &Fatal| drop(sender.send(fatal.to_string())));
    fleet.servers.insert(1, crate::try_start(config, Some(on_fatal)).await.unwrap());
    let expected = Fatal::DiskReplaced { member: MemberId(1), peer: MemberId(later) };
    assert_eq!(fatals.recv().await.unwrap(), expected.to_string());
    fleet.stop().await;
}

/// A server that was down while all others were replaced is contacted by the new members, although
/// none of the members that it knows still runs.
#[apply(bounded_test)]
async fn server_with_stale_membership_is_contacted() {
    let mut fleet = Fleet::start(1).await;
    fleet.leader().await;
    let stale = fleet.join(1, false).await;
    // Wait until the new server has the current member list, which will become stale while it is
    // down.
    fleet.list(stale).await;
    fleet.halt(stale).await;
    let successor = fleet.join(1, true).await;
    fleet.until_voter(successor).await;
    fleet.remove(1).await;
    fleet.run(stale).await;
    let ids = soon(async || {
        let request = MemberListRequest { linearizable: true };
        let list = fleet.cluster(stale).member_list(request).await.ok()?;
        Some(list.into_inner().members.iter().map(|member| member.id).collect::<Vec<_>>())
    })
    .await;
    assert_eq!(ids, [stale, successor]);
    fleet.stop().await;
}

/// A stopping leader transfers leadership, so another server leads as soon as it exits. Otherwise
/// leader leases would delay the election by an election timeout.
#[apply(simulated_test)]
async fn stopping_leader_transfers_leadership() {
    let election_timeout = Duration::from_secs(4);
    let mut fleet = Fleet::start_with(3, |config| ServerConfig {
        election_timeout,
        lease_reads: true,
        ..config
    })
    .await;
    let leader = fleet.leader().await;
    let others = (1..=3).filter(|id| *id != leader).map(|id| fleet.channel(id)).collect();
    let writer = Writer::start(others);
    writer.wait_for_keys(10).await;
    fleet.halt(leader).await;
    // The successor has already been elected, but may report that a moment later. Limit the number
    // of polls instead of the time, so that a slow machine does not fail the test.
    let mut attempts = 0..50;
    let next = soon(async || {
        attempts.next().expect("the successor must be leader by now");
        fleet.servers.iter().find(|it| it.1.is_leader()).map(|it| *it.0)
    })
    .await;
    writer.wait_for_keys(10).await;
    let count = writer.finish().await;
    assert_all_readable(fleet.channel(next), count).await;
    fleet.stop().await;
}

/// Leadership moves to the requested member, and only the leader accepts the request.
#[apply(bounded_test)]
async fn leadership_is_moved() {
    let fleet = Fleet::start(3).await;
    let leader = fleet.leader().await;
    let other = leader % 3 + 1;
    let transfer = async |via, target_id| {
        let mut maintenance = MaintenanceClient::new(fleet.channel(via));
        let moved = maintenance.move_leader(MoveLeaderRequest { target_id }).await;
        moved.map(drop).map_err(|status| (status.code(), status.message().to_owned()))
    };
    let error = |text: &str| Err((Code::FailedPrecondition, format!("etcdserver: {text}")));
    assert_eq!(transfer(other, other).await, error("not leader"));
    assert_eq!(transfer(leader, 99).await, error("bad leader transferee"));
    assert_eq!(transfer(leader, leader).await, Ok(()));
    assert_eq!(transfer(leader, other).await, Ok(()));
    assert_eq!(fleet.leader().await, other);
    fleet.stop().await;
}

/// Invalid membership changes fail with etcd's codes and messages. A moved server is reached at its
/// new address once the cluster knows it.
#[apply(bounded_test)]
async fn membership_errors_and_updates_match_etcd() {
    let mut fleet = Fleet::start(3).await;
    let leader = fleet.leader().await;
    let moving = leader % 3 + 1;
    let mut cluster = fleet.cluster(leader);
    let code_and_text = |status: Status| (status.code(), status.message().to_owned());
    let error = |code, text: &str| (code, format!("etcdserver: {text}"));
    let taken = fleet.add(leader, fleet.configs[&moving].listen_peer, true).await.unwrap_err();
    assert_eq!(code_and_text(taken), error(Code::FailedPrecondition, "Peer URLs already exists"));
    let peer_ur_ls = vec!["10.0.0.1:2380".to_owned()];
    let bad = MemberAddRequest { peer_ur_ls, is_learner: false };
    let bad = cluster.member_add(bad).await.unwrap_err();
    assert_eq!(code_and_text(bad), error(Code::InvalidArgument, "given member URLs are invalid"));
    let unknown = cluster.member_remove(MemberRemoveRequest { id: 99 }).await.unwrap_err();
    assert_eq!(code_and_text(unknown), error(Code::NotFound, "member not found"));
    let voter = cluster.member_promote(MemberPromoteRequest { id: moving }).await.unwrap_err();
    let text = "can only promote a learner member";
    assert_eq!(code_and_text(voter), error(Code::FailedPrecondition, text));

    let address = free_address();
    let peer_ur_ls = vec![format!("http://{address}")];
    let added = MemberAddRequest { peer_ur_ls, is_learner: true };
    let added = cluster.member_add(added).await.unwrap().into_inner();
    let learner = added.member.unwrap();
    assert!(learner.is_learner && learner.name.is_empty() && added.members.len() == 4);
    assert_eq!(learner.peer_ur_ls, [format!("http://{address}")]);
    let behind = MemberPromoteRequest { id: learner.id };
    let behind = cluster.member_promote(behind).await.unwrap_err();
    let text = "can only promote a learner member which is in sync with leader";
    assert_eq!(code_and_text(behind), error(Code::FailedPrecondition, text));
    let remove = MemberRemoveRequest { id: learner.id };
    assert_eq!(cluster.member_remove(remove).await.unwrap().into_inner().members.len(), 3);

    // A member that is added as a voter is reported as one in the response, but is listed as a
    // learner until it has started.
    let peer_ur_ls = vec![format!("http://{address}")];
    let added = cluster.member_add(MemberAddRequest { peer_ur_ls, is_learner: false }).await;
    let voter = added.unwrap().into_inner().member.unwrap();
    assert!(!voter.is_learner);
    let listed = fleet.list(leader).await.into_iter().find(|member| member.id == voter.id);
    assert!(listed.unwrap().is_learner);
    cluster.member_remove(MemberRemoveRequest { id: voter.id }).await.unwrap();

    fleet.halt(moving).await;
    let unhealthy = soon(async || {
        // Retry until the add fails, which it does once the leader has noticed the stopped server.
        let add = fleet.add(leader, free_address(), true).await;
        add.err()
    })
    .await;
    assert_eq!(code_and_text(unhealthy), error(Code::Unavailable, "unhealthy cluster"));
    let unhealthy = cluster.member_remove(MemberRemoveRequest { id: leader }).await;
    assert_eq!(
        code_and_text(unhealthy.unwrap_err()),
        error(Code::Unavailable, "unhealthy cluster")
    );

    let elsewhere = free_address();
    fleet.configs.get_mut(&moving).unwrap().listen_peer = elsewhere;
    let peer_ur_ls = vec![format!("http://{elsewhere}")];
    let update = MemberUpdateRequest { id: moving, peer_ur_ls };
    cluster.member_update(update).await.unwrap();
    fleet.run(moving).await;
    KvClient::new(fleet.channel(moving)).put(put_request("k", "v")).await.unwrap();
    fleet.stop().await;
}

#[apply(bounded_test)]
async fn unstarted_member_does_not_block_leases() {
    let fleet = Fleet::start(1).await;
    let leader = fleet.leader().await;
    fleet.add(leader, free_address(), false).await.unwrap();
    let mut leases = LeaseClient::new(fleet.channel(leader));
    leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await.unwrap();
}

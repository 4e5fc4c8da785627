//! Tests the lock service on real servers. A cancelled waiter never takes the lock from its holder,
//! however late a server notices the cancellation.

use kvraft_proto::{
    etcdserverpb::{
        LeaseGrantRequest, StatusRequest, kv_client::KvClient, lease_client::LeaseClient,
        maintenance_client::MaintenanceClient,
    },
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};
use kvraft_server::{Server, ServerConfig};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tonic::{Status, transport::Channel};

use super::{
    TEST_TIME_MAX, apply, bounded_test, channel, cluster_configs,
    proxy::{Cut, make_cuttable},
    put_request, range_request, run, simulated_test, start_single, stop_all, until,
};

/// The clients that compete for the lock called "name". Each is identified by its lease id.
#[derive(Clone)]
struct Clients(Channel);

impl Clients {
    fn of(config: &ServerConfig) -> Self {
        Self(channel(config))
    }

    async fn grant(&self, leases: &[i64]) {
        for &id in leases {
            let grant = LeaseGrantRequest { ttl: 3600, id };
            LeaseClient::new(self.0.clone()).lease_grant(grant).await.unwrap();
        }
    }

    /// Spawns a task that waits for the lock.
    fn lock(&self, lease: i64) -> JoinHandle<Result<(), Status>> {
        let mut locks = LockClient::new(self.0.clone());
        let request = LockRequest { name: "name".into(), lease };
        tokio::spawn(async move { locks.lock(request).await.map(drop) })
    }

    async fn unlock(&self, lease: i64) {
        let key = format!("name/{lease:x}").into();
        LockClient::new(self.0.clone()).unlock(UnlockRequest { key }).await.unwrap();
    }

    /// Returns the version of a lease's lock key: the number of writes since its creation.
    async fn version(&self, lease: i64) -> i64 {
        let range = range_request(&format!("name/{lease:x}"));
        let response = KvClient::new(self.0.clone()).range(range).await.unwrap();
        response.into_inner().kvs.first().map_or(0, |kv| kv.version)
    }

    async fn wait_for_version(&self, lease: i64, wanted: i64) {
        until(async || self.version(lease).await == wanted).await;
    }

    /// Returns the leader according to this server, or 0.
    async fn leader(&self) -> u64 {
        let status = MaintenanceClient::new(self.0.clone()).status(StatusRequest {}).await;
        status.unwrap().into_inner().leader
    }
}

/// Starts three servers. `cut` blocks the traffic from the others to the first.
async fn start(directory: &TempDir, cut: &Cut) -> (Vec<Server>, Vec<ServerConfig>) {
    let mut configs = cluster_configs(directory.path(), 3);
    make_cuttable(&mut configs, 0, cut).await;
    let mut servers = Vec::new();
    for config in &mut configs {
        // Keep unanswered requests pending for the whole test.
        config.request_timeout = Some(TEST_TIME_MAX);
        servers.push(run(config).await);
    }
    (servers, configs)
}

/// A client waits at a server that gets partitioned, cancels, and acquires the lock through another
/// server. When the partition heals, the first server must not release the lock.
#[apply(simulated_test)]
async fn partitioned_server_does_not_release_a_held_lock() {
    let directory = tempfile::tempdir().unwrap();
    let partition = Cut::new(false);
    let (servers, configs) = start(&directory, &partition).await;
    let cut = Clients::of(&configs[0]);
    let other = Clients::of(&configs[1]);
    let holder = 1;
    let waiter = 2;
    let third = 3;
    other.grant(&[holder, waiter, third]).await;
    other.lock(holder).await.unwrap().unwrap();
    let first_call = cut.lock(waiter);
    other.wait_for_version(waiter, 1).await;

    partition.send_replace(true);
    // The first server now receives no peer messages. Wait until it has lost its leader and one of
    // the other two leads.
    until(async || cut.leader().await == 0 && other.leader().await >= 2).await;
    first_call.abort();
    let second_call = other.lock(waiter);
    other.wait_for_version(waiter, 2).await;
    other.unlock(holder).await;
    second_call.await.unwrap().unwrap();
    let third_call = other.lock(third);
    other.wait_for_version(third, 1).await;

    partition.send_replace(false);
    // This put is queued behind the first server's own requests, so it completes after them.
    KvClient::new(cut.0.clone()).put(put_request("k", "")).await.unwrap();
    assert_ne!(other.version(waiter).await, 0, "the lock is held");
    assert!(!third_call.is_finished());
    other.unlock(waiter).await;
    third_call.await.unwrap().unwrap();
    stop_all(servers).await;
}

/// Lock calls with the same lease share one key in the queue. The key is deleted when the most
/// recent call is cancelled, unless the lease holds the lock.
#[apply(bounded_test)]
async fn cancelled_waiter_leaves_the_queue() {
    let (server, config, _directory) = start_single(|_| {}).await;
    let clients = Clients::of(&config);
    let holder = 1;
    let waiter = 2;
    clients.grant(&[holder, waiter]).await;
    clients.lock(holder).await.unwrap().unwrap();
    clients.lock(holder).await.unwrap().unwrap();

    let first_call = clients.lock(waiter);
    clients.wait_for_version(waiter, 1).await;
    let second_call = clients.lock(waiter);
    clients.wait_for_version(waiter, 2).await;
    second_call.abort();
    clients.wait_for_version(waiter, 0).await;

    clients.unlock(holder).await;
    let refused = first_call.await.unwrap().unwrap_err();
    assert_eq!(refused.message(), "mutex: session is expired");
    server.stop().await;
}

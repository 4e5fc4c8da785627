//! Queries the servers of a cluster directly, bypassing the proxies.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result};
use futures::future::join_all;
use kvraft_client::{Client, EndpointId};

/// The request timeout. It is short, because a fault that targets the leader is delayed until the
/// status requests that find the leader have ended.
const TIMEOUT: Duration = Duration::from_millis(500);

/// A server's view of the election.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberStatus {
    pub(crate) server: u64,
    pub(crate) member_id: u64,
    pub(crate) term: u64,
    /// The leader's member id, or 0.
    pub(crate) leader_id: u64,
}

impl MemberStatus {
    pub(crate) fn is_leader(&self) -> bool {
        self.leader_id == self.member_id
    }
}

/// A client of each server, by server number.
#[derive(Debug)]
pub(crate) struct Probe {
    clients: BTreeMap<u64, Client>,
}

impl Probe {
    pub(crate) fn new(servers: impl Iterator<Item = (u64, SocketAddr)>) -> Result<Self> {
        let clients = servers.map(|(server, address)| Ok((server, connect(address, TIMEOUT)?)));
        Ok(Self { clients: clients.collect::<Result<_>>()? })
    }

    /// Returns the status of those `servers` that respond in time.
    pub(crate) async fn statuses(&self, servers: &[u64]) -> Vec<MemberStatus> {
        join_all(servers.iter().map(|server| self.status(*server)))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Returns the leader among `servers`. During a partition, that is the one in the latest term.
    pub(crate) async fn leader(&self, servers: &[u64]) -> Option<u64> {
        let leaders = self.statuses(servers).await.into_iter().filter(MemberStatus::is_leader);
        leaders.max_by_key(|status| status.term).map(|status| status.server)
    }

    /// Requests a leadership transfer between two servers.
    pub(crate) async fn transfer(&self, leader: u64, successor: u64) -> Result<()> {
        let status = self.status(successor).await;
        let status = status.with_context(|| format!("server {successor} does not respond"))?;
        let client = &self.clients[&leader];
        client.move_leader(only_endpoint(client), status.member_id).await?;
        Ok(())
    }

    async fn status(&self, server: u64) -> Option<MemberStatus> {
        let client = self.clients.get(&server)?;
        let status = client.status(only_endpoint(client)).await.ok()?;
        let member_id = status.header?.member_id;
        Some(MemberStatus { server, member_id, term: status.raft_term, leader_id: status.leader })
    }
}

/// Creates a client of one server.
pub(crate) fn connect(address: SocketAddr, timeout: Duration) -> Result<Client> {
    Ok(Client::builder().endpoints([address.to_string()]).request_timeout(timeout).build()?)
}

/// The endpoint of a client from [`connect`].
pub(crate) fn only_endpoint(client: &Client) -> EndpointId {
    client.endpoints().next().expect("a client has at least one endpoint").0
}

//! Queries the servers of a cluster directly, bypassing the proxies.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result};
use futures::future::join_all;
use http_body_util::{BodyExt as _, Limited};
use hyper::{Request, client::conn::http1, header::HOST};
use hyper_util::rt::TokioIo;
use kvraft_client::{Client, EndpointId};
use tokio::{net::TcpStream, time::timeout};

/// The request timeout. It is short, because a fault that targets the leader is delayed until the
/// status requests that find the leader have ended.
const TIMEOUT: Duration = Duration::from_millis(500);

const METRICS_SIZE_BYTES_MAX: usize = 8 << 20;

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
    addresses: BTreeMap<u64, SocketAddr>,
}

impl Probe {
    pub(crate) fn new(servers: impl Iterator<Item = (u64, SocketAddr)>) -> Result<Self> {
        let addresses: BTreeMap<u64, SocketAddr> = servers.collect();
        let mut clients = BTreeMap::new();
        for (server, address) in &addresses {
            clients.insert(*server, connect(*address, TIMEOUT)?);
        }
        Ok(Self { clients, addresses })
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
        let statuses = self.statuses(servers).await;
        if statuses.is_empty() {
            // With authentication, a status request needs a login, but the metrics do not.
            return self.leader_in_metrics(servers).await;
        }
        let leaders = statuses.into_iter().filter(MemberStatus::is_leader);
        leaders.max_by_key(|status| status.term).map(|status| status.server)
    }

    /// The metrics have no term, so this returns `None` until a replaced leader has stepped down.
    async fn leader_in_metrics(&self, servers: &[u64]) -> Option<u64> {
        let reports = servers.iter().map(async |server| {
            let address = *self.addresses.get(server)?;
            let metrics = timeout(TIMEOUT, read_metrics(address)).await.ok()?.ok()?;
            metrics.lines().any(|line| line == "etcd_server_is_leader 1").then_some(*server)
        });
        let leaders: Vec<u64> = join_all(reports).await.into_iter().flatten().collect();
        if let [leader] = leaders[..] { Some(leader) } else { None }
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

/// Uses HTTP/1, because etcd treats every plain-text HTTP/2 connection as gRPC.
async fn read_metrics(address: SocketAddr) -> Result<String> {
    let stream = TcpStream::connect(address).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let request = Request::get("/metrics").header(HOST, address.to_string()).body(String::new())?;
    // The connection ends once `sender` is dropped. Its errors also fail the request.
    let fetch = async move {
        let body = sender.send_request(request).await?.into_body();
        let body = Limited::new(body, METRICS_SIZE_BYTES_MAX).collect().await;
        body.map_err(anyhow::Error::from_boxed)
    };
    let (body, _closed) = tokio::join!(fetch, connection);
    Ok(String::from_utf8_lossy(&body?.to_bytes()).into_owned())
}

/// Creates a client of one server.
pub(crate) fn connect(address: SocketAddr, timeout: Duration) -> Result<Client> {
    Ok(Client::builder().endpoints([address.to_string()]).request_timeout(timeout).build()?)
}

/// The endpoint of a client from [`connect`].
pub(crate) fn only_endpoint(client: &Client) -> EndpointId {
    client.endpoints().next().expect("a client has at least one endpoint").0
}

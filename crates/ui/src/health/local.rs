//! Finds the `kvraft cluster` that runs the servers on this machine.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use kvraft_client::diagnosis::without_scheme;
use kvraft_net::control::ClusterStatus;
use tokio::time::timeout;

const BASE_PORT_DEFAULT: u16 = 2379;

/// A running `kvraft cluster`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LocalCluster {
    /// The port that selects it in commands.
    pub(crate) base_port: u16,
    /// The state of its servers.
    pub(crate) status: ClusterStatus,
}

impl LocalCluster {
    /// Finds the cluster that runs one of these servers. `ids` holds each client address's member
    /// id, and `time_max` limits each request.
    pub async fn find(ids: &BTreeMap<String, u64>, time_max: Duration) -> Option<Self> {
        for (endpoint, id) in ids {
            if let Some((address, base_port)) = base_port(endpoint, *id)
                && let Ok(Ok(status)) =
                    timeout(time_max, kvraft_net::control::status(base_port)).await
                && status.servers.iter().any(|server| server.client == address)
            {
                return Some(Self { base_port, status });
            }
        }
        None
    }

    /// Directs a `kvraft cluster` command at this cluster.
    pub(crate) fn command(&self, words: &str) -> String {
        match self.base_port {
            BASE_PORT_DEFAULT => words.to_owned(),
            port => format!("{words} --base-port {port}"),
        }
    }
}

/// In a local cluster, member N listens on loopback, 2 * (N - 1) ports above the base port.
fn base_port(endpoint: &str, id: u64) -> Option<(SocketAddr, u16)> {
    let address: SocketAddr =
        without_scheme(endpoint).replace("localhost", "127.0.0.1").parse().ok()?;
    let offset = u16::try_from(id).ok()?.checked_sub(1)?.checked_mul(2)?;
    let port = address.port().checked_sub(offset)?;
    address.ip().is_loopback().then_some((address, port))
}

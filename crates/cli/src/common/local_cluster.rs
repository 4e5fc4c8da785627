//! Finds the `kvraft cluster` of this machine, for the flag `--local`.

use std::time::Duration;

use anyhow::{Context as _, Result};
use kvraft_net::control::{ClusterStatus, ServerState};

use super::waiting;

/// The client port of a local cluster's first server.
pub(crate) const BASE_PORT_DEFAULT: u16 = 2379;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the cluster's state. It may have been started just now, so waits up to `time_max`.
pub(crate) async fn find(base_port: u16, time_max: Duration) -> Result<ClusterStatus> {
    let started = async {
        while !kvraft_net::control::is_running(base_port).await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let awaited = format!("a `kvraft cluster` with base port {base_port}");
    let in_time = tokio::time::timeout(time_max, waiting::during(&awaited, started)).await;
    in_time.ok().with_context(|| {
        format!(
            "no `kvraft cluster` runs with base port {base_port}; start one, or pass \
             --local=BASE_PORT"
        )
    })?;
    kvraft_net::control::status(base_port).await
}

/// The servers' client addresses. Those that run and are not cut off come first.
pub(crate) fn endpoints(status: &ClusterStatus) -> Vec<String> {
    let mut servers = status.servers.clone();
    servers.sort_by_key(|server| {
        (server.state != ServerState::Running, status.blocked_link_count(server.number))
    });
    servers.iter().map(|server| server.client.to_string()).collect()
}

//! Tests real in-process servers, on loopback and on disk, as seen by clients, operators and peers.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod activity;
mod backup;
mod cluster;
mod coordinator;
mod gateway;
mod large_responses;
mod locks;
mod membership;
mod permissions;
mod proxy;
mod released;
mod requests;
mod room;
mod stalls;
mod tls;
mod tracing;
mod undone;

use std::{path::Path, sync::Arc};

use kvraft_base::{ClusterId, MemberId};
use kvraft_ports::free_address;
use kvraft_replica::Fatal;
use kvraft_server::{MemberConfig, Server, ServerConfig};
use kvraft_wait::{TEST_TIME_MAX, soon};
use tonic::transport::Channel;

/// Configures a single server with its data in the subdirectory `data`.
fn lone_config(directory: &Path) -> ServerConfig {
    ServerConfig::alone(directory.join("data"), free_address(), free_address())
}

/// Configures members 1 to `count` of a cluster.
fn cluster_configs(directory: &Path, count: u64) -> Vec<ServerConfig> {
    let members = (1..=count).map(|id| MemberConfig {
        id: MemberId(id),
        name: format!("m{id}"),
        peer: free_address().to_string(),
        client: free_address().to_string(),
    });
    let members: Vec<_> = members.collect();
    let configure = |own: &MemberConfig| {
        let (client, peer) = (own.client.parse().unwrap(), own.peer.parse().unwrap());
        ServerConfig {
            member: own.id,
            cluster: ClusterId(77),
            members: members.clone(),
            ..ServerConfig::alone(directory.join(&own.name), client, peer)
        }
    };
    members.iter().map(configure).collect()
}

/// Starts a server that panics on a fatal error.
async fn run(config: &ServerConfig) -> Server {
    let on_fatal = Arc::new(|fatal: &Fatal| panic!("{fatal}"));
    Server::start_with(config.clone(), on_fatal).await.unwrap()
}

fn channel(config: &ServerConfig) -> Channel {
    let url = format!("http://{}", config.listen_client);
    Channel::from_shared(url).unwrap().connect_lazy()
}

async fn leader_of(servers: &[Server]) -> usize {
    soon(async || servers.iter().position(Server::is_leader)).await
}

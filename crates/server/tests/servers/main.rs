//! Tests real in-process servers, on loopback and on disk, as seen by clients, operators and peers.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

mod activity;
mod backup;
mod changed_files;
mod cluster;
mod coordinator;
mod deletions;
mod disk_space;
mod fairness;
mod gateway;
mod json_framing;
mod large_responses;
mod locks;
mod membership;
mod permissions;
mod proxy;
mod redirects;
mod released;
mod requests;
mod slow_clients;
mod stalls;
mod startup;
mod tls;
mod tracing;
mod uncommitted_membership;
mod virtual_time;

use std::{net::SocketAddr, path::Path, sync::Arc};

use kvraft_base::{ClusterId, MemberId};
use kvraft_ports::free_address;
use kvraft_proto::etcdserverpb::{
    PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, request_op,
    watch_request::RequestUnion,
};
use kvraft_replica::Fatal;
use kvraft_server::{FatalHandler, MemberConfig, Server, ServerConfig, StartError};
use kvraft_wait::{TEST_TIME_MAX, apply, bounded_test, soon, until};

use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tonic::{Request, transport::Channel};

use self::virtual_time::simulated_test;

/// Configures a single server with its data in the subdirectory `data`.
fn single_config(directory: &Path) -> ServerConfig {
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
        let client = own.client.parse().unwrap();
        let peer = own.peer.parse().unwrap();
        ServerConfig {
            member: own.id,
            cluster: ClusterId(77),
            members: members.clone(),
            ..ServerConfig::alone(directory.join(&own.name), client, peer)
        }
    };
    members.iter().map(configure).collect()
}

async fn try_start(
    config: ServerConfig,
    on_fatal: Option<FatalHandler>,
) -> Result<Server, StartError> {
    Server::start(config, on_fatal).await
}

/// Starts a server that panics on a fatal error.
async fn run(config: &ServerConfig) -> Server {
    run_with(config, &[]).await
}

/// Like `run`, with the keys and values of further options.
async fn run_with(config: &ServerConfig, settings: &[(&str, &str)]) -> Server {
    let mut config = config.clone();
    for (key, value) in settings {
        config.options.set(key, value).unwrap();
    }
    let on_fatal = Arc::new(|fatal: &Fatal| panic!("{fatal}"));
    Server::start(config, Some(on_fatal)).await.unwrap()
}

async fn start_single(change: impl FnOnce(&mut ServerConfig)) -> (Server, ServerConfig, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let mut config = single_config(directory.path());
    change(&mut config);
    (run(&config).await, config, directory)
}

async fn start_cluster(count: u64) -> (Vec<Server>, Vec<ServerConfig>, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let configs = cluster_configs(directory.path(), count);
    (run_all(&configs).await, configs, directory)
}

async fn run_all(configs: &[ServerConfig]) -> Vec<Server> {
    futures::future::join_all(configs.iter().map(run)).await
}

/// Starts some of the initial members, which found the cluster without the others.
async fn run_majority(configs: &[ServerConfig]) -> Vec<Server> {
    let run = |config| run_with(config, &[("founds-with-majority", "true")]);
    futures::future::join_all(configs.iter().map(run)).await
}

async fn stop_all(servers: impl IntoIterator<Item = Server>) {
    for server in servers {
        server.stop().await;
    }
}

fn connect(server: &Server) -> Channel {
    Channel::from_shared(format!("http://{}", server.local_addr())).unwrap().connect_lazy()
}

fn channel(config: &ServerConfig) -> Channel {
    let url = format!("http://{}", config.listen_client);
    Channel::from_shared(url).unwrap().connect_lazy()
}

async fn leader_of(servers: &[Server]) -> usize {
    soon(async || servers.iter().position(Server::is_leader)).await
}

fn put_request(key: &str, value: impl Into<Vec<u8>>) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.into().into(), ..PutRequest::default() }
}

fn range_request(key: &str) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() }
}

fn txn_request(operations: impl IntoIterator<Item = request_op::Request>) -> TxnRequest {
    let success = operations.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

fn watch_request(key: &str, start_revision: i64) -> WatchRequest {
    let key = key.to_owned().into();
    let create = WatchCreateRequest { key, start_revision, ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

/// Writes an HTTP/1.1 request, for a test of the framing. `line` is the method and the path.
async fn send_http(address: SocketAddr, line: &str, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head = format!("{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n");
    let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

async fn read_all(mut stream: TcpStream) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

/// Returns the status line and the body.
async fn http_get(address: SocketAddr, path: &str) -> String {
    kvraft_http::Request::new(address, &format!("GET {path}"), "").send().await.unwrap().to_string()
}

//! Injects faults into a running `kvraft cluster` from another process.
//!
//! The cluster listens on an abstract Unix socket that is named after its base port. Like a port,
//! the name needs no cleanup. A request is one fault in plan syntax, or empty for the status, and
//! the response is JSON.
//!
//! Invariant: both ends reject a process of another user.

mod local;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
    task::JoinSet,
    time::{sleep, timeout},
};

pub use self::local::{LocalCluster, LocalServer, RestartRequest};
pub use crate::ServerState;

const MESSAGE_SIZE_BYTES_MAX: u64 = 64 * 1024;
const EXCHANGE_TIME_MAX: Duration = Duration::from_secs(60);
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The state of a local cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// Whether the cluster has link proxies, which network faults need.
    pub has_proxies: bool,
    /// The initial servers.
    pub servers: Vec<ServerStatus>,
    /// The blocked links between servers, as (sender, receiver).
    pub blocked: Vec<(u64, u64)>,
    /// The fault that the request injected, with the servers' numbers; empty for a status request.
    pub message: String,
}

/// The state of one server of a local cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServerStatus {
    /// The server's number, which is also its member id.
    pub number: u64,
    /// The address for clients.
    pub client: SocketAddr,
    /// The state of its process.
    pub state: ServerState,
}

/// Returns the state of the local cluster with this base port.
///
/// # Errors
/// If this user runs no such cluster.
pub async fn status(base_port: u16) -> Result<ClusterStatus> {
    inject(base_port, "").await
}

/// Injects a fault, such as `kill 2`, into the local cluster with this base port. The words
/// `leader` and `follower` may stand for server numbers.
///
/// # Errors
/// If this user runs no such cluster, or the cluster rejects the fault.
pub async fn inject(base_port: u16, fault: &str) -> Result<ClusterStatus> {
    let stream = UnixStream::connect(socket_name(base_port)).await.ok();
    let mut stream = stream.with_context(|| {
        format!(
            "no `kvraft cluster` runs with base port {base_port}; start one, or pass --base-port"
        )
    })?;
    ensure!(is_same_user(&stream), "another user runs the cluster with base port {base_port}");
    let exchange = async {
        send(&mut stream, fault).await?;
        let response = receive(&mut stream).await?;
        anyhow::Ok(serde_json::from_str::<Result<ClusterStatus, String>>(&response)?)
    };
    let response = timeout(EXCHANGE_TIME_MAX, exchange).await.context("timed out").flatten();
    response.context("the cluster did not respond")?.map_err(anyhow::Error::msg)
}

/// Starts listening, and returns the future that serves requests. It passes each injected fault to
/// `log`.
///
/// # Errors
/// If the socket's name is in use, or the system is not Linux.
pub fn serve<L: Fn(&str) + Copy + Send + 'static>(
    base_port: u16,
    cluster: Arc<LocalCluster>,
    log: L,
) -> Result<impl Future<Output = ()> + use<L>> {
    ensure!(cfg!(target_os = "linux"), "commands such as `kvraft cluster kill` need Linux");
    let listener = UnixListener::bind(socket_name(base_port));
    let listener = listener.context("cannot listen for commands such as `kvraft cluster kill`")?;
    Ok(async move {
        let mut requests = JoinSet::new();
        loop {
            match listener.accept().await {
                Ok((stream, _)) if is_same_user(&stream) => {
                    while requests.try_join_next().is_some() {}
                    let response = respond(stream, Arc::clone(&cluster), log);
                    requests.spawn(timeout(EXCHANGE_TIME_MAX, response));
                }
                Ok(_) => {}
                Err(_) => sleep(ACCEPT_RETRY_INTERVAL).await,
            }
        }
    })
}

async fn respond(
    mut stream: UnixStream,
    cluster: Arc<LocalCluster>,
    log: impl Fn(&str) + Send,
) -> Result<()> {
    let request = receive(&mut stream).await?;
    let message = if request.is_empty() { Ok(request) } else { cluster.inject(&request).await };
    if let Some(message) = message.as_ref().ok().filter(|message| !message.is_empty()) {
        log(message);
    }
    let response = message.map(|message| cluster.status(message)).map_err(|it| format!("{it:#}"));
    send(&mut stream, &serde_json::to_string(&response)?).await
}

async fn send(stream: &mut UnixStream, text: &str) -> Result<()> {
    stream.write_all(text.as_bytes()).await?;
    Ok(stream.shutdown().await?)
}

async fn receive(stream: &mut UnixStream) -> Result<String> {
    let mut text = String::new();
    stream.take(MESSAGE_SIZE_BYTES_MAX).read_to_string(&mut text).await?;
    Ok(text)
}

fn socket_name(base_port: u16) -> String {
    format!("\0kvraft-cluster-{base_port}")
}

fn is_same_user(stream: &UnixStream) -> bool {
    stream.peer_cred().is_ok_and(|peer| peer.uid() == rustix::process::geteuid().as_raw())
}

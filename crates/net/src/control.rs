//! Injects faults into a running `kvraft cluster` from another process.
//!
//! The cluster listens on a Unix socket that is named after its base port. On Linux the name is
//! abstract, so it needs no cleanup; elsewhere it is a file in the temporary directory. A request
//! is one fault in plan syntax, or empty for the status, and the response is JSON. The request
//! [`STOP_REQUEST`] has no response: its connection closes when the cluster's process ends.
//!
//! Invariant: both ends reject a process of another user.

use std::{env, fs, net::SocketAddr, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
    task::JoinSet,
    time::{sleep, timeout},
};

/// The request that stops the cluster.
pub const STOP_REQUEST: &str = "exit";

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
    /// The address at which the cluster's coordinator serves clients, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coordinator: Option<SocketAddr>,
    /// The address of the servers' tracing server, if they have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tracing_server: Option<String>,
    /// The fault that the request injected, with the servers' numbers; empty for a status request.
    pub message: String,
}

impl ClusterStatus {
    /// The number of servers that do not receive the messages of `server`.
    #[must_use]
    pub fn blocked_link_count(&self, server: u64) -> usize {
        self.blocked.iter().filter(|(from, _)| *from == server).count()
    }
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

/// The state of a server's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServerState {
    /// The process runs.
    Running,
    /// The process is stopped by SIGSTOP.
    Paused,
    /// There is no process.
    Down,
}

/// Whether a local cluster may use `/proc`, abstract sockets and proxies. Tests set the variable
/// `KVRAFT_TEST_NOT_LINUX` to run the code for other systems.
#[must_use]
pub fn is_linux() -> bool {
    cfg!(target_os = "linux") && env::var_os("KVRAFT_TEST_NOT_LINUX").is_none()
}

/// Whether a local cluster with this base port accepts requests.
pub async fn is_running(base_port: u16) -> bool {
    UnixStream::connect(socket_name(base_port)).await.is_ok()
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
    ensure!(fault != STOP_REQUEST, "{STOP_REQUEST} is not a fault");
    let response = exchange(base_port, fault).await?;
    let response: Result<ClusterStatus, String> =
        serde_json::from_str(&response).context("the cluster did not respond")?;
    response.map_err(anyhow::Error::msg)
}

/// Stops the local cluster with this base port, and waits until its process has ended.
///
/// # Errors
/// If this user runs no such cluster, or the cluster does not stop in time.
pub async fn stop(base_port: u16) -> Result<()> {
    let response = exchange(base_port, STOP_REQUEST).await?;
    ensure!(response.is_empty(), "the cluster runs an older release; stop it with Ctrl-C");
    Ok(())
}

async fn exchange(base_port: u16, request: &str) -> Result<String> {
    let stream = UnixStream::connect(socket_name(base_port)).await.ok();
    let mut stream = stream.with_context(|| {
        format!(
            "no `kvraft cluster` runs with base port {base_port}; start one, or pass --base-port"
        )
    })?;
    ensure!(is_same_user(&stream), "another user runs the cluster with base port {base_port}");
    let exchange = async {
        send(&mut stream, request).await?;
        receive(&mut stream).await
    };
    let response = timeout(EXCHANGE_TIME_MAX, exchange).await.context("timed out").flatten();
    response.context("the cluster did not respond")
}

/// Starts listening, and returns the future that passes each request to `handle`. The caller must
/// have checked that the base port is free, because an existing socket file is replaced.
///
/// # Errors
/// If the socket's name is in use.
pub fn serve<H, R>(base_port: u16, handle: H) -> Result<impl Future<Output = ()> + use<H, R>>
where
    H: FnOnce(String) -> R + Clone + Send + 'static,
    R: Future<Output = Result<ClusterStatus>> + Send + 'static,
{
    let name = socket_name(base_port);
    // A cluster that was killed has left its file behind.
    drop(fs::remove_file(&name));
    let listener = UnixListener::bind(&name);
    let listener = listener.with_context(|| {
        let name = name.display().to_string().replace('\0', "@");
        format!("cannot listen at {name} for commands such as `kvraft cluster kill`")
    })?;
    let socket = Socket { listener, name };
    Ok(async move {
        let mut requests = JoinSet::new();
        loop {
            match socket.listener.accept().await {
                Ok((mut stream, _)) if is_same_user(&stream) => {
                    while requests.try_join_next().is_some() {}
                    let handle = handle.clone();
                    requests.spawn(timeout(EXCHANGE_TIME_MAX, async move {
                        let request = receive(&mut stream).await?;
                        if request == STOP_REQUEST {
                            // The kernel closes the connection when this process ends.
                            std::mem::forget(stream.into_std()?);
                            return handle(request).await.map(drop);
                        }
                        let response = handle(request).await.map_err(|it| format!("{it:#}"));
                        send(&mut stream, &serde_json::to_string(&response)?).await
                    }));
                }
                Ok(_) => {}
                Err(_) => sleep(ACCEPT_RETRY_INTERVAL).await,
            }
        }
    })
}

/// A listener whose file, if any, is removed on drop.
struct Socket {
    listener: UnixListener,
    name: PathBuf,
}

impl Drop for Socket {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.name));
    }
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

fn socket_name(base_port: u16) -> PathBuf {
    match is_linux() {
        true => format!("\0kvraft-cluster-{base_port}").into(),
        false => {
            // The folder may be shared, and another user's leftover file could not be replaced.
            let user = rustix::process::geteuid().as_raw();
            env::temp_dir().join(format!("kvraft-{user}-{base_port}.sock"))
        }
    }
}

fn is_same_user(stream: &UnixStream) -> bool {
    stream.peer_cred().is_ok_and(|peer| peer.uid() == rustix::process::geteuid().as_raw())
}

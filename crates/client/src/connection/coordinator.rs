//! Discovers the leader and the endpoints through a coordinator.
//!
//! Invariant: the coordinator's response is only a hint for which server to try first. The servers
//! are the authority on leadership.

use std::{future::pending, io, sync::Weak, time::Duration};

use kvraft_coord::{
    ClusterIdentity, LINE_SIZE_BYTES_MAX, LeaderInfo, ToClient, ToCoordinator, decode, encode,
};
use kvraft_net::recorder::lines::{LineReader, connect, with_token, write_line};
use kvraft_net::tls::{Stream, TlsSettings};
use kvraft_session::EndpointId;
use tokio::io::{WriteHalf, split};

use crate::connection::{
    client::{Client, Inner},
    joined::{Progress, WAIT_REPORT_DELAY, WaitFor},
    tracer::Tracer,
};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The time that a healthy server gets to complete its requests after a leader change.
const HANDOVER_TIME: Duration = Duration::from_millis(100);

/// The interval between connection attempts while a coordinator may be starting.
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long to wait for running servers to register with a coordinator that has just started.
/// Servers that register later are not among the endpoints.
const GATHER_TIME_MAX: Duration = Duration::from_secs(1);

/// How long a client with tracing enabled waits for its first trace token before it queries the
/// coordinator; see [`Tracer::wait_for_clock`].
const TOKEN_WAIT_MAX: Duration = Duration::from_millis(500);

/// A subscription to a coordinator's leader updates.
#[derive(Debug)]
pub struct LeaderWatch {
    reader: LineReader,
    /// Never written to again, but kept so that the subscription's connection stays open.
    _writer: WriteHalf<Stream>,
    token: Option<String>,
    identity: Option<ClusterIdentity>,
    progress: Progress,
}

impl LeaderWatch {
    /// Subscribes to the coordinator at `address` (`host:port`) under the name `client`. A client
    /// with tracing enabled passes a base64 trace token, and receives a token with each response.
    ///
    /// # Errors
    /// Fails if the coordinator is unreachable.
    pub async fn open(address: &str, client: &str, token: Option<String>) -> io::Result<Self> {
        Self::open_over(&TlsSettings::default(), address, client, token).await
    }

    /// Opens a watch, using `tls` if `address` starts with `https://`.
    ///
    /// # Errors
    /// See [`LeaderWatch::open`].
    pub async fn open_over(
        tls: &TlsSettings,
        address: &str,
        client: &str,
        token: Option<String>,
    ) -> io::Result<Self> {
        let stream = connect(address, tls).await?;
        Self::subscribe(stream, client, token, Progress::default()).await
    }

    async fn subscribe(
        stream: Stream,
        client: &str,
        token: Option<String>,
        progress: Progress,
    ) -> io::Result<Self> {
        let (reader, mut writer) = split(stream);
        let wants_progress = progress.is_wanted();
        let request = ToCoordinator::GetLeader { client: client.to_owned(), wants_progress };
        write_line(&mut writer, &with_token(token, &encode(&request))).await?;
        let reader = LineReader::new(reader, LINE_SIZE_BYTES_MAX);
        Ok(Self { reader, _writer: writer, token: None, identity: None, progress })
    }

    /// Waits for the next update. The coordinator sends one as soon as there is a leader, on each
    /// leader change, and when all servers have joined.
    ///
    /// # Errors
    /// Fails if the coordinator disconnects or rejects the request.
    pub async fn news(&mut self) -> io::Result<LeaderInfo> {
        while let Some(line) = self.reader.read(decode::<ToClient>).await? {
            self.token = line.token;
            match line.content {
                ToClient::Leader { info, identity } => {
                    self.identity = identity;
                    return Ok(info);
                }
                ToClient::Waiting(awaited) => self.progress.report(&awaited),
                ToClient::Refused(why) => return Err(io::Error::other(why)),
            }
        }
        Err(io::Error::new(io::ErrorKind::UnexpectedEof, "coordinator disconnected"))
    }

    /// The cluster of the latest update, for [`Builder::expect_cluster`](crate::Builder). Returns
    /// `None` if the coordinator or the leader is too old to report it.
    #[must_use]
    pub fn identity(&self) -> Option<&ClusterIdentity> {
        self.identity.as_ref()
    }

    /// Takes the base64 token of the latest response. Returns `None` if the coordinator does not
    /// trace, or if the request had no token.
    pub fn take_token(&mut self) -> Option<String> {
        self.token.take()
    }
}

/// Queries the coordinator at `address` for the leader, and waits until there is one.
///
/// # Errors
/// See [`LeaderWatch`].
pub async fn ask_leader(address: &str, client: &str) -> io::Result<LeaderInfo> {
    ask_leader_over(&TlsSettings::default(), address, client).await
}

/// Queries the coordinator for the leader, using `tls` if `address` starts with `https://`.
///
/// # Errors
/// See [`LeaderWatch`].
pub async fn ask_leader_over(
    tls: &TlsSettings,
    address: &str,
    client: &str,
) -> io::Result<LeaderInfo> {
    LeaderWatch::open_over(tls, address, client, None).await?.news().await
}

#[derive(Debug)]
pub(crate) struct CoordinatorAddress {
    pub(crate) address: String,
    pub(crate) tls: TlsSettings,
}

impl CoordinatorAddress {
    async fn open(&self, client: &str, token: Option<String>) -> io::Result<LeaderWatch> {
        LeaderWatch::open_over(&self.tls, &self.address, client, token).await
    }
}

/// Waits until the coordinator reports a leader and, if `wait_for` requires it, until all servers
/// have joined. [`WaitFor::retries`] decides which connection errors are retried. The returned watch
/// stays open.
pub(crate) async fn query(
    coordinator: &CoordinatorAddress,
    name: &str,
    tracer: Option<&Tracer>,
    wait_for: WaitFor,
    mut progress: Progress,
    start_time_max: Duration,
) -> io::Result<(LeaderInfo, LeaderWatch)> {
    if let Some(tracer) = tracer {
        // Ignore a timeout, because the trace token is optional.
        let _in_time = tokio::time::timeout(TOKEN_WAIT_MAX, tracer.wait_for_clock()).await;
        tracer.on_leader_request();
    }
    let started = tokio::time::Instant::now();
    loop {
        let attempt = async {
            let stream = connect(&coordinator.address, &coordinator.tls).await?;
            // The coordinator's reports replace this function's last one.
            progress.reset();
            let token = tracer.and_then(Tracer::token);
            let watch = LeaderWatch::subscribe(stream, name, token, progress.clone()).await?;
            wait_for_leader(watch, tracer, wait_for).await
        };
        let error = match attempt.await {
            Ok(found) => return Ok(found),
            Err(error) => error,
        };
        if !wait_for.retries(&error, started.elapsed() < start_time_max) {
            return Err(error);
        }
        if started.elapsed() >= WAIT_REPORT_DELAY {
            progress.report(&format!("the coordinator at {}", coordinator.address));
        }
        tokio::time::sleep(START_POLL_INTERVAL).await;
    }
}

async fn wait_for_leader(
    mut watch: LeaderWatch,
    tracer: Option<&Tracer>,
    wait_for: WaitFor,
) -> io::Result<(LeaderInfo, LeaderWatch)> {
    let mut info = next_update(&mut watch, tracer).await?;
    let waits_for_all = wait_for.all_servers;
    if !waits_for_all {
        // The client no longer depends on the missing servers.
        watch.progress = Progress::default();
    }

    // Wait for the other servers to register. After a timeout, use the endpoints known so far.
    let time_max = if waits_for_all { Duration::MAX } else { GATHER_TIME_MAX };
    let gathered = async {
        while !info.all_joined {
            info = next_update(&mut watch, tracer).await?;
        }
        io::Result::Ok(())
    };
    match tokio::time::timeout(time_max, gathered).await {
        Ok(Ok(())) | Err(_) => Ok((info, LeaderWatch { progress: Progress::default(), ..watch })),
        Ok(Err(error)) => Err(error),
    }
}

async fn next_update(watch: &mut LeaderWatch, tracer: Option<&Tracer>) -> io::Result<LeaderInfo> {
    let info = watch.news().await?;
    if let Some(tracer) = tracer {
        tracer.receive_token(watch.take_token().as_deref());
        tracer.on_leader_response(info.server);
    }
    Ok(info)
}

/// Makes each new leader the preferred endpoint, until the client is dropped. Reconnects
/// periodically if the coordinator disconnects, without blocking any request. `leader` is the last
/// leader that the coordinator reported.
pub(crate) async fn follow(
    client: Weak<Inner>,
    coordinator: CoordinatorAddress,
    name: String,
    mut watch: Option<LeaderWatch>,
    mut leader: u64,
) {
    while client.strong_count() > 0 {
        if let Some(open) = &mut watch {
            while let Some(Ok(info)) = while_alive(&client, open.news()).await {
                let Some(inner) = client.upgrade() else { return };
                let client = Client { inner };
                client.expect_cluster_of(open);
                client.on_leader_info(&info, open.take_token().as_deref(), &mut leader);
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        watch = coordinator.open(&name, None).await.ok();
    }
}

/// Awaits `future`, but returns `None` shortly after the client is dropped.
async fn while_alive<T>(client: &Weak<Inner>, future: impl Future<Output = T>) -> Option<T> {
    let mut future = std::pin::pin!(future);
    while client.strong_count() > 0 {
        if let Ok(done) = tokio::time::timeout(RETRY_INTERVAL, &mut future).await {
            return Some(done);
        }
    }
    None
}

impl Client {
    /// Requires new connections to lead to the cluster of the latest update. The identity changes
    /// as servers are replaced.
    pub(crate) fn expect_cluster_of(&self, watch: &LeaderWatch) {
        let Some(identity) = watch.identity() else { return };
        for (endpoint, _) in self.endpoints() {
            *self.inner.server(endpoint).expected_cluster.lock() = Some(identity.clone());
        }
    }

    fn on_leader_info(&self, info: &LeaderInfo, token: Option<&str>, leader: &mut u64) {
        let has_changed = std::mem::replace(leader, info.server) != info.server;
        if let Some(tracer) = &self.inner.tracer {
            tracer.receive_token(token);
            // Record the change even if the client has already found the new leader itself.
            if has_changed {
                tracer.on_leader_changed(info.server);
            }
        }
        let mut endpoints = self.endpoints();
        if let Some((endpoint, _)) = endpoints.find(|(_, name)| *name == info.client) {
            self.inner.session().prefer(endpoint);
            if has_changed && let Some(reported) = self.inner.reported_leader.get() {
                reported.send_replace(endpoint);
            }
        }
    }
}

impl Inner {
    /// Completes shortly after the coordinator has reported a new leader other than `endpoint`. A
    /// request to a leader that is frozen or cut off would otherwise wait for its timeout.
    pub(crate) async fn leader_moved_from(&self, endpoint: EndpointId) {
        let Some(reported) = self.reported_leader.get() else { return pending().await };
        let mut reported = reported.subscribe();
        // Skip the reports that name this endpoint.
        while reported.changed().await.is_ok() && *reported.borrow() == endpoint {}
        tokio::time::sleep(HANDOVER_TIME).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A leader update is recorded even if the client has already switched to that leader.
    #[tokio::test]
    async fn each_new_leader_is_recorded_once() {
        // The tracing server never responds, so all records stay queued.
        let tracing_server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = tracing_server.local_addr().unwrap().to_string();
        let client = Client::builder().endpoints(["a:1", "b:1"]).trace_to(address, "c").build();
        let client = client.unwrap();
        client.inner.session().prefer(EndpointId(1));
        let mut leader = 1;
        for all_joined in [false, true] {
            let client_address = "b:1".to_owned();
            let endpoints = Vec::new();
            let info = LeaderInfo { server: 2, client: client_address, endpoints, all_joined };
            client.on_leader_info(&info, None, &mut leader);
        }
        assert_eq!(client.inner.tracer.as_ref().unwrap().count("LeaderNodeUpdateRecvd"), 1);
    }
}

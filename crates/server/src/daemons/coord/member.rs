//! A server's side of the coordinator protocol: joining, reporting, and handling hints.
//!
//! Invariant: a server that has data never waits for the coordinator.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use kvraft_base::{ClusterId, MemberId};
use kvraft_coord::{
    Hello, LINE_SIZE_BYTES_MAX, LogEnd, Membership, NO_LEADER, Report, ToCoordinator, ToServer,
    decode, encode,
};
use kvraft_net::recorder::lines::{LineReader, connect, with_token, write_line};
use kvraft_net::tls::{Stream, TlsSettings};
use kvraft_raft::RoleName;
use kvraft_trace::action::Action;
use tokio::{
    io::{WriteHalf, split},
    sync::Notify,
    time::{Instant, MissedTickBehavior},
};

use super::OptionalTracer;
use crate::{
    config::{MemberConfig, ServerConfig, derived_id},
    runtime::{driver::Driver, edge::ServerEdge},
};

/// Delay between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long a running server waits for the coordinator to accept its join request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time that a server waits until it can create trace tokens, before it joins the
/// coordinator.
const TOKEN_WAIT_MAX: Duration = Duration::from_millis(500);

/// Leader failure hints are ignored for this long after one has been handled.
const HINT_INTERVAL: Duration = Duration::from_millis(10);

/// The coordinator's response to a server without data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// This server's id.
    pub member: MemberId,
    /// The cluster id. It is derived from the coordinator's token and all members, so a different
    /// member list means a different cluster.
    pub cluster: ClusterId,
    /// All members.
    pub members: Vec<MemberConfig>,
}

/// The reason why a server without data cannot join.
#[derive(Debug, thiserror::Error)]
pub enum CoordError {
    /// The coordinator rejected this server.
    #[error("the coordinator rejected this server: {0}")]
    Refused(String),
    /// The coordinator's member list is invalid.
    #[error("the coordinator sent an invalid member list: {0}")]
    Nonsense(&'static str),
}

/// Joins, and waits until all servers have joined. Retries if the coordinator is unreachable or
/// disconnects. Uses `tls` if `address` starts with `https://`. Requests the id `member`, but is
/// assigned another id if that one is already taken.
///
/// # Errors
/// [`CoordError`].
pub async fn join_coordinator(
    tls: &TlsSettings,
    address: &str,
    member: Option<MemberId>,
    name: &str,
    peer: &str,
    client: &str,
) -> Result<Joined, CoordError> {
    let hello = Hello {
        name: name.to_owned(),
        peer: peer.to_owned(),
        client: client.to_owned(),
        member: member.map(|id| id.0),
        wants_progress: true,
        ..Hello::default()
    };
    let mut is_logged = false;
    loop {
        match try_join(tls, address, &hello).await {
            Ok(response) => return to_joined(response?),
            Err(error) => warn_once(&mut is_logged, address, &error),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Makes one attempt. The outer error is worth a retry, and the inner one is final.
async fn try_join(
    tls: &TlsSettings,
    address: &str,
    hello: &Hello,
) -> io::Result<Result<Membership, CoordError>> {
    let (reader, mut writer) = split(connect(address, tls).await?);
    write_line(&mut writer, &encode(&ToCoordinator::Join(hello.clone()))).await?;
    tracing::info!(%address, "waiting for all servers to join");
    let mut reader = LineReader::new(reader, LINE_SIZE_BYTES_MAX);
    loop {
        match reader.read(decode).await?.ok_or_else(closed_error)?.content {
            ToServer::Welcome(membership) => return Ok(Ok(membership)),
            ToServer::Refused(why) => return Ok(Err(CoordError::Refused(why))),
            ToServer::Waiting(awaited) => tracing::info!("waiting for {awaited}"),
            // A server without data ignores hints.
            _ => {}
        }
    }
}

/// Validates the coordinator's member list, and derives the cluster id from it.
fn to_joined(membership: Membership) -> Result<Joined, CoordError> {
    let Membership { member, token, members } = membership;
    let mut cluster_text = token;
    let mut previous_id = 0;
    let mut list = Vec::new();
    for entry in members {
        if entry.id <= previous_id || entry.id > u64::MAX >> 1 {
            return Err(CoordError::Nonsense("member ids are not increasing or out of range"));
        }
        previous_id = entry.id;
        cluster_text.push_str(&format!("\n{}={}", entry.id, entry.peer));
        let id = MemberId(entry.id);
        let name = entry.name;
        list.push(MemberConfig { id, name, peer: entry.peer, client: entry.client });
    }
    if !list.iter().any(|entry| entry.id.0 == member) {
        return Err(CoordError::Nonsense("it does not include this server"));
    }
    Ok(Joined {
        member: MemberId(member),
        cluster: ClusterId(derived_id(&cluster_text, "")),
        members: list,
    })
}

/// A running server's link to its coordinator.
pub(crate) struct CoordinatorLink {
    address: String,
    tls: TlsSettings,
    hello: Hello,
    report_interval: Duration,
    driver: Arc<Driver>,
    edge: Arc<ServerEdge>,
    tracer: OptionalTracer,
}

/// Coordinator messages that are not yet handled.
#[derive(Default)]
struct Pending {
    /// The id of the leader reported as failed, or 0.
    failed: AtomicU64,
    /// Notified when the coordinator requests the log state.
    log_state_requested: Notify,
}

impl CoordinatorLink {
    /// Returns `None` if the server has no coordinator.
    pub(crate) fn new(
        config: &ServerConfig,
        driver: &Arc<Driver>,
        edge: &Arc<ServerEdge>,
    ) -> Option<Self> {
        let address = config.coord.clone()?;
        let (peer, client) = config.own_addresses();
        let report_interval = config.heartbeat_interval;
        let hello = Hello {
            name: config.name.clone(),
            peer,
            client,
            member: Some(config.member.0),
            cluster: Some(config.cluster.0),
            report_interval_ms: u64::try_from(report_interval.as_millis()).unwrap_or(u64::MAX),
            leader_priority: Some(config.leader_priority),
            defers_to_coordinator: config.defers_to_coordinator(),
            wants_progress: false,
        };
        Some(Self {
            address,
            tls: config.outward_tls(),
            hello,
            report_interval,
            driver: Arc::clone(driver),
            edge: Arc::clone(edge),
            tracer: OptionalTracer(edge.tracer.clone()),
        })
    }

    /// Sends reports and receives hints until cancelled.
    pub(crate) async fn run(self) {
        // Wait for the tracing server so that the join is traced, but only briefly: it may be down.
        if let Some(tracer) = &self.tracer.0 {
            tokio::time::timeout(TOKEN_WAIT_MAX, tracer.outbox.gives_tokens()).await.ok();
        }
        let mut is_logged = false;
        loop {
            match self.join().await {
                Ok((reader, writer)) => {
                    is_logged = false;
                    if let Err(error) = self.serve(reader, writer).await {
                        tracing::info!(%error, "lost the connection to the coordinator");
                    }
                }
                Err(error) => warn_once(&mut is_logged, &self.address, &error),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn join(&self) -> io::Result<(LineReader, WriteHalf<Stream>)> {
        let (reader, mut writer) = split(connect(&self.address, &self.tls).await?);
        let mut reader = LineReader::new(reader, LINE_SIZE_BYTES_MAX);
        let server_id = self.hello.member.unwrap_or_default();
        let join = ToCoordinator::Join(self.hello.clone());
        let token = self.record_with_token(&Action::ServerJoining { server_id });
        send(&mut writer, token, &join).await?;
        let token =
            tokio::time::timeout(RESPONSE_TIMEOUT, wait_until_accepted(&mut reader)).await??;
        self.tracer.receive(token.as_deref());
        tracing::info!(address = %self.address, "connected to the coordinator");
        Ok((reader, writer))
    }

    async fn serve(&self, reader: LineReader, writer: WriteHalf<Stream>) -> io::Result<()> {
        let pending = Pending::default();
        tokio::select! {
            ended = self.send_reports(writer, &pending) => ended,
            ended = self.receive_hints(reader, &pending) => ended,
        }
    }

    /// Reports this server's status periodically, immediately when it loses or finds a leader, and
    /// on request.
    async fn send_reports(
        &self,
        mut writer: WriteHalf<Stream>,
        pending: &Pending,
    ) -> io::Result<()> {
        let server_id = self.hello.member.unwrap_or_default();
        let first = self.report();
        let mut is_leading = first.leads;
        let token = self.record_with_token(&Action::ServerJoined { server_id });
        send(&mut writer, token, &ToCoordinator::Report(first)).await?;
        let mut leader_known = self.edge.status_cache.leader_known();
        let mut ticks = tokio::time::interval(self.report_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_requested = tokio::select! {
                _ = ticks.tick() => false,
                changed = leader_known.changed() => match changed {
                    Ok(()) => false,
                    Err(_) => return Ok(()),
                },
                () = pending.log_state_requested.notified() => true,
            };
            let report = self.report();
            self.trace_failover(pending, &report);
            let became_leader = report.leads && !is_leading;
            is_leading = report.leads;
            if is_requested {
                let LogEnd { term, index: log_idx } = report.last;
                // Leave the action's `token` field empty: the trace token is created only after the
                // action is recorded.
                let token = Some(String::new());
                let action = Action::ServerLogState { server_id, term, log_idx, token };
                let token = self.record_with_token(&action);
                send(&mut writer, token, &ToCoordinator::LogState(report)).await?;
            } else {
                // Attach a trace token to a new leader's first report, so that the trace orders the
                // coordinator's reaction after `BecameLeader`.
                let token = if became_leader { self.tracer.token() } else { None };
                send(&mut writer, token, &ToCoordinator::Report(report)).await?;
            }
        }
    }

    /// Traces the reported leader failure as handled, once another server has become leader.
    fn trace_failover(&self, pending: &Pending, report: &Report) {
        let failed_server_id = pending.failed.load(Ordering::Relaxed);
        let has_new_leader = report.leader.is_some_and(|leader| leader != failed_server_id);
        if failed_server_id != NO_LEADER && has_new_leader {
            pending.failed.store(NO_LEADER, Ordering::Relaxed);
            self.tracer.record(&Action::ServerFailHandled { failed_server_id });
        }
    }

    fn report(&self) -> Report {
        let raft = self.edge.status_cache.snapshot().raft;
        let leads = raft.role == RoleName::Leader;
        Report {
            term: raft.term.0,
            leads,
            leader: raft.leader.map(|leader| leader.0),
            last: LogEnd { term: raft.last.term.0, index: raft.last.index.0 },
            voters: raft.membership.members.voters().iter().map(|id| id.0).collect(),
            identity: leads.then(|| self.edge.cluster_identity()),
        }
    }

    async fn receive_hints(&self, mut reader: LineReader, pending: &Pending) -> io::Result<()> {
        let mut next_hint_at = Instant::now();
        while let Some(line) = reader.read(decode::<ToServer>).await? {
            match line.content {
                ToServer::GetLogState {} => {
                    self.tracer.receive(line.token.as_deref());
                    self.driver.on_coordinator_lost_leader();
                    pending.log_state_requested.notify_one();
                }
                ToServer::LeaderLost { leader } => {
                    // Rate-limit repeated hints.
                    if Instant::now() < next_hint_at {
                        continue;
                    }
                    next_hint_at = Instant::now() + HINT_INTERVAL;
                    self.tracer.receive(line.token.as_deref());
                    if leader == NO_LEADER {
                        tracing::info!("the coordinator nominated this server as a candidate");
                    } else {
                        tracing::info!(leader, "received leader failure notification");
                        self.tracer.record(&Action::ServerFailRecvd { failed_server_id: leader });
                    }
                    pending.failed.store(leader, Ordering::Relaxed);
                    self.driver.on_leader_suspected();
                }
                ToServer::Refused(why) => return Err(io::Error::other(why)),
                // Ignore join responses: this server already has its ids from its data directory.
                ToServer::Welcome(_) | ToServer::Joined {} | ToServer::Waiting(_) => {}
            }
        }
        Err(closed_error())
    }

    /// Records an action, and returns the trace token for the message that reports it.
    fn record_with_token(&self, action: &Action) -> Option<String> {
        self.tracer.record(action);
        self.tracer.token()
    }
}

fn warn_once(is_logged: &mut bool, address: &str, error: &io::Error) {
    if !std::mem::replace(is_logged, true) {
        tracing::warn!(address, %error, "cannot reach the coordinator; retrying");
    }
}

async fn send(
    writer: &mut WriteHalf<Stream>,
    token: Option<String>,
    message: &ToCoordinator,
) -> io::Result<()> {
    write_line(writer, &with_token(token, &encode(message))).await
}

/// Waits until the coordinator accepts this server, and returns the trace token of the acceptance.
async fn wait_until_accepted(reader: &mut LineReader) -> io::Result<Option<String>> {
    loop {
        let line = reader.read(decode::<ToServer>).await?.ok_or_else(closed_error)?;
        match line.content {
            ToServer::Joined {} => return Ok(line.token),
            ToServer::Refused(why) => return Err(io::Error::other(why)),
            // Ignore other messages: this server sends no reports until it is accepted.
            _ => {}
        }
    }
}

fn closed_error() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the coordinator closed the connection")
}

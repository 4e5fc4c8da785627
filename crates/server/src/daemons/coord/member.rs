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
    Hello, LINE_SIZE_BYTES_MAX, LogEnd, Membership, Report, ToCoordinator, ToServer, decode, encode,
};
use kvraft_raft::RoleName;
use kvraft_recorder::lines::{LineReader, connect, with_token, write_line};
use kvraft_tls::{Stream, TlsSettings};
use kvraft_trace::action::Action;
use tokio::{
    io::{WriteHalf, split},
    sync::{Notify, watch},
    time::{Instant, MissedTickBehavior},
};

use crate::{
    config::{MemberConfig, derived_id},
    observe::tracer::Recorder,
    runtime::{board::Board, driver::Driver},
};

/// Delay between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Timeout for the coordinator's response to a server that has data.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum time that a traced server waits for its first token before it joins.
const TOKEN_WAIT_MAX: Duration = Duration::from_millis(500);

/// Minimum interval between hints that are acted on.
const HINT_INTERVAL: Duration = Duration::from_millis(10);

/// The coordinator's response to a server without data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joined {
    /// This server's id.
    pub member: MemberId,
    /// Derived from the coordinator's token and all members, so a different member list means a
    /// different cluster.
    pub cluster: ClusterId,
    /// All members.
    pub members: Vec<MemberConfig>,
}

/// The reason why a server without data cannot join.
#[derive(Debug, thiserror::Error)]
pub enum CoordError {
    /// The coordinator rejected this server.
    #[error("the coordinator refuses this server: {0}")]
    Refused(String),
    /// The coordinator's member list is invalid.
    #[error("the coordinator speaks of a cluster that cannot be: {0}")]
    Nonsense(&'static str),
}

/// Joins, and waits until all servers have joined. Retries if the coordinator is unreachable or
/// disconnects.
///
/// # Errors
/// [`CoordError`].
pub async fn join_coordinator(
    address: &str,
    name: &str,
    peer: &str,
    client: &str,
) -> Result<Joined, CoordError> {
    join_coordinator_over(&TlsSettings::default(), address, None, name, peer, client).await
}

/// Joins a coordinator, using `tls` if `address` starts with `https://`. Requests the id `member`,
/// but receives another if an earlier server has requested it.
///
/// # Errors
/// As [`join_coordinator`].
pub async fn join_coordinator_over(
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
        ..Hello::default()
    };
    let mut was_told = false;
    loop {
        match try_join(tls, address, &hello).await {
            Ok(Ok(membership)) => return joined(membership),
            Ok(Err(refused)) => return Err(refused),
            Err(error) => {
                if !std::mem::replace(&mut was_told, true) {
                    tracing::warn!(%address, "no coordinator: {error}; tries again and again");
                }
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn try_join(
    tls: &TlsSettings,
    address: &str,
    hello: &Hello,
) -> io::Result<Result<Membership, CoordError>> {
    let (reader, mut writer) = split(connect(address, tls).await?);
    write_line(&mut writer, &encode(&ToCoordinator::Join(hello.clone()))).await?;
    tracing::info!(%address, "waits until all servers have joined");
    let mut reader = LineReader::new(reader, LINE_SIZE_BYTES_MAX);
    loop {
        match reader.read(decode).await?.ok_or_else(gone)?.content {
            ToServer::Welcome(membership) => return Ok(Ok(membership)),
            ToServer::Refused(why) => return Ok(Err(CoordError::Refused(why))),
            // A server without data ignores hints.
            _ => {}
        }
    }
}

/// Validates and converts the membership in a welcome message.
fn joined(membership: Membership) -> Result<Joined, CoordError> {
    let Membership { member, token, members } = membership;
    let mut all = token;
    let mut last = 0;
    let mut list = Vec::new();
    for entry in members {
        if entry.id <= last || u64::MAX >> 1 < entry.id {
            return Err(CoordError::Nonsense("ids do not grow"));
        }
        last = entry.id;
        all.push_str(&format!("\n{}={}", entry.id, entry.peer));
        let (id, name) = (MemberId(entry.id), entry.name);
        list.push(MemberConfig { id, name, peer: entry.peer, client: entry.client });
    }
    if !list.iter().any(|entry| entry.id.0 == member) {
        return Err(CoordError::Nonsense("this server is not in it"));
    }
    Ok(Joined { member: MemberId(member), cluster: ClusterId(derived_id(&all, "")), members: list })
}

/// The state of a running server's link to its coordinator.
pub(crate) struct Following {
    pub(crate) address: String,
    pub(crate) tls: TlsSettings,
    pub(crate) hello: Hello,
    pub(crate) report_interval: Duration,
    pub(crate) driver: Arc<Driver>,
    pub(crate) board: Arc<Board>,
    pub(crate) recorder: Option<Arc<Recorder>>,
}

/// Sends reports and receives hints until the server stops.
pub(crate) async fn follow_coordinator(following: Following, mut stop: watch::Receiver<bool>) {
    let follow = async {
        following.wait_for_tokens().await;
        let mut was_told = false;
        loop {
            if let Err(error) = following.follow_once(&mut was_told).await
                && !std::mem::replace(&mut was_told, true)
            {
                let address = &following.address;
                tracing::warn!(%address, "no coordinator: {error}; tries again and again");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    tokio::select! {
        () = follow => {}
        _ = stop.wait_for(|stop| *stop) => {}
    }
}

/// Coordinator messages that are not yet handled.
#[derive(Default)]
struct Heard {
    /// The id of the leader reported as failed, or 0.
    failed: AtomicU64,
    /// Notified when the coordinator requests the log state.
    asked: Notify,
}

impl Following {
    /// Waits briefly for tracing tokens, because a join with a token gives a more complete trace.
    /// This delays only the coordinator, and the tracing server may be absent.
    async fn wait_for_tokens(&self) {
        let Some(recorder) = &self.recorder else { return };
        // The join also works without a token.
        let _in_time = tokio::time::timeout(TOKEN_WAIT_MAX, recorder.gives_tokens()).await;
    }

    async fn follow_once(&self, was_told: &mut bool) -> io::Result<()> {
        let (reader, mut writer) = split(connect(&self.address, &self.tls).await?);
        let mut reader = LineReader::new(reader, LINE_SIZE_BYTES_MAX);
        let server_id = self.hello.member.unwrap_or_default();
        let join = ToCoordinator::Join(self.hello.clone());
        let token = self.record_and_tell(&Action::ServerJoining { server_id });
        send(&mut writer, token, &join).await?;
        let token = tokio::time::timeout(ANSWER_TIME_MAX, acceptance(&mut reader)).await??;
        self.take_token(token.as_deref());
        *was_told = false;
        tracing::info!(address = %self.address, "reports to the coordinator");
        let heard = Heard::default();
        tokio::select! {
            ended = self.report_on(writer, &heard) => ended,
            ended = self.listen(reader, &heard) => ended,
        }
    }

    /// Reports this server's status periodically, immediately when it loses or finds a leader, and
    /// on request.
    async fn report_on(&self, mut writer: WriteHalf<Stream>, heard: &Heard) -> io::Result<()> {
        let server_id = self.hello.member.unwrap_or_default();
        let first = self.report();
        let mut is_leading = first.leads;
        let token = self.record_and_tell(&Action::ServerJoined { server_id });
        send(&mut writer, token, &ToCoordinator::Report(first)).await?;
        let mut led = self.board.led();
        let mut ticks = tokio::time::interval(self.report_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_asked = tokio::select! {
                _ = ticks.tick() => false,
                changed = led.changed() => if changed.is_ok() { false } else { return Ok(()) },
                () = heard.asked.notified() => true,
            };
            let report = self.report();
            self.look_whether_handled(heard, &report);
            let has_begun_to_lead =
                !std::mem::replace(&mut is_leading, report.leads) && report.leads;
            if is_asked {
                let LogEnd { term, index: log_idx } = report.last;
                // The token is created after the action is recorded.
                let token = Some(String::new());
                let token = self.record_and_tell(&Action::ServerLogState {
                    server_id,
                    term,
                    log_idx,
                    token,
                });
                send(&mut writer, token, &ToCoordinator::LogState(report)).await?;
            } else {
                // The token orders the coordinator's reaction to a new leader after `BecameLeader`.
                let token = if has_begun_to_lead { self.token() } else { None };
                send(&mut writer, token, &ToCoordinator::Report(report)).await?;
            }
        }
    }

    /// Records a failure as handled once another server is leader.
    fn look_whether_handled(&self, heard: &Heard, report: &Report) {
        let failed_server_id = heard.failed.load(Ordering::Relaxed);
        let is_led = report.leader.is_some_and(|leader| leader != failed_server_id);
        if failed_server_id != 0 && is_led {
            heard.failed.store(0, Ordering::Relaxed);
            self.record(&Action::ServerFailHandled { failed_server_id });
        }
    }

    fn report(&self) -> Report {
        let raft = self.board.snapshot().raft;
        Report {
            term: raft.term.0,
            leads: raft.role == RoleName::Leader,
            leader: raft.leader.map(|leader| leader.0),
            last: LogEnd { term: raft.last.term.0, index: raft.last.index.0 },
            voters: raft.membership.members.voters().iter().map(|id| id.0).collect(),
        }
    }

    async fn listen(&self, mut reader: LineReader, heard: &Heard) -> io::Result<()> {
        let mut next = Instant::now();
        while let Some(line) = reader.read(decode::<ToServer>).await? {
            match line.content {
                ToServer::GetLogState {} => {
                    self.take_token(line.token.as_deref());
                    heard.asked.notify_one();
                }
                ToServer::LeaderLost { leader } => {
                    tracing::debug!(leader, "the coordinator says that the leader is dead");
                    // Rate-limit repeated hints.
                    if Instant::now() < next {
                        continue;
                    }
                    next = Instant::now() + HINT_INTERVAL;
                    self.take_token(line.token.as_deref());
                    self.record(&Action::ServerFailRecvd { failed_server_id: leader });
                    heard.failed.store(leader, Ordering::Relaxed);
                    self.driver.on_leader_suspected();
                }
                ToServer::Refused(why) => return Err(io::Error::other(why)),
                // This server's data directory already determines its identity.
                ToServer::Welcome(_) | ToServer::Joined {} => {}
            }
        }
        Err(gone())
    }

    /// Records an action, and returns the token for the message that reports it.
    fn record_and_tell(&self, action: &Action) -> Option<String> {
        self.record(action);
        self.token()
    }

    fn record(&self, action: &Action) {
        if let Some(recorder) = &self.recorder {
            recorder.on_action(action);
        }
    }

    fn token(&self) -> Option<String> {
        self.recorder.as_ref()?.give_token()
    }

    fn take_token(&self, token: Option<&str>) {
        if let (Some(recorder), Some(token)) = (&self.recorder, token) {
            recorder.take_token(token);
        }
    }
}

async fn send(
    writer: &mut WriteHalf<Stream>,
    token: Option<String>,
    message: &ToCoordinator,
) -> io::Result<()> {
    write_line(writer, &with_token(token, &encode(message))).await
}

/// Waits until the coordinator accepts this server, and returns the token of that message.
async fn acceptance(reader: &mut LineReader) -> io::Result<Option<String>> {
    loop {
        let line = reader.read(decode::<ToServer>).await?.ok_or_else(gone)?;
        match line.content {
            ToServer::Joined {} => return Ok(line.token),
            ToServer::Refused(why) => return Err(io::Error::other(why)),
            // The server is not reporting yet, so other messages are ignored.
            _ => {}
        }
    }
}

fn gone() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the coordinator has gone")
}

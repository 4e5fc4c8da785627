//! etcd's API, and kvraft's own beside it, over the driver.
//!
//! Why here and not below: the lanes know requests, answers and refusals; codes, headers, metadata
//! and time limits are a matter of this one protocol.
//!
//! Invariants:
//! - what a client is told is honest: a request that got no answer says whether it can have had an
//!   effect (see `errors`);
//! - a request is checked before it costs the cluster anything;
//! - a waiting request is bounded in time and gives its place back when its client goes away.

mod activity;
mod alarms;
mod auth;
mod backup;
mod catching_up;
mod cluster;
mod convert;
mod direct;
mod election;
pub(crate) mod errors;
mod front;
mod kv;
mod large_response;
mod lease;
mod limits;
mod lock;
mod maintenance;
mod membership;
mod permission;
mod queue;
mod range_stream;
mod session;
mod snapshot;
mod snapshot_files;
mod streams;
mod txn_size;
mod unserved;
mod watch;
mod watch_frames;
mod watch_rights;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kvraft_base::{ClusterId, MemberId, Revision, Ticket};
use kvraft_kv::{
    Answer, Command, Origin, Query, RangeRequest, Request, RequestError, RequestOp, Requester,
    Response, SessionOp,
};
use kvraft_proto::{
    etcdserverpb::{
        self as pb, auth_server::AuthServer, cluster_server::ClusterServer, kv_server::KvServer,
        lease_server::LeaseServer, maintenance_server::MaintenanceServer,
    },
    kvraft::v1::{
        activity_server::ActivityServer, backup_server::BackupServer, session_server::SessionServer,
    },
    v3electionpb::election_server::ElectionServer,
    v3lockpb::lock_server::LockServer,
};
use kvraft_replica::{ClientRequest, Failure, Outcome, Reply, Stall};
use tokio::{sync::Mutex, time::Instant};
use tonic::{Status, codec::CompressionEncoding, service::Routes};

pub(crate) use self::{
    catching_up::CatchingUp,
    direct::{DirectAnswer, DirectMessage, DirectMethod, put_prefix},
    front::Front,
    maintenance::{ETCD_CLUSTER_VERSION, ETCD_VERSION},
    membership::Schemes,
    snapshot_files::SnapshotFiles,
};
use self::{errors::Certainty, streams::LEADERLESS_TIMEOUTS, watch::WatchServer};
use crate::{
    auth::{Passwords, Tokens},
    board::Board,
    config::MemberConfig,
    driver::{Driver, Overloaded, Pending, ServerStatus, TableRequest},
    edge::ServerEdge,
    gateway,
    request_memory::{MESSAGE_SIZE_BYTES_CEILING, Urgency},
    unread::Unread,
};

/// What the services need to know.
pub(crate) struct Inner {
    pub(crate) driver: Arc<Driver>,
    pub(crate) edge: Arc<ServerEdge>,
    pub(crate) cluster: ClusterId,
    pub(crate) member: MemberId,
    /// This life of the server: its tickets mean nothing in another.
    pub(crate) incarnation: u64,
    /// The longest that a client waits.
    pub(crate) request_timeout: Duration,
    pub(crate) election_timeout: Duration,
    pub(crate) catching_up: tokio::sync::watch::Sender<CatchingUp>,
    /// Serializable reads are answered: this server has been up to date once, or had no leader for a
    /// while.
    pub(crate) serves_local_reads: tokio::sync::watch::Sender<bool>,
    /// Streams end when the server stops.
    pub(crate) stopping: tokio::sync::watch::Receiver<bool>,
    /// The members in this server's configuration, for what the cluster's own does not say.
    pub(crate) members: Vec<MemberConfig>,
    /// How the URLs of members begin.
    pub(crate) schemes: Schemes,
    pub(crate) gateway: gateway::Settings,
    pub(crate) unread: Unread,
    /// Locked while a file is written.
    pub(crate) snapshot_files: Arc<Mutex<SnapshotFiles>>,
    pub(crate) passwords: Passwords,
    pub(crate) tokens: Arc<Tokens>,
}

/// All services of one server; cheap to copy.
#[derive(Clone)]
pub(crate) struct Service(Arc<Inner>);

type GrpcRequest<T> = tonic::Request<T>;
type GrpcResult<T> = Result<tonic::Response<T>, Status>;

/// Greatest message about leases, which is a few numbers: the streams of leases are many and long,
/// and keep a buffer for the largest message that was unpacked.
const LEASE_MESSAGE_SIZE_BYTES_MAX: usize = 4 << 10;

/// How long reading may take once it is known up to where; etcd has no limit for it.
const READING_TIME_MAX: Duration = Duration::from_secs(600);

/// How soon a write is sent again for which there was no room. Each time, it waits longer by this.
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A range of more keys may take longer than other requests.
const KEY_COUNT_QUICK: i64 = 1000;

/// All services, ready to be served.
pub(crate) fn routes(service: &Service) -> Routes {
    let service = Arc::new(service.clone());
    // The current limit is enforced earlier, while a request arrives.
    let (limit, gzip) = (MESSAGE_SIZE_BYTES_CEILING, CompressionEncoding::Gzip);
    macro_rules! serve {
        ($server:ident) => {
            $server::from_arc(Arc::clone(&service))
                .max_decoding_message_size(limit)
                .accept_compressed(gzip)
        };
    }
    let leases = serve!(LeaseServer).max_decoding_message_size(LEASE_MESSAGE_SIZE_BYTES_MAX);
    let routes = Routes::new(serve!(KvServer))
        .add_service(leases)
        .add_service(serve!(LockServer))
        .add_service(serve!(ElectionServer))
        .add_service(serve!(AuthServer))
        .add_service(serve!(ClusterServer))
        .add_service(serve!(MaintenanceServer))
        .add_service(serve!(SessionServer))
        .add_service(serve!(ActivityServer))
        .add_service(serve!(BackupServer))
        .add_service(WatchServer(Service::clone(&service)));
    unserved::refuse_by_name(routes)
}

impl Service {
    pub(crate) fn new(inner: Inner) -> Self {
        Self(Arc::new(inner))
    }

    /// What the core has last said about itself.
    fn published(&self) -> ServerStatus {
        self.board().snapshot()
    }

    fn board(&self) -> &Board {
        &self.0.edge.board
    }

    /// Waits until this server's table has done something.
    async fn ask_table(&self, request: TableRequest) -> Result<(), Status> {
        // A server that only lags behind can still be backed up and defragmented.
        let blocks_table = |stall| !matches!(stall, Stall::DiskFull | Stall::Snapshot);
        let outcome = tokio::select! {
            outcome = self.0.driver.ask_table(request) => outcome,
            cause = self.board().stepping_aside(blocks_table) => return Err(errors::stalled(cause)),
        };
        match outcome {
            Some(Ok(())) => Ok(()),
            Some(Err(error)) => Err(errors::no_room_to_defragment(&error)),
            None => Err(errors::stopped(Certainty::Unknown)),
        }
    }

    #[expect(clippy::unnecessary_wraps, reason = "the messages' field is optional")]
    fn header(&self, revision: Revision) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader {
            cluster_id: self.0.cluster.0,
            member_id: self.0.member.0,
            revision: revision.0,
            raft_term: self.board().term(),
        })
    }

    /// A server that was removed does nothing for anybody any more.
    fn check_member(&self) -> Result<(), Status> {
        match self.board().is_removed() {
            true => Err(errors::stopped(Certainty::Failed)),
            false => Ok(()),
        }
    }

    /// Has the cluster do something. `size_bytes` is that of the request as it came.
    async fn propose(
        &self,
        request: Request,
        size_bytes: usize,
        session: Option<SessionOp>,
    ) -> Result<Response, Status> {
        self.check_limits(size_bytes, |ops_max| request.check(ops_max)).await?;
        let by = self.identity(Urgency::Ordinary).await?;
        if by.user.is_empty() {
            let done = self.propose_once(by, request, size_bytes, session).await?;
            return done.map_err(errors::refused);
        }
        let ask = |by| self.propose_once(by, request.clone(), size_bytes, session);
        self.ask_as(by, Urgency::Ordinary, ask).await
    }

    async fn propose_once(
        &self,
        by: Requester,
        request: Request,
        size_bytes: usize,
        session: Option<SessionOp>,
    ) -> Result<Result<Response, RequestError>, Status> {
        self.check_member()?;
        let proposal = self.0.edge.metrics.proposal();
        let (member, incarnation) = (self.0.member, self.0.incarnation);
        let origin = Origin { member, incarnation, ticket: Ticket::ZERO };
        let mut command = Command { session, ..Command::new(origin, 0, request).by(by) };
        match self.send(&mut command, size_bytes).await? {
            Outcome::Done(result) => {
                proposal.done();
                Ok(result)
            }
            Outcome::Failed(failure) => {
                // As in etcd, which refuses it before it is proposed.
                if failure == Failure::NoRoom {
                    proposal.done();
                }
                Err(errors::failed(failure))
            }
            Outcome::Unknown(_) => Err(errors::lost()),
            Outcome::Answered(_)
            | Outcome::Changed(_)
            | Outcome::Lease(_)
            | Outcome::Transferred(_) => {
                unreachable!("a command is answered by the state machine")
            }
        }
    }

    /// Sends a command to the cluster. While that has too much to do, the command waits here:
    /// etcd's clients do not repeat a write that was refused.
    async fn send(&self, command: &mut Command, size_bytes: usize) -> Result<Outcome, Status> {
        let until = Instant::now() + self.0.request_timeout;
        let memory = self.0.driver.request_memory();
        let turn = memory.turn(size_bytes, until).await;
        let _turn = turn.map_err(|_| errors::timed_out(Certainty::Failed))?;
        let mut pause = BUSY_RETRY_INTERVAL;
        loop {
            command.time_ms = self.0.driver.wall_ms();
            let pending = self.0.driver.request(size_bytes, |ticket| {
                command.origin.ticket = ticket;
                ClientRequest::Propose(command.encode())
            });
            let outcome = match pending {
                Ok(pending) => wait(pending, Certainty::Unknown, until).await?.outcome,
                Err(Overloaded) => Outcome::Failed(Failure::Busy),
            };
            let is_busy = matches!(outcome, Outcome::Failed(Failure::Busy));
            if !is_busy || until <= Instant::now() + pause {
                return Ok(outcome);
            }
            // What was refused gave its memory back.
            let Some(_held) = memory.hold(size_bytes) else { return Ok(outcome) };
            tokio::time::sleep(pause).await;
            pause += BUSY_RETRY_INTERVAL;
        }
    }

    /// Asks this server's state machine.
    async fn query(&self, query: Query, linearizable: bool) -> Result<Answer, Status> {
        self.query_as(None, Box::new(query), linearizable).await
    }

    /// Asks this server's state machine for somebody, if it is known who that is.
    async fn query_as(
        &self,
        known: Option<Requester>,
        query: Box<Query>,
        linearizable: bool,
    ) -> Result<Answer, Status> {
        let urgency = urgency_of(&query);
        let by = match known {
            Some(by) => by,
            None => self.identity(urgency).await?,
        };
        if by.user.is_empty() {
            let answer = self.query_once(query, linearizable).await?;
            return answer.map_err(errors::refused);
        }
        let ask = |by| {
            let query = Query::OnBehalfOf { by, query: query.clone() };
            self.query_once(Box::new(query), linearizable)
        };
        self.ask_as(by, urgency, ask).await
    }

    async fn query_once(
        &self,
        query: Box<Query>,
        linearizable: bool,
    ) -> Result<Result<Answer, RequestError>, Status> {
        self.check_member()?;
        let urgency = urgency_of(&query);
        if !is_long(&query) {
            return self.ask_machine(urgency, query, linearizable, self.0.request_timeout).await;
        }
        if linearizable {
            // Who leads must be known in the usual time. What this server has then is new enough.
            let quick = Box::new(cheapest_query());
            self.ask_machine(urgency, quick, true, self.0.request_timeout).await?.ok();
        }
        self.ask_machine(urgency, query, false, READING_TIME_MAX).await
    }

    async fn ask_machine(
        &self,
        urgency: Urgency,
        query: Box<Query>,
        linearizable: bool,
        time_max: Duration,
    ) -> Result<Result<Answer, RequestError>, Status> {
        let size_bytes = query.size_bytes();
        let request = |_| ClientRequest::Query { query, linearizable };
        let pending = self.0.driver.request_of(urgency, size_bytes, request);
        let pending = pending.map_err(|_| errors::failed(Failure::Busy))?;
        match wait(pending, Certainty::Failed, Instant::now() + time_max).await?.outcome {
            Outcome::Answered(result) => Ok(result),
            // A query has no effect, so what became of it matters to nobody.
            Outcome::Failed(failure) | Outcome::Unknown(failure) => Err(errors::failed(failure)),
            Outcome::Done(_)
            | Outcome::Changed(_)
            | Outcome::Lease(_)
            | Outcome::Transferred(_) => {
                unreachable!("a query is not answered like a command")
            }
        }
    }

    /// Waits until this server has applied everything that was acknowledged before.
    async fn barrier(&self) -> Result<(), Status> {
        self.read_state(true).await
    }

    /// Reads keys. Serializable reads wait until this server may answer them.
    fn read_keys(
        &self,
        query: Query,
        linearizable: bool,
    ) -> impl Future<Output = Result<Answer, Status>> {
        self.read_keys_as(None, Box::new(query), linearizable)
    }

    async fn read_keys_as(
        &self,
        known: Option<Requester>,
        query: Box<Query>,
        linearizable: bool,
    ) -> Result<Answer, Status> {
        if !linearizable {
            self.local_reads_open().await?;
        }
        let is_range = matches!(*query, Query::Range(_) | Query::RangePage(_));
        let began = Instant::now();
        let answer = self.query_as(known, query, linearizable).await;
        if is_range {
            self.0.edge.metrics.on_range(began.elapsed(), answer.is_ok());
        }
        answer
    }

    /// Opens serializable reads once this server is up to date: while it replays its log after a
    /// crash, they would show an older state than before. Without a leader for three election
    /// timeouts, it opens them all the same, unless it has joined and would show an empty store.
    pub(crate) async fn open_local_reads(self) {
        let mut stopping = self.0.stopping.clone();
        let time_max = self.0.election_timeout * LEADERLESS_TIMEOUTS;
        let mut catching_up = self.catching_up();
        tokio::select! {
            _ = catching_up.wait_for(|it| *it == CatchingUp::Done) => {}
            () = self.alone_with_state(time_max) => {}
            _ = stopping.wait_for(|stop| *stop) => {}
        }
        self.0.serves_local_reads.send_replace(true);
    }

    /// Returns when no leader has been known for so long, and there is a state to answer from.
    async fn alone_with_state(&self, time_max: Duration) {
        loop {
            self.leaderless(time_max).await;
            if !self.board().awaits_first_state() {
                return;
            }
        }
    }

    /// Waits until serializable reads are answered.
    async fn local_reads_open(&self) -> Result<(), Status> {
        if *self.0.serves_local_reads.borrow() {
            return Ok(());
        }
        let mut open = self.0.serves_local_reads.subscribe();
        let open = tokio::time::timeout(self.0.request_timeout, open.wait_for(|open| *open));
        open.await.map(drop).map_err(|_| errors::timed_out(Certainty::Failed))
    }

    /// Fails if this server has no state of which it could answer anything.
    async fn read_state(&self, linearizable: bool) -> Result<(), Status> {
        Self::as_server(self.query(cheapest_query(), linearizable)).await.map(drop)
    }

    async fn wait(&self, pending: Pending<'_>, certainty: Certainty) -> Result<Reply, Status> {
        wait(pending, certainty, Instant::now() + self.0.request_timeout).await
    }
}

async fn wait(pending: Pending<'_>, certainty: Certainty, until: Instant) -> Result<Reply, Status> {
    match tokio::time::timeout_at(until, pending.reply()).await {
        Ok(Some(reply)) => Ok(reply),
        Ok(None) => Err(errors::stopped(certainty)),
        Err(_) => Err(errors::timed_out(certainty)),
    }
}

/// For whoever only wants to know whether and when a server answers.
fn cheapest_query() -> Query {
    let key = Bytes::from_static(b"\0");
    Query::Range(RangeRequest { key, count_only: true, ..RangeRequest::default() })
}

/// Whether a query may read any number of records, which takes longer the more there are.
fn is_long(query: &Query) -> bool {
    match query {
        Query::Pairs(_) | Query::HashKv { .. } | Query::Hash => true,
        Query::Range(range) | Query::RangePage(range) => is_long_range(range),
        Query::Txn(txn) => {
            txn.success.iter().chain(&txn.failure).any(
                |operation| matches!(operation, RequestOp::Range(range) if is_long_range(range)),
            )
        }
        Query::OnBehalfOf { query, .. } => is_long(query),
        Query::Lease { .. }
        | Query::Leases
        | Query::Metadata { .. }
        | Query::Auth(_)
        | Query::CheckAccess(_) => false,
    }
}

fn is_long_range(range: &RangeRequest) -> bool {
    let is_limited = (1..=KEY_COUNT_QUICK).contains(&range.limit);
    !range.range_end.is_empty() && !is_limited
}

/// Whoever keeps a lease alive, or watches, is first asked whether that may be.
fn urgency_of(query: &Query) -> Urgency {
    match query {
        Query::CheckAccess(_) => Urgency::Urgent,
        Query::OnBehalfOf { query, .. } => urgency_of(query),
        _ => Urgency::Ordinary,
    }
}

//! The services of etcd's gRPC API and of kvraft's extensions, on top of the driver.
//!
//! The replica handles only requests, responses and rejections. Status codes, headers, metadata and
//! timeouts are specific to this protocol.
//!
//! Invariants:
//! - a request without a result reports whether it may have taken effect (see `errors`);
//! - a request is validated before it causes any work for the cluster;
//! - a pending request has a timeout, and frees its slot when its client disconnects.

mod activity;
mod alarms;
mod auth;
mod backup;
mod cluster;
pub(super) mod convert;
mod delegation;
mod deletion_size;
mod election;
mod first_request;
mod gate;
mod kv;
mod large_response;
mod layout;
mod lease;
mod limits;
mod lock;
mod lock_queue;
mod maintenance;
mod membership;
mod metadata;
mod outage;
mod permission;
mod quotas;
mod range_stream;
mod redirect;
mod reply;
mod reserving;
mod root_user;
mod scheduling;
mod session;
mod snapshot;
mod streams;
mod watch;
mod watch_frames;
mod watch_permissions;
mod watch_redirect;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kvraft_base::{ClusterId, MemberId, Revision, Ticket};
use kvraft_kv::{
    Answer, Command, LostRecords, Origin, Query, RangeRequest, Request, RequestError, RequestOp,
    Requester, Response, SessionOp,
};
use kvraft_proto::{
    etcdserverpb::{
        self as pb, auth_server::AuthServer, cluster_server::ClusterServer, kv_server::KvServer,
        lease_server::LeaseServer, maintenance_server::MaintenanceServer,
    },
    kvraft::v1::{
        activity_server::ActivityServer, backup_server::BackupServer, quotas_server::QuotasServer,
        session_server::SessionServer,
    },
    v3electionpb::election_server::ElectionServer,
    v3lockpb::lock_server::LockServer,
};
use kvraft_replica::{
    ClientRequest, Failure, Outcome, Stall,
    policy::{
        WriteAdmission,
        fairness::{Job, key_of_write},
    },
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Status, body::Body, codec::CompressionEncoding, codegen::http::Uri, service::Routes};

pub(crate) use self::{
    first_request::{discard_first_request, wait_for_first_request},
    gate::CallKind,
    large_response::LargeResponse,
    maintenance::{ETCD_CLUSTER_VERSION, ETCD_VERSION},
    membership::Schemes,
    metadata::{client_of, needs_leader, timeout_of, wants_identity},
    permission::required_permission,
    range_stream::RangeParts,
    redirect::RefusedStream,
    snapshot::SnapshotSlots,
};
use self::{
    reply::{expect_reply, outcome_by},
    watch::WatchServer,
};
use crate::{
    api::{
        audit,
        auth::{Passwords, Tokens},
        call_context::CallContext,
        errors::{self, Certainty},
    },
    config::MemberConfig,
    observe::slow_requests::Stage,
    runtime::{
        client_memory::Account,
        driver::{Driver, ServerStatus, TableRequest},
        edge::ServerEdge,
        request_memory::{MESSAGE_SIZE_BYTES_CEILING, Urgency},
        status_cache::StatusCache,
    },
};

/// The state shared by all services.
pub(crate) struct ServiceState {
    pub(crate) driver: Arc<Driver>,
    pub(crate) edge: Arc<ServerEdge>,
    pub(crate) cluster: ClusterId,
    pub(crate) member: MemberId,
    /// Identifies this run of the server. Request ids (`Ticket`) are valid only within one run.
    pub(crate) incarnation: u64,
    /// The longest that a client waits.
    pub(crate) request_timeout: Duration,
    pub(crate) election_timeout: Duration,
    /// The address through which clients reach any ready member.
    pub(crate) load_balancer: Option<String>,
    /// Whether gets enter the log; see [`kvraft_replica::policy::replicated_read`].
    pub(crate) replicates_reads: bool,
    /// Cancelled at shutdown, which ends all streams.
    pub(crate) stopping: CancellationToken,
    /// The members in this server's configuration. They supply the names and addresses that the
    /// replicated membership lacks.
    pub(crate) members: Vec<MemberConfig>,
    pub(crate) schemes: Schemes,
    /// The account for work without a client connection.
    pub(crate) own_account: Arc<Account>,
    pub(crate) snapshot_slots: SnapshotSlots,
    pub(crate) known_queues: lock_queue::SharedQueues,
    pub(crate) passwords: Passwords,
    /// The hash of root's password, if this server has started with it to enable authentication.
    pub(crate) root_hash: Option<Bytes>,
    pub(crate) tokens: Arc<Tokens>,
}

/// All services of one server; cheap to copy.
#[derive(Clone)]
pub(crate) struct Service(pub(super) Arc<ServiceState>);

type GrpcRequest<T> = tonic::Request<T>;
type GrpcResult<T> = Result<tonic::Response<T>, Status>;

/// Maximum size of a lease message, which holds only a few numbers. Lease streams are numerous and
/// long-lived, and each keeps a buffer for its largest decompressed message.
const LEASE_MESSAGE_SIZE_BYTES_MAX: usize = 4 << 10;

/// Timeout for a long read once its read index is known. etcd has no such limit.
const LONG_READ_TIMEOUT: Duration = Duration::from_secs(600);

/// The delay before a write that was rejected as busy is retried. Each retry adds this amount.
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A range over more keys is treated as a long read.
const QUICK_KEY_COUNT_MAX: i64 = 1000;

/// All services, ready to be served.
pub(crate) fn routes(service: &Service) -> Routes {
    let service = Arc::new(service.clone());
    // Give tonic the highest size limit that can be configured. The actual limit is enforced
    // earlier, while the request is being received.
    macro_rules! serve {
        ($server:ident) => {
            $server::from_arc(Arc::clone(&service))
                .max_decoding_message_size(MESSAGE_SIZE_BYTES_CEILING)
                .accept_compressed(CompressionEncoding::Gzip)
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
        .add_service(serve!(QuotasServer))
        .add_service(WatchServer(Service::clone(&service)));
    let reject = |uri: Uri| std::future::ready(unknown_service(uri.path()).into_http::<Body>());
    routes.into_axum_router().fallback(reject).into()
}

/// Builds an error that names the unknown service, because tonic's bare "unimplemented" is easily
/// mistaken for a network or client fault.
fn unknown_service(path: &str) -> Status {
    let (service, method) = path.trim_start_matches('/').split_once('/').unwrap_or((path, ""));
    let name = service.rsplit('.').next().unwrap_or(service);
    let text = format!("kvraft: the {name} service is not served by this version ({method})");
    Status::unimplemented(text)
}

impl Service {
    /// The core's last published status.
    fn published_status(&self) -> ServerStatus {
        self.status_cache().snapshot()
    }

    fn status_cache(&self) -> &StatusCache {
        &self.0.edge.status_cache
    }

    /// Waits until this server's table has completed `request`.
    async fn table_request(&self, request: TableRequest) -> Result<(), Status> {
        // Fail the request if this server stalls, unless the cause is a full disk or a pending
        // snapshot. Those only make it lag behind, so a request that it has admitted can finish.
        let blocks_table = |stall| !matches!(stall, Stall::DiskFull | Stall::Snapshot);
        let outcome = tokio::select! {
            outcome = self.0.driver.request_from_table(request) => outcome,
            cause = self.status_cache().wait_until_stalled(blocks_table) => {
                return Err(errors::stalled(cause));
            }
        };
        match outcome {
            Some(Ok(())) => Ok(()),
            Some(Err(error)) => Err(errors::no_room_to_defragment(&error)),
            None => Err(errors::stopped(Certainty::Unknown)),
        }
    }

    /// Builds a response header, and records its revision for the audit log.
    #[expect(
        clippy::unnecessary_wraps,
        reason = "the `header` field of every response is an `Option`"
    )]
    fn header(&self, revision: Revision) -> Option<pb::ResponseHeader> {
        audit::note(|record| record.revision = revision.0);
        Some(pb::ResponseHeader {
            cluster_id: self.0.cluster.0,
            member_id: self.0.member.0,
            revision: revision.0,
            raft_term: self.status_cache().term(),
        })
    }

    fn current_header(&self) -> Option<pb::ResponseHeader> {
        self.header(Revision(self.published_status().revision))
    }

    /// Rejects all requests on a removed server.
    fn check_member(&self) -> Result<(), Status> {
        match self.status_cache().is_removed() {
            true => Err(errors::stopped(Certainty::Failed)),
            false => Ok(()),
        }
    }

    /// Proposes a command and waits until it is applied. `size_bytes` is the request's encoded
    /// size.
    async fn propose(
        &self,
        request: Request,
        size_bytes: usize,
        session: Option<SessionOp>,
    ) -> Result<Response, Status> {
        self.check_limits(size_bytes, |ops_max| request.check(ops_max)).await?;
        let by = self.identity(Urgency::Ordinary).await?;
        // An anonymous request is never retried with a newer identity, so it needs no copy.
        if by.user.is_empty() {
            let done = self.propose_once(by, request, size_bytes, session).await?;
            return done.map_err(errors::refused);
        }
        CallContext::set_user(&by.user);
        let ask = |by| self.propose_once(by, request.clone(), size_bytes, session);
        self.retry_as(by, Urgency::Ordinary, ask).await
    }

    /// Proposes a request as `by`. The inner error is the state machine's rejection.
    async fn propose_once(
        &self,
        by: Requester,
        request: Request,
        size_bytes: usize,
        session: Option<SessionOp>,
    ) -> Result<Result<Response, RequestError>, Status> {
        self.check_member()?;
        // The write must not queue behind those that wait for a leader.
        if CallContext::redirectable_from().is_some() && self.status_cache().is_cut_off() {
            return Err(errors::failed(Failure::CutOff));
        }
        if self.0.edge.metrics.integrity.needs_lost_record(&request) {
            // Only a client that may read these keys learns that one of them is lost.
            let ranges = LostRecords::ranges_read_by(&request);
            if Box::pin(self.watchable(by, ranges)).await?.contains(&false) {
                return Ok(Err(RequestError::PermissionDenied));
            }
            return Err(errors::failed(Failure::Damaged));
        }
        let proposal = self.0.edge.metrics.proposal();
        let member = self.0.member;
        let incarnation = self.0.incarnation;
        let origin = Origin { member, incarnation, ticket: Ticket::ZERO };
        let mut command = Command { session, ..Command::new(origin, 0, request).by(by) };
        if let Some(log) = &self.0.edge.command_log {
            log.on_command(&command);
        }
        match self.submit_command(&mut command, size_bytes).await? {
            Outcome::Done(result) => {
                proposal.done();
                Ok(result)
            }
            Outcome::Failed(failure) => {
                // A write rejected for lack of space does not count as a failed proposal, because
                // etcd rejects such a write before proposing it.
                if failure == Failure::NoRoom {
                    proposal.done();
                }
                Err(errors::failed(failure))
            }
            Outcome::Unknown(_) => Err(errors::lost()),
            _ => Err(errors::unexpected_reply()),
        }
    }

    /// Submits a command, and retries while the cluster is busy, because etcd's clients do not
    /// retry a rejected write.
    async fn submit_command(
        &self,
        command: &mut Command,
        size_bytes: usize,
    ) -> Result<Outcome, Status> {
        let governor = self.0.edge.memory.governor();
        if let Some(deletion) = governor.deletion_to_limit(&command.request) {
            let bytes_max = Box::pin(self.deletion_bytes_max(deletion, &command.user)).await?;
            command.deletion_bytes_max = bytes_max;
        }
        // Under memory pressure, the write waits here, and is charged to the request queue
        // meanwhile.
        if governor.admit_write(&command.request, Duration::ZERO) != WriteAdmission::Propose {
            let held = self.0.driver.request_memory().hold(size_bytes);
            if held.is_none() || !Box::pin(self.0.edge.memory.admit_write(&command.request)).await {
                return Ok(Outcome::Failed(Failure::Busy));
            }
        }
        let until = Instant::now() + self.0.request_timeout;
        let job = Job::of_write(&command.request, size_bytes);
        let key = key_of_write(&command.request);
        // Stop waiting in the scheduler's queue when a quarter of the timeout is left, because a
        // write that starts just before its timeout would end with an unknown outcome.
        let start_by = until - self.0.request_timeout / 4;
        let slot = self.schedule(job, key, Stage::Replicate, start_by).await?;
        let memory = self.0.driver.request_memory();
        let turn = memory.wait_for_write_turn(size_bytes, until).await;
        let _turn = turn.map_err(|_| errors::timed_out(Certainty::Failed))?;
        let mut pause = BUSY_RETRY_INTERVAL;
        loop {
            let pending =
                self.0.driver.request_or_wait(Urgency::Ordinary, start_by, size_bytes, |ticket| {
                    command.time_ms = crate::os::wall_ms();
                    command.origin.ticket = ticket;
                    ClientRequest::Propose(command.encode())
                });
            let pending = pending.await;
            let outcome = outcome_by(until, pending, Certainty::Unknown).await?;
            let is_busy = matches!(outcome, Outcome::Failed(Failure::Busy));
            if !is_busy || until <= Instant::now() + pause {
                slot.finish(&outcome);
                return Ok(outcome);
            }
            // The rejected attempt released its memory, so reserve it again.
            let Some(_held) = memory.hold(size_bytes) else { return Ok(outcome) };
            tokio::time::sleep(pause).await;
            pause += BUSY_RETRY_INTERVAL;
        }
    }

    /// Queries this server's state machine.
    async fn query(&self, query: Query, linearizable: bool) -> Result<Answer, Status> {
        self.query_as(None, Box::new(query), linearizable).await
    }

    /// Queries this server's state machine as the user `known`, or as the current caller if `known`
    /// is `None`.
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
        CallContext::set_user(&by.user);
        let ask = |by| {
            let query = Query::OnBehalfOf { by, query: query.clone() };
            self.query_once(Box::new(query), linearizable)
        };
        self.retry_as(by, urgency, ask).await
    }

    /// Runs a query with a timeout that suits its size. The inner error is the state machine's
    /// rejection.
    async fn query_once(
        &self,
        query: Box<Query>,
        linearizable: bool,
    ) -> Result<Result<Answer, RequestError>, Status> {
        self.check_member()?;
        let urgency = urgency_of(&query);
        if !is_long(&query) {
            return self.schedule_query(urgency, query, linearizable, self.0.request_timeout).await;
        }
        if linearizable {
            // First do a minimal linearizable read, with the normal timeout. The local state is
            // then recent enough to serve the long read.
            let quick = Box::new(cheapest_query());
            self.submit_query(urgency, quick, true, self.0.request_timeout).await?.ok();
        }
        self.schedule_query(urgency, query, false, LONG_READ_TIMEOUT).await
    }

    /// Waits until this server has applied every write that was acknowledged before this call.
    async fn barrier(&self) -> Result<(), Status> {
        self.read_state(true).await
    }

    /// Reads keys, and records the duration of a range.
    async fn read_keys_as(
        &self,
        known: Option<Requester>,
        query: Box<Query>,
        linearizable: bool,
    ) -> Result<Answer, Status> {
        let is_range = matches!(*query, Query::Range(_) | Query::RangePage(_));
        let began = Instant::now();
        let answer = self.query_as(known, query, linearizable).await;
        if is_range {
            self.0.edge.metrics.on_range(began.elapsed(), answer.is_ok());
        }
        answer
    }

    /// Performs a minimal read, which fails if this server has no usable state.
    pub(super) async fn read_state(&self, linearizable: bool) -> Result<(), Status> {
        Self::as_server(self.query(cheapest_query(), linearizable)).await.map(drop)
    }
}

/// A query that does almost no work. It checks that a server can serve reads, or waits until it
/// can.
fn cheapest_query() -> Query {
    let key = Bytes::from_static(b"\0");
    Query::Range(RangeRequest { key, count_only: true, ..RangeRequest::default() })
}

/// Whether a query may read an unbounded number of records.
fn is_long(query: &Query) -> bool {
    match query {
        Query::Pairs(_) | Query::KeysSize(_) | Query::HashKv { .. } | Query::Hash => true,
        Query::Range(range) | Query::RangePage(range) => is_long_range(range),
        Query::Txn(txn) => {
            txn.success.iter().chain(&txn.failure).any(
                |operation| matches!(operation, RequestOp::Range(range) if is_long_range(range)),
            )
        }
        Query::OnBehalfOf { query, .. } => is_long(query),
        Query::Lease { .. }
        | Query::Leases
        | Query::Quotas
        | Query::Metadata { .. }
        | Query::Auth(_)
        | Query::CheckAccess(_) => false,
    }
}

fn is_long_range(range: &RangeRequest) -> bool {
    let is_limited = (1..=QUICK_KEY_COUNT_MAX).contains(&range.limit);
    !range.range_end.is_empty() && !is_limited
}

/// Access checks are urgent, because keep-alives and watches wait for them.
fn urgency_of(query: &Query) -> Urgency {
    match query {
        Query::CheckAccess(_) => Urgency::Urgent,
        Query::OnBehalfOf { query, .. } => urgency_of(query),
        _ => Urgency::Ordinary,
    }
}

//! Simulated clients: the production [`Session`], driven by a workload over the simulated network.
//!
//! Each client is either pinned to one server or fails over between servers. It may use sequence
//! numbers for its writes, and runs its planned operations one at a time. As in the real client,
//! the session decides whether, where, when and with which sequence number to retry. All requests
//! and responses are recorded in the history.

use std::{
    collections::{BTreeSet, VecDeque},
    fmt,
    time::Duration,
};

use kvraft_base::{ClientId, Index, Instant, MemberId, Prng};
use kvraft_history::{Action, History, OpName, Outcome, Place, Role, Seen};
use kvraft_kv::{Code, Response};
use kvraft_replica::{Failure as ReplicaFailure, Outcome as ReplicaOutcome, Reply};
use kvraft_session::{
    Config, Ending, EndpointId, Failure, Kind, Mode, Next, Operation as SessionOperation,
    RetryPolicy, Session, SessionOp,
};

use super::operations::{
    Memory, WorkloadRequest, seen_of_answer, seen_of_refused, seen_of_response,
};
use crate::{
    plan::{ClientPlan, Intent, PAUSE_MIN, PlannedOperation},
    wording::plain,
};

#[derive(Clone, Debug)]
pub(super) struct Attempt {
    pub(super) client: u64,
    pub(super) number: u64,
    pub(super) name: OpName,
    pub(super) server: MemberId,
    pub(super) request: WorkloadRequest,
    pub(super) session_op: Option<SessionOp>,
    /// The time at which the client abandons the attempt.
    pub(super) deadline: Instant,
}

#[derive(Clone, Debug)]
pub(super) enum AttemptResult {
    /// The server has answered.
    Reply(Reply),
    /// There was no connection: nothing was sent.
    NotConnected,
    /// The connection broke after the request was sent, or the attempt timed out.
    NoAnswer,
}

/// The client's next step after a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The result arrived too late: the client no longer waits for that attempt.
    Stale,
    /// The client retries, no earlier than this time.
    Retry(Instant),
    /// The operation has ended.
    Ended,
}

#[derive(Debug)]
struct Current {
    name: OpName,
    request: WorkloadRequest,
    operation: SessionOperation,
    /// The number and endpoint of the attempt in flight.
    waiting: Option<(u64, EndpointId)>,
}

#[derive(Debug)]
pub(super) struct Client {
    id: u64,
    home: EndpointId,
    /// The server behind each entry of the client's endpoint list. The length is fixed, but an
    /// entry may resolve to another server later, like a DNS name.
    places: Vec<MemberId>,
    /// The remaining operations.
    operations: VecDeque<PlannedOperation>,
    /// The operations that run only after the fault phase.
    reserve: VecDeque<PlannedOperation>,
    /// The TTL of the client's session. Set only if its writes must be applied exactly once.
    session_ttl_ms: Option<u64>,
    session: Session,
    memory: Memory,
    op_count: u64,
    attempt_next: u64,
    current: Option<Current>,
    /// The configuration for new sessions.
    config: Config,
    /// The client's process is idle until this time.
    idle_until: Instant,
}

impl Client {
    /// Creates a client of a cluster whose initial servers are 1 to `servers`. `seed` seeds the
    /// retry backoff. Fails if the plan is invalid.
    pub(super) fn new(plan: &ClientPlan, servers: u64, seed: u64) -> Result<Self, String> {
        let wrong = |reason: &dyn fmt::Display| format!("client {}: {reason}", plan.id);
        let home = plan.home.0.checked_sub(1).and_then(|place| usize::try_from(place).ok());
        let home = EndpointId(
            home.ok_or_else(|| wrong(&"`home` must be a server id, which is at least 1"))?,
        );
        if servers < plan.home.0 {
            return Err(wrong(&format!("server {} is not an initial member", plan.home)));
        }
        let config = Config {
            endpoint_count: usize::try_from(servers).expect("at most seven servers"),
            mode: if plan.is_pinned { Mode::Pinned(home) } else { Mode::Roaming },
            retry: RetryPolicy {
                pause_min: PAUSE_MIN,
                pause_max: plan.pause_max,
                attempt_timeout: plan.attempt_timeout,
            },
            operation_timeout: plan.operation_timeout,
        };
        let mut session = Session::new(config.clone(), seed).map_err(|error| wrong(&error))?;
        session.prefer(home);
        let (reserve, operations) =
            plan.operations.iter().cloned().partition(|operation| operation.is_reserve);
        let ttl_ms = |ttl: Duration| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        Ok(Self {
            id: plan.id,
            home,
            places: (1..=servers).map(MemberId).collect(),
            operations,
            reserve,
            session_ttl_ms: plan.session.map(ttl_ms),
            session,
            memory: Memory::default(),
            op_count: 0,
            attempt_next: 1,
            current: None,
            config,
            idle_until: Instant::ZERO,
        })
    }

    pub(super) fn is_done(&self) -> bool {
        self.operations.is_empty() && self.current.is_none()
    }

    /// How long the client waits for one response. Without a session, a write is not retried, so
    /// its only attempt gets the whole operation timeout.
    pub(super) fn timeout(&self) -> Duration {
        let Config { retry, operation_timeout, .. } = &self.config;
        if self.session_ttl_ms.is_some() { retry.attempt_timeout } else { *operation_timeout }
    }

    pub(super) fn operation_timeout(&self) -> Duration {
        self.config.operation_timeout
    }

    /// The total of the planned pauses before the remaining operations.
    pub(super) fn pauses_left(&self) -> Duration {
        self.operations.iter().map(|operation| operation.after).sum()
    }

    pub(super) fn has_reserve(&self) -> bool {
        !self.reserve.is_empty()
    }

    pub(super) fn unstarted_count(&self) -> usize {
        self.operations.len() + self.reserve.len()
    }

    /// The number of remaining operations, including the current one.
    pub(super) fn left(&self) -> usize {
        self.operations.len() + usize::from(self.current.is_some())
    }

    /// The server to which the client is pinned, if any.
    pub(super) fn pinned_to(&self) -> Option<MemberId> {
        matches!(self.config.mode, Mode::Pinned(_)).then(|| self.places[self.home.0])
    }

    /// Whether every server that the client may contact is in `servers`.
    pub(super) fn contacts_only(&self, servers: &BTreeSet<MemberId>) -> bool {
        match self.pinned_to() {
            Some(home) => servers.contains(&home),
            None => self.places.iter().all(|place| servers.contains(place)),
        }
    }

    /// Updates the client's endpoints after a membership change. An endpoint is pointed at a random
    /// member if its server has left the cluster, and sometimes even if it has not.
    pub(super) fn repoint(&mut self, members: &[MemberId], prng: &mut Prng) {
        for place in &mut self.places {
            if (!members.contains(place) || prng.chance(1, 4))
                && let Some(other) = prng.pick(members)
            {
                *place = *other;
            }
        }
    }

    pub(super) fn only_reads(&self) -> bool {
        let mut left = self.operations.iter().chain(&self.reserve);
        left.all(|operation| matches!(operation.intent, Intent::One(Action::Range { .. })))
    }

    /// Points the client's home endpoint at this server.
    pub(super) fn redirect_to(&mut self, server: MemberId) {
        self.places[self.home.0] = server;
    }

    /// Queues the operations that run only after the fault phase. If the client had finished,
    /// returns the delay after which it must be woken.
    pub(super) fn grant(&mut self) -> Option<Duration> {
        let was_done = self.is_done();
        self.operations.append(&mut self.reserve);
        was_done.then(|| self.pause())
    }

    /// The delay between the end of the last operation and the start of the next.
    pub(super) fn pause(&self) -> Duration {
        self.operations.front().map_or(Duration::ZERO, |operation| operation.after)
    }

    pub(super) fn idle_until(&self) -> Instant {
        self.idle_until
    }

    /// Pauses the client's process until the given time. Incoming messages are delayed until then.
    pub(super) fn pause_until(&mut self, until: Instant) {
        self.idle_until = self.idle_until.max(until);
    }

    /// Crashes the client's process, which loses its session, its observations and the outcome of
    /// its pending operation. A new process continues with the remaining operations.
    pub(super) fn crash(&mut self, now: Instant, seed: u64, history: &mut History) {
        if let Some(Current { name, request: WorkloadRequest::Do(_), .. }) = self.current.take() {
            history.complete(now, name, Outcome::Unknown("the client crashed".to_owned()));
        }
        let session = Session::new(self.config.clone(), seed);
        self.session = session.expect("`new` has validated the configuration");
        self.session.prefer(self.home);
        self.memory = Memory::default();
    }

    pub(super) fn describe(&self) -> String {
        let Self { id, home, operations, current, .. } = self;
        let server = self.places[home.0];
        format!(
            "client {id} of server {server}: {} operations left, current: {}",
            operations.len(),
            plain(&current)
        )
    }

    /// Starts or retries an operation. Returns `None` if there is nothing to do now.
    pub(super) fn wake(&mut self, now: Instant, history: &mut History) -> Option<Attempt> {
        if self.pending_attempt().is_some() {
            return None;
        }
        if self.current.is_none() {
            self.begin(now, history)?;
        }
        let current = self.current.as_mut().expect("an operation was started above");
        let attempt = self.session.attempt(now, &current.operation);
        let attempt = attempt.expect("the session outlives its only operation");
        let number = self.attempt_next;
        self.attempt_next += 1;
        current.waiting = Some((number, attempt.endpoint));
        Some(Attempt {
            client: self.id,
            number,
            name: current.name,
            server: self.places[attempt.endpoint.0],
            request: current.request.clone(),
            session_op: attempt.session_op,
            deadline: attempt.deadline,
        })
    }

    fn begin(&mut self, now: Instant, history: &mut History) -> Option<()> {
        let needs_session = self.session.client().is_none() && !self.operations.is_empty();
        let request = match self.session_ttl_ms {
            Some(ttl_ms) if needs_session => WorkloadRequest::OpenSession { ttl_ms },
            _ => WorkloadRequest::Do(self.memory.resolve(&self.operations.pop_front()?.intent)),
        };
        self.op_count += 1;
        let name = OpName { client: self.id, op: self.op_count };
        let kind = match &request {
            WorkloadRequest::OpenSession { .. } => Kind::Repeatable,
            WorkloadRequest::Do(operation) => {
                history.invoke(now, name, operation.clone());
                if operation.may_write() { Kind::Mutation } else { Kind::Repeatable }
            }
        };
        let operation = self.session.begin(now, kind);
        self.current = Some(Current { name, request, operation, waiting: None });
        Some(())
    }

    /// The number of the attempt in flight.
    pub(super) fn pending_attempt(&self) -> Option<u64> {
        let waiting = self.current.as_ref()?.waiting;
        waiting.map(|(number, ..)| number)
    }

    pub(super) fn waits_for(&self, number: u64) -> bool {
        self.pending_attempt() == Some(number)
    }

    /// Handles the response to an attempt, or its absence.
    pub(super) fn on_result(
        &mut self,
        now: Instant,
        number: u64,
        result: &AttemptResult,
        history: &mut History,
    ) -> Step {
        if !self.waits_for(number) {
            return Step::Stale;
        }
        let mut current = self.current.take().expect("an attempt is in flight");
        let (_, endpoint) = current.waiting.take().expect("an attempt is in flight");
        let (failure, words) = match classify(result) {
            Verdict::Opened(session) => {
                self.session.succeed(current.operation);
                self.session.attach(session);
                return Step::Ended;
            }
            Verdict::Seen { seen, index } => {
                self.session.succeed(current.operation);
                self.memory.learn(&seen);
                if matches!(&current.request, WorkloadRequest::Do(it) if !it.may_write()) {
                    let place = Place { order: index.0, role: Role::Looked };
                    history.place(now, current.name, place);
                }
                history.complete(now, current.name, Outcome::Ok(seen));
                return Step::Ended;
            }
            Verdict::Failure(failure, words) => (failure, words),
        };
        match self.session.fail(now, &mut current.operation, endpoint, failure) {
            Next::Retry { at } => {
                self.current = Some(current);
                Step::Retry(at)
            }
            Next::End(ending) => {
                if let WorkloadRequest::Do(_) = current.request {
                    history.complete(now, current.name, outcome_of(ending, words));
                } else if ending == Ending::Refused {
                    // The user may not open a session, so the operation that needs it is skipped.
                    self.operations.pop_front();
                }
                Step::Ended
            }
        }
    }
}

enum Verdict {
    Opened(ClientId),
    Seen { seen: Seen, index: Index },
    Failure(Failure, String),
}

/// Classifies a result as a real server's API layer and the real client together would.
fn classify(result: &AttemptResult) -> Verdict {
    let failed = |failure, text: &str| Verdict::Failure(failure, text.to_owned());
    let reply = match result {
        AttemptResult::Reply(reply) => reply,
        AttemptResult::NotConnected => return failed(Failure::NotSent, "no connection"),
        AttemptResult::NoAnswer => return failed(Failure::Unknown, "no answer"),
    };
    let index = reply.index;
    let seen = |seen: Option<Seen>| {
        let seen = seen
            .unwrap_or_else(|| unreachable!("unexpected reply to a request: {}", plain(&reply)));
        Verdict::Seen { seen, index }
    };
    match &reply.outcome {
        ReplicaOutcome::Done(Ok(Response::SessionOpened { client, .. })) => {
            Verdict::Opened(*client)
        }
        ReplicaOutcome::Done(Ok(response)) => seen(seen_of_response(response)),
        ReplicaOutcome::Answered(Ok(answer)) => seen(seen_of_answer(answer)),
        ReplicaOutcome::Done(Err(refused)) | ReplicaOutcome::Answered(Err(refused)) => {
            match seen_of_refused(refused) {
                Some(seen) => Verdict::Seen { seen, index },
                None => {
                    let code = refused.code();
                    let text = refused.to_string();
                    let failure = match code {
                        Code::ResourceExhausted => Failure::of_unapplied(code as u32, &text),
                        _ => Failure::of_answer(code as u32, &text),
                    };
                    Verdict::Failure(failure, text)
                }
            }
        }
        ReplicaOutcome::Failed(ReplicaFailure::TooLarge) => {
            Verdict::Failure(Failure::Refused, ReplicaFailure::TooLarge.to_string())
        }
        ReplicaOutcome::Changed(_) | ReplicaOutcome::Lease(_) | ReplicaOutcome::Transferred(_) => {
            unreachable!("unexpected reply to a workload request: {}", plain(&reply))
        }
        // The request had no effect. A real server indicates this alongside the error status, so
        // the client treats the request as not sent. Unlike the library, it also retries on a full
        // disk, so that a cluster that stays full fails the progress check.
        ReplicaOutcome::Failed(failure) => Verdict::Failure(Failure::NotSent, failure.to_string()),
        ReplicaOutcome::Unknown(failure) => Verdict::Failure(Failure::Unknown, failure.to_string()),
    }
}

fn outcome_of(ending: Ending, words: String) -> Outcome {
    match ending {
        Ending::NotDone | Ending::Refused | Ending::SessionLost => Outcome::Failed(words),
        Ending::Unknown => Outcome::Unknown(words),
    }
}

//! Simulated operators, which perform the plan's membership changes as a person with the CLI would.
//! They send a request, wait, retry after a rejection or an unknown outcome, set up new servers,
//! and shut down some of the removed ones.
//!
//! Invariants:
//! - every request and response is recorded and checked against the logs;
//! - no request can leave a configuration without a quorum of healthy servers, in whatever order
//!   the pending requests take effect;
//! - no member id is assigned twice.

use std::{collections::VecDeque, fmt, time::Duration};

use kvraft_base::{MemberId, MemberInfo, Members, Prng};
use kvraft_raft::{Change, ChangeError, Refusal};
use kvraft_replica::{ClientRequest, NodeIn, Outcome, Reply};

use crate::{
    checks::change_requests::ChangeRequests,
    workloads::clients::client::AttemptResult,
    world::{
        Event, LANE_DELAY, NOTICE_MAX, World,
        server::{LaneIn, Waiter},
    },
};
use crate::{
    network::Endpoint,
    plan::{MemberChange, MemberChoice},
};

/// The first network endpoint of operators, above all client ids.
const ENDPOINT_FIRST: u64 = 1_000;

/// An operator abandons a task after this many requests.
const TRY_COUNT_MAX: u32 = 12;

const NO_SUCH_VOTER: &str = "had no effect: no voter matches";
const UNSAFE_CHANGE: &str = "was abandoned: the change could leave the cluster without a quorum";

#[derive(Clone, Debug)]
pub(crate) enum Task {
    Change(Vec<MemberChange>),
    Replace(MemberChoice),
    Transfer(Option<MemberChoice>),
}

#[derive(Clone, Debug)]
pub(crate) enum OperatorCommand {
    Change(Vec<Change>),
    Transfer(Option<MemberId>),
}

/// Uses the plan syntax, with the chosen member ids.
impl fmt::Display for OperatorCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let changes = match self {
            Self::Transfer(None) => return f.write_str("transfer any"),
            Self::Transfer(Some(to)) => return write!(f, "transfer {to}"),
            Self::Change(changes) => changes,
        };
        let word = |change: &Change| match change {
            Change::AddVoter { id, .. } => format!("add-voter:{id}"),
            Change::AddLearner { id, .. } => format!("add-learner:{id}"),
            Change::Remove { id } => format!("remove:{id}"),
            Change::Promote { id } => format!("promote:{id}"),
            Change::Demote { id } => format!("demote:{id}"),
            Change::Update { id, .. } => format!("update:{id}"),
        };
        write!(f, "change {}", changes.iter().map(word).collect::<Vec<_>>().join(","))
    }
}

#[derive(Debug)]
struct Current {
    /// Index of the task among the plan's faults.
    item: usize,
    task: Task,
    /// The request for this task, once it is determined.
    command: Option<OperatorCommand>,
    try_count: u32,
    /// The sequence number of this operator's pending request.
    waits_for: Option<u64>,
    /// Whether an earlier attempt may have taken effect.
    maybe_done: bool,
    /// The latest rejection by a server.
    refusal: Option<Refusal>,
}

#[derive(Debug)]
struct Operator {
    id: u64,
    prng: Prng,
    waiting: VecDeque<(usize, Task)>,
    current: Option<Current>,
    request_count: u64,
}

/// An operator's request in flight: the operator, the request's sequence number and, for a
/// membership change, its index in `ChangeRequests`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OperatorRequest {
    pub(crate) operator: usize,
    number: u64,
    change_request: Option<usize>,
}

impl Operator {
    fn new(id: u64, prng: &Prng) -> Self {
        let prng = prng.fork(&format!("operator {id}"));
        Self { id, prng, waiting: VecDeque::new(), current: None, request_count: 0 }
    }

    fn endpoint(&self) -> Endpoint {
        Endpoint::Client(ENDPOINT_FIRST + self.id)
    }

    /// Returns the current task, starting the next one if idle.
    fn current_task(&mut self) -> Option<&mut Current> {
        if self.current.is_none() {
            let (item, task) = self.waiting.pop_front()?;
            let (command, waits_for, refusal) = (None, None, None);
            self.current = Some(Current {
                item,
                task,
                command,
                try_count: 0,
                waits_for,
                maybe_done: false,
                refusal,
            });
        }
        self.current.as_mut()
    }

    /// Whether an earlier attempt had an unknown outcome, and `known` shows that the requested
    /// changes are already in effect.
    fn is_fulfilled(&self, known: &Members) -> bool {
        let Some(current) = &self.current else { return false };
        let Some(OperatorCommand::Change(changes)) = &current.command else { return false };
        current.maybe_done
            && changes.iter().all(|change| match change {
                Change::AddVoter { id, .. } | Change::AddLearner { id, .. } => known.contains(*id),
                Change::Remove { id } => !known.contains(*id),
                Change::Promote { id } => known.voters().contains(id),
                Change::Demote { id } => known.learner(*id).is_some(),
                Change::Update { .. } => true,
            })
    }
}

/// All operators and their shared state.
#[derive(Debug)]
pub(crate) struct Operators {
    all: Vec<Operator>,
    /// All membership change requests.
    pub(crate) change_requests: ChangeRequests,
    /// The highest member id assigned so far.
    id_max_assigned: MemberId,
    /// The random generator for the effects of a membership change: client redirects and restarts
    /// of removed servers.
    pub(crate) prng: Prng,
}

impl Operators {
    pub(crate) fn new(count: u64, prng: &Prng) -> Self {
        Self {
            all: (0..count).map(|id| Operator::new(id, prng)).collect(),
            change_requests: ChangeRequests::default(),
            id_max_assigned: MemberId::ZERO,
            prng: prng.fork("members"),
        }
    }

    /// Indexes of the plan's faults whose tasks are queued or in progress.
    pub(crate) fn unfinished_items(&self) -> Vec<usize> {
        let current = self.all.iter().filter_map(|it| Some(it.current.as_ref()?.item));
        let queued = self.all.iter().flat_map(|it| it.waiting.iter().map(|(item, _)| *item));
        current.chain(queued).collect()
    }

    /// Cancels all tasks. Operators still receive the responses to their last requests.
    pub(crate) fn dismiss(&mut self) {
        for operator in &mut self.all {
            operator.waiting.clear();
            operator.current = None;
        }
    }

    pub(crate) fn set_up_delay(&mut self) -> Duration {
        self.all[0].prng.duration(PAUSE_MIN, PAUSE_MAX * 2)
    }

    fn changes_of(
        &mut self,
        planned: &[MemberChange],
        known: &Members,
        leader: Option<MemberId>,
    ) -> Vec<Change> {
        let mut changes: Vec<Change> = Vec::new();
        for change in planned {
            let named: Vec<MemberId> = changes.iter().map(Change::id).collect();
            let free = |ids: Vec<MemberId>| -> Vec<MemberId> {
                ids.into_iter().filter(|id| !named.contains(id)).collect()
            };
            let learners = known.learners().iter().map(|learner| learner.id);
            let change = match change {
                MemberChange::AddVoter => {
                    let (id, info) = self.new_member(known);
                    Some(Change::AddVoter { id, info })
                }
                MemberChange::AddLearner { promote } => {
                    let (id, info) = self.new_member(known);
                    Some(Change::AddLearner { id, info, promote: *promote })
                }
                MemberChange::Remove(whom) => whom
                    .choose(&free(known.ids().into_iter().collect()), leader)
                    .map(|id| Change::Remove { id }),
                MemberChange::Promote(whom) => {
                    whom.choose(&free(learners.collect()), leader).map(|id| Change::Promote { id })
                }
                MemberChange::Demote(whom) => whom
                    .choose(&free(known.voters().to_vec()), leader)
                    .map(|id| Change::Demote { id }),
            };
            changes.extend(change);
        }
        changes
    }

    /// Assigns the next unused member id, and a name.
    fn new_member(&mut self, known: &Members) -> (MemberId, MemberInfo) {
        self.id_max_assigned = self.id_max_assigned.max(known.id_max()).next();
        let name = format!("server {}", self.id_max_assigned);
        (self.id_max_assigned, MemberInfo { name, ..MemberInfo::default() })
    }
}

impl World {
    /// Assigns a task from the plan to an operator, round-robin.
    pub(crate) fn on_operator_task(&mut self, item: usize, task: Task) {
        let operator = item % self.operators.all.len();
        self.operators.all[operator].waiting.push_back((item, task));
        self.after(Duration::ZERO, Event::OperatorWake { operator });
    }

    pub(crate) fn on_operator_wake(&mut self, operator: usize) {
        let leader = self.leader();
        let in_use = self.servers_in_use();
        let it = &mut self.operators.all[operator];
        let Some(current) = it.current_task() else { return };
        if current.waits_for.is_some() {
            return;
        }
        current.try_count += 1;
        if current.try_count > TRY_COUNT_MAX {
            let last = current.refusal.as_ref().map(|refusal| format!(": {refusal}"));
            let note =
                format!("was abandoned after {TRY_COUNT_MAX} attempts{}", last.unwrap_or_default());
            self.note_task(operator, note);
            return self.end_task(operator);
        }
        // Prefer the leader, which rejects fewer requests.
        let asked =
            leader.filter(|_| it.prng.chance(2, 3)).or_else(|| it.prng.pick(&in_use).copied());
        let known = asked.and_then(|id| self.servers[&id].members.clone());
        let (Some(server), Some(known)) = (asked, known) else { return self.wake_later(operator) };
        if it.is_fulfilled(&known) {
            return self.end_task(operator);
        }
        match self.prepare_command(operator, &known, leader) {
            Ok(command) => self.send_request(operator, server, command),
            Err(note) => {
                self.note_task(operator, note);
                self.end_task(operator);
            }
        }
    }

    /// Reports that the operator's current task is not carried out as the plan describes it.
    fn note_task(&mut self, operator: usize, note: impl Into<String>) {
        let current = self.operators.all[operator].current.as_ref().expect("a task is in progress");
        self.plan_notes.add(current.item, note);
    }

    fn send_request(&mut self, operator: usize, server: MemberId, command: OperatorCommand) {
        let change_request = match &command {
            OperatorCommand::Change(changes) => {
                Some(self.operators.change_requests.on_sent(changes))
            }
            OperatorCommand::Transfer(_) => None,
        };
        let it = &mut self.operators.all[operator];
        it.request_count += 1;
        let request = OperatorRequest { operator, number: it.request_count, change_request };
        let current = it.current.as_mut().expect("a task is in progress");
        (current.waits_for, current.command) = (Some(request.number), Some(command.clone()));
        let from = it.endpoint();
        let timeout = self.config.election_timeout * 2 + TIMEOUT_EXTRA;
        for at in self.send(from, Endpoint::Server(server)) {
            let command = command.clone();
            self.heap.push(at, Event::OperatorRequest { request, server, command });
        }
        self.after(timeout, Event::OperatorResponse { request, result: AttemptResult::NoAnswer });
    }

    pub(crate) fn on_operator_request(
        &mut self,
        request: OperatorRequest,
        id: MemberId,
        command: OperatorCommand,
    ) {
        let from = self.operators.all[request.operator].endpoint();
        if !self.network.is_open(from, Endpoint::Server(id)) {
            return;
        }
        let is_rejected =
            matches!(&command, OperatorCommand::Change(it) if self.rejects_changes(id, it));
        if is_rejected || !self.servers[&id].is_up() {
            let result = AttemptResult::NotConnected;
            self.after(NOTICE_MAX, Event::OperatorResponse { request, result });
            return;
        }
        self.trace.record(self.now, Some(from), "operator", id.0, || command.to_string());
        self.record_world("Operator", format_args!("asks server{id}: {command}"));
        let server = self.server(id);
        let (incarnation, ticket) = (server.incarnation, server.ticket(Waiter::Operator(request)));
        self.schedule_edge_timeout(id, incarnation, ticket);
        let request = match command {
            OperatorCommand::Change(changes) => ClientRequest::ChangeMembers(changes),
            OperatorCommand::Transfer(to) => ClientRequest::Transfer { to },
        };
        self.deliver_to(id, LANE_DELAY, LaneIn::Node(NodeIn::Client { ticket, request }));
    }

    pub(crate) fn answer_operator(&mut self, id: MemberId, request: OperatorRequest, reply: Reply) {
        let digest = reply.ticket.0;
        self.trace_server(id, "reply", digest, || format!("{:?}", reply.outcome));
        let to = self.operators.all[request.operator].endpoint();
        for at in self.send(Endpoint::Server(id), to) {
            let result = AttemptResult::Reply(reply.clone());
            self.heap.push(at, Event::OperatorResponse { request, result });
        }
    }

    pub(crate) fn on_operator_response(
        &mut self,
        request: OperatorRequest,
        result: &AttemptResult,
    ) {
        if let Some(change_request) = request.change_request {
            self.note_answer(change_request, result);
        }
        let operator = request.operator;
        let it = &mut self.operators.all[operator];
        let Some(current) = &mut it.current else { return };
        if current.waits_for != Some(request.number) {
            return;
        }
        current.waits_for = None;
        current.refusal = refusal_of(result);
        match next_step(result) {
            NextStep::End => {
                if let Some(refusal) = current.refusal.take() {
                    self.note_task(operator, format!("was rejected: {refusal}"));
                }
                self.end_task(operator);
            }
            NextStep::Unknown => {
                current.maybe_done = true;
                self.sometimes.change_unknown += u64::from(request.change_request.is_some());
                self.wake_later(operator);
            }
            NextStep::Retry => self.wake_later(operator),
            // The member id is in use, possibly because an earlier attempt of this request
            // succeeded. Retry unchanged, since the next server may show the change.
            NextStep::Rebuild if current.maybe_done && current.try_count < TRY_COUNT_MAX / 2 => {
                self.wake_later(operator);
            }
            NextStep::Rebuild => {
                current.command = None;
                self.wake_later(operator);
            }
        }
    }

    /// Checks a response against the logs.
    fn note_answer(&mut self, change_request: usize, result: &AttemptResult) {
        let result = match result {
            AttemptResult::NoAnswer => return,
            AttemptResult::NotConnected => {
                self.operators.change_requests.on_refused(change_request)
            }
            AttemptResult::Reply(reply) => match &reply.outcome {
                Outcome::Changed(Ok(membership)) => {
                    self.sometimes.change_done += 1;
                    self.operators.change_requests.on_done(change_request, membership);
                    return;
                }
                Outcome::Changed(Err(_)) | Outcome::Failed(_) => {
                    self.sometimes.change_refused += 1;
                    self.operators.change_requests.on_refused(change_request)
                }
                _ => return,
            },
        };
        self.checks.report(result);
    }

    fn wake_later(&mut self, operator: usize) {
        let pause = self.operators.all[operator].prng.duration(PAUSE_MIN, PAUSE_MAX);
        self.after(pause, Event::OperatorWake { operator });
    }

    /// Ends the task, whether or not it succeeded.
    fn end_task(&mut self, operator: usize) {
        let it = &mut self.operators.all[operator];
        if let Some(Current { command: Some(OperatorCommand::Change(changes)), .. }) =
            it.current.take()
        {
            let removed = changes.iter().filter_map(|change| match change {
                Change::Remove { id } => Some(*id),
                _ => None,
            });
            // Shut down one in three removed servers. The others keep running, and may detect their
            // removal themselves.
            let retired: Vec<_> = removed.filter(|_| it.prng.chance(1, 3)).collect();
            let delays: Vec<_> =
                retired.iter().map(|_| it.prng.duration(PAUSE_MIN, PAUSE_MAX)).collect();
            for (server, delay) in retired.into_iter().zip(delays) {
                self.after(delay, Event::Retire { server });
            }
        }
        self.wake_later(operator);
    }

    /// Converts the task to a request, based on the members that the contacted server knows. First
    /// destroys a disk or sets up a server, if the task requires that. If the task ends without a
    /// request, the error explains why.
    fn prepare_command(
        &mut self,
        operator: usize,
        known: &Members,
        leader: Option<MemberId>,
    ) -> Result<OperatorCommand, &'static str> {
        let current = self.operators.all[operator].current.as_ref().expect("a task is in progress");
        if let Some(command) = &current.command {
            // The request was safe when first sent, but a disk may have been damaged since.
            let is_harmless = match command {
                OperatorCommand::Change(changes) => self.leaves_quorums(changes),
                OperatorCommand::Transfer(_) => true,
            };
            return is_harmless.then(|| command.clone()).ok_or(UNSAFE_CHANGE);
        }
        let changes = match current.task.clone() {
            Task::Transfer(None) => return Ok(OperatorCommand::Transfer(None)),
            Task::Transfer(Some(whom)) => {
                let to = whom.choose(known.voters(), leader).ok_or(NO_SUCH_VOTER)?;
                return Ok(OperatorCommand::Transfer(Some(to)));
            }
            Task::Change(planned) => {
                let changes = self.operators.changes_of(&planned, known, leader);
                if !changes.is_empty() && changes.len() < planned.len() {
                    self.note_task(
                        operator,
                        "was reduced: the changes that match no member were dropped",
                    );
                }
                changes
            }
            Task::Replace(whom) => self.replacement(operator, whom, known, leader)?,
        };
        if changes.is_empty() {
            return Err("had no effect: no member matches the change");
        }
        if !self.may_request(&changes) {
            return Err(UNSAFE_CHANGE);
        }
        for change in &changes {
            if let Change::AddVoter { id, .. } | Change::AddLearner { id, .. } = change
                && self.operators.all[operator].prng.chance(1, 2)
            {
                self.set_up(*id, known);
            }
        }
        Ok(OperatorCommand::Change(changes))
    }

    /// Destroys a server's disk and returns the changes that replace the server, either in one step
    /// or via a learner.
    fn replacement(
        &mut self,
        operator: usize,
        whom: MemberChoice,
        known: &Members,
        leader: Option<MemberId>,
    ) -> Result<Vec<Change>, &'static str> {
        let id = whom.choose(known.voters(), leader).ok_or(NO_SUCH_VOTER)?;
        if !self.servers.contains_key(&id) || !self.may_lose(id) {
            self.sometimes.change_forbidden += 1;
            return Err("had no effect: no quorum would be left without this server's data");
        }
        let mut prng = self.operators.all[operator].prng.fork(&format!("disk of {id}"));
        self.lose_disk(id, &mut prng);
        let remove = MemberChange::Remove(MemberChoice::Member(id));
        let it = &mut self.operators.all[operator];
        let current = it.current.as_mut().expect("a task is in progress");
        let planned = if it.prng.chance(1, 2) {
            vec![remove, MemberChange::AddVoter]
        } else {
            it.waiting.push_front((current.item, Task::Change(vec![remove])));
            vec![MemberChange::AddLearner { promote: true }]
        };
        // Retries of this task must not destroy another disk.
        current.task = Task::Change(planned.clone());
        Ok(self.operators.changes_of(&planned, known, leader))
    }
}

/// The operator's reaction to a response.
enum NextStep {
    End,
    /// The request may have taken effect.
    Unknown,
    /// The request had no effect, and is retried unchanged.
    Retry,
    /// The request had no effect, and cannot succeed in this form.
    Rebuild,
}

fn refusal_of(result: &AttemptResult) -> Option<Refusal> {
    let AttemptResult::Reply(reply) = result else { return None };
    match &reply.outcome {
        Outcome::Changed(Err(refusal)) | Outcome::Transferred(Err(refusal)) => Some(*refusal),
        _ => None,
    }
}

fn next_step(result: &AttemptResult) -> NextStep {
    let reply = match result {
        AttemptResult::NoAnswer => return NextStep::Unknown,
        AttemptResult::NotConnected => return NextStep::Retry,
        AttemptResult::Reply(reply) => reply,
    };
    match &reply.outcome {
        // Unlike a change of members, a transfer is not forwarded to the leader.
        Outcome::Transferred(Err(Refusal::NotLeader { .. })) => NextStep::Retry,
        Outcome::Changed(Ok(_)) | Outcome::Transferred(_) => NextStep::End,
        Outcome::Unknown(_) => NextStep::Unknown,
        Outcome::Failed(_) => NextStep::Retry,
        Outcome::Changed(Err(Refusal::Change(error))) => match error {
            ChangeError::NotInStep(_) => NextStep::Retry,
            ChangeError::AlreadyMember(_) | ChangeError::IdReused { .. } => NextStep::Rebuild,
            _ => NextStep::End,
        },
        Outcome::Changed(Err(_)) => NextStep::Retry,
        Outcome::Done(_) | Outcome::Answered(_) | Outcome::Lease(_) => {
            unreachable!("unexpected reply to an operator: {reply:?}")
        }
    }
}

/// The range of an operator's pause between requests.
const PAUSE_MIN: Duration = Duration::from_millis(10);

const PAUSE_MAX: Duration = Duration::from_millis(400);

/// An operator's request times out after two election timeouts plus this margin.
const TIMEOUT_EXTRA: Duration = Duration::from_millis(500);

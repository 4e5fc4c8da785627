//! Simulated operators, which perform the plan's membership changes as a person with the CLI would.
//! They send a request, wait, retry after a rejection or an unknown outcome, set up new servers,
//! and shut down some of the removed ones.
//!
//! Invariants:
//! - every request and response is reported to the check of membership changes;
//! - no request can leave a configuration without a quorum of healthy servers, in whatever order
//!   the pending requests take effect;
//! - no member id is assigned twice.

mod mistakes;

use std::{collections::VecDeque, time::Duration};

use kvraft_base::{MemberId, MemberInfo, Members, Prng};
use kvraft_raft::{Change, ChangeError, Refusal};
use kvraft_replica::Outcome;

use super::tolerance::{NEEDS_DATA, leaves_quorums, may_lose, spare};
use crate::{
    checks::{ChangeReport, ChangeRequests},
    plan::{Fault, MemberChange, MemberChoice},
    types::Counter,
    world::{Actor, Call, CallRequest, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration =
    Registration { create: |world| Some(Box::new(Operators::new(world))), ..Registration::EMPTY };

/// The first network endpoint of operators, above all client ids.
const ENDPOINT_FIRST: u64 = 1_000;

/// No further change is requested once this many requests have an unknown outcome.
const OPEN_COUNT_MAX: usize = 4;

/// An operator abandons a task after this many requests.
const TRY_COUNT_MAX: u32 = 12;

/// The range of an operator's pause between requests.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(400);

/// An operator's request times out after two election timeouts plus this margin.
const TIMEOUT_EXTRA: Duration = Duration::from_millis(500);

const NO_SUCH_VOTER: &str = "had no effect: no voter matches";
const UNSAFE_CHANGE: &str = "was abandoned: the change could leave the cluster without a quorum";

#[derive(Clone, Debug)]
enum Job {
    Change(Vec<MemberChange>),
    Replace(MemberChoice),
    Transfer(Option<MemberChoice>),
}

/// A fault of the plan that an operator works on.
#[derive(Debug)]
struct Task {
    operator: usize,
    /// The index among the plan's faults.
    item: usize,
    job: Job,
    /// The request, once it is determined.
    request: Option<CallRequest>,
    try_count: u32,
    /// Whether an earlier attempt may have taken effect.
    maybe_done: bool,
    /// The latest rejection by a server.
    refusal: Option<Refusal>,
}

struct Operators {
    /// The unfinished items of each operator. The first is in progress.
    queues: Vec<VecDeque<(usize, Job)>>,
    /// The highest member id assigned so far.
    id_max_assigned: MemberId,
    prng: Prng,
}

impl Actor for Operators {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        match *signal {
            Signal::Fault(item, Fault::Change(_) | Fault::Replace(_))
                if world.config.auto_rejoin =>
            {
                world.notes.add(item, "had no effect: `auto-rejoin` excludes manual changes");
            }
            Signal::Fault(item, Fault::Change(ref changes)) => {
                self.assign(world, item, Job::Change(changes.clone()))
            }
            Signal::Fault(item, Fault::Transfer(to)) => self.assign(world, item, Job::Transfer(to)),
            Signal::Fault(item, Fault::Replace(whom)) => {
                self.assign(world, item, Job::Replace(whom))
            }
            Signal::MemberAdded(id) if !world.config.auto_rejoin => {
                world.after(self.prng.duration(PAUSE_MIN, PAUSE_MAX * 2), move |world| {
                    let (_, members) = world.ledger.committed_members();
                    if !members.has_removed(id) {
                        world.set_up(id, &members);
                    }
                });
            }
            Signal::Stage(Stage::Quorum) => {
                for (item, _) in self.queues.iter_mut().flat_map(std::mem::take) {
                    world.notes.add(item, "was not finished when the first phase ended");
                }
            }
            _ => {}
        }
    }
}

impl Operators {
    fn new(world: &World) -> Self {
        let queues = (0..world.config.operators.max(1)).map(|_| VecDeque::new()).collect();
        Self { queues, id_max_assigned: MemberId::ZERO, prng: world.root.fork("operators") }
    }

    /// Assigns a fault to an operator, round-robin.
    fn assign(&mut self, world: &mut World, item: usize, job: Job) {
        let operator = item % self.queues.len();
        self.queues[operator].push_back((item, job));
        if self.queues[operator].len() == 1 {
            self.begin_task(world, operator, Duration::ZERO);
        }
    }

    fn begin_task(&self, world: &mut World, operator: usize, delay: Duration) {
        let Some((item, job)) = self.queues[operator].front().cloned() else { return };
        let task = Task {
            operator,
            item,
            job,
            request: None,
            try_count: 0,
            maybe_done: false,
            refusal: None,
        };
        world.later(delay, |it: &mut Self, world| it.attempt(world, task));
    }

    fn retry(&mut self, world: &mut World, task: Task) {
        world.later(self.prng.duration(PAUSE_MIN, PAUSE_MAX), |it: &mut Self, world| {
            it.attempt(world, task)
        });
    }

    /// Ends the task, whether or not it succeeded.
    fn end_task(&mut self, world: &mut World, task: &Task) {
        for change in task.changes().unwrap_or_default() {
            // Shut down one in three removed servers. The others keep running, and may detect their
            // removal themselves.
            if let Change::Remove { id } = *change
                && self.prng.chance(1, 3)
            {
                world.after(self.prng.duration(PAUSE_MIN, PAUSE_MAX), move |world| {
                    if world.ledger.committed_members().1.has_removed(id) {
                        world.retire(id);
                    }
                });
            }
        }
        self.queues[task.operator].pop_front();
        let pause = self.prng.duration(PAUSE_MIN, PAUSE_MAX);
        self.begin_task(world, task.operator, pause);
    }

    fn attempt(&mut self, world: &mut World, mut task: Task) {
        if world.stage > Stage::Faults {
            return;
        }
        task.try_count += 1;
        if task.try_count > TRY_COUNT_MAX {
            let last = task.refusal.map(|refusal| format!(": {refusal}")).unwrap_or_default();
            world
                .notes
                .add(task.item, format!("was abandoned after {TRY_COUNT_MAX} attempts{last}"));
            return self.end_task(world, &task);
        }
        // Prefer the leader, which rejects fewer requests.
        let server = match world.leader() {
            Some(leader) if self.prng.chance(2, 3) => Some(leader),
            _ => self.prng.pick(&world.servers_in_use()).copied(),
        };
        let Some((server, known)) =
            server.and_then(|id| Some((id, world.servers[&id].members.clone()?)))
        else {
            return self.retry(world, task);
        };
        if task.is_fulfilled(&known) {
            return self.end_task(world, &task);
        }
        match self.prepare(world, &mut task, &known) {
            Ok(ask) => send(world, task, server, ask),
            Err(note) => {
                world.notes.add(task.item, note);
                self.end_task(world, &task);
            }
        }
    }

    fn on_outcome(&mut self, world: &mut World, mut task: Task, outcome: Option<Outcome>) {
        task.refusal = match outcome {
            Some(Outcome::Changed(Err(refusal)) | Outcome::Transferred(Err(refusal))) => {
                Some(refusal)
            }
            _ => None,
        };
        match outcome {
            // Unlike a change of members, a transfer is not forwarded to the leader.
            Some(
                Outcome::Transferred(Err(Refusal::NotLeader { .. }))
                | Outcome::Changed(Err(Refusal::Change(ChangeError::NotInStep(_)))),
            ) => {}
            // The member id is in use, possibly because an earlier attempt succeeded. Then retry
            // unchanged for a while, since the next server may show the change.
            Some(Outcome::Changed(Err(Refusal::Change(
                ChangeError::AlreadyMember(_) | ChangeError::IdReused { .. },
            )))) => {
                let retries_unchanged = task.maybe_done && task.try_count < TRY_COUNT_MAX / 2;
                if !retries_unchanged {
                    task.request = None;
                }
            }
            Some(Outcome::Changed(Ok(_) | Err(Refusal::Change(_))) | Outcome::Transferred(_)) => {
                if let Some(refusal) = task.refusal {
                    world.notes.add(task.item, format!("was rejected: {refusal}"));
                }
                return self.end_task(world, &task);
            }
            None | Some(Outcome::Unknown(_)) => {
                task.maybe_done = true;
                world.counts.add(Counter::ChangeUnknown, u64::from(task.changes().is_some()));
            }
            Some(_) => {}
        }
        self.retry(world, task);
    }

    /// Converts the task to a request, based on the members that the contacted server knows. First
    /// destroys a disk or sets up a server, if the task requires that. If the task ends without a
    /// request, the error explains why.
    fn prepare(
        &mut self,
        world: &mut World,
        task: &mut Task,
        known: &Members,
    ) -> Result<CallRequest, &'static str> {
        let leader = world.leader();
        let changes = match (&task.request, task.job.clone()) {
            // The request was safe when first sent, but a disk may have been damaged since.
            (Some(CallRequest::Members(changes)), _) if !leaves_quorums(world, changes) => {
                return Err(spare(world, UNSAFE_CHANGE));
            }
            (Some(request), _) => return Ok(request.clone()),
            (None, Job::Transfer(whom)) => {
                let to = whom.map(|whom| whom.choose(known.voters(), leader).ok_or(NO_SUCH_VOTER));
                return Ok(CallRequest::Transfer(to.transpose()?));
            }
            (None, Job::Change(planned)) => {
                let changes = self.changes_of(&planned, known, leader);
                if !changes.is_empty() && changes.len() < planned.len() {
                    world.notes.add(
                        task.item,
                        "was reduced: the changes that match no member were dropped",
                    );
                }
                changes
            }
            (None, Job::Replace(whom)) => {
                let id = whom.choose(known.voters(), leader).ok_or(NO_SUCH_VOTER)?;
                let planned = self.destroy_and_plan(world, task, id)?;
                self.changes_of(&planned, known, leader)
            }
        };
        if changes.is_empty() {
            return Err("had no effect: no member matches the change");
        }
        let open_count = world.observer::<ChangeRequests>().open().count();
        if open_count >= OPEN_COUNT_MAX {
            return Err("had no effect: too many membership changes are pending");
        }
        if !leaves_quorums(world, &changes) {
            world.counts.add(Counter::UnsafeChangeSkipped, 1);
            return Err(spare(world, UNSAFE_CHANGE));
        }
        for change in &changes {
            if let Change::AddVoter { id, .. } | Change::AddLearner { id, .. } = change
                && self.prng.chance(1, 2)
            {
                world.set_up(*id, known);
            }
        }
        Ok(CallRequest::Members(changes))
    }

    /// Destroys a server's disk and returns the changes that replace the server, either in one step
    /// or via a learner.
    fn destroy_and_plan(
        &mut self,
        world: &mut World,
        task: &mut Task,
        id: MemberId,
    ) -> Result<Vec<MemberChange>, &'static str> {
        if !world.servers.contains_key(&id) || !may_lose(world, id) {
            world.counts.add(Counter::UnsafeChangeSkipped, 1);
            return Err(spare(world, NEEDS_DATA));
        }
        mistakes::lose_disk(world, id, &mut self.prng);
        let remove = MemberChange::Remove(MemberChoice::Member(id));
        let planned = if self.prng.chance(1, 2) {
            vec![remove, MemberChange::AddVoter]
        } else {
            self.queues[task.operator].insert(1, (task.item, Job::Change(vec![remove])));
            vec![MemberChange::AddLearner { promote: true }]
        };
        // Retries of this task must not destroy another disk.
        task.job = Job::Change(planned.clone());
        Ok(planned)
    }

    fn changes_of(
        &mut self,
        planned: &[MemberChange],
        known: &Members,
        leader: Option<MemberId>,
    ) -> Vec<Change> {
        let mut changes: Vec<Change> = Vec::new();
        for change in planned {
            let choose = |whom: &MemberChoice, mut ids: Vec<MemberId>| {
                ids.retain(|id| changes.iter().all(|earlier| earlier.id() != *id));
                whom.choose(&ids, leader)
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
                MemberChange::Remove(whom) => {
                    choose(whom, known.ids().into_iter().collect()).map(|id| Change::Remove { id })
                }
                MemberChange::Promote(whom) => {
                    choose(whom, learners.collect()).map(|id| Change::Promote { id })
                }
                MemberChange::Demote(whom) => {
                    choose(whom, known.voters().to_vec()).map(|id| Change::Demote { id })
                }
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

impl Task {
    fn changes(&self) -> Option<&[Change]> {
        if let Some(CallRequest::Members(changes)) = &self.request { Some(changes) } else { None }
    }

    /// Whether an earlier attempt had an unknown outcome, and `known` shows that the requested
    /// changes are already in effect.
    fn is_fulfilled(&self, known: &Members) -> bool {
        if !self.maybe_done {
            return false;
        }
        let Some(changes) = self.changes() else { return false };
        changes.iter().all(|change| match change {
            Change::AddVoter { id, .. } | Change::AddLearner { id, .. } => known.contains(*id),
            Change::Remove { id } => !known.contains(*id),
            Change::Promote { id } => known.voters().contains(id),
            Change::Demote { id } => known.learner(*id).is_some(),
            Change::Update { .. } => true,
        })
    }
}

fn send(world: &mut World, mut task: Task, server: MemberId, ask: CallRequest) {
    world.record_world("Operator", format_args!("asks server{server}: {}", describe(&ask)));
    task.request = Some(ask.clone());
    let number = task.changes().map(|changes| ChangeReport::send(world, changes));
    let client = ENDPOINT_FIRST + task.operator as u64;
    let timeout = world.config.election_timeout * 2 + TIMEOUT_EXTRA;
    world.call(
        Call { client, server, user: None, ask, timeout },
        move |it: &mut Operators, world, outcome| {
            if let Some((number, outcome)) = number.zip(outcome.clone()) {
                world.report(&ChangeReport::Ended(number, outcome));
            }
            it.on_outcome(world, task, outcome);
        },
    );
}

/// Describes a request in the syntax of plans, with the chosen member ids.
fn describe(ask: &CallRequest) -> String {
    let word = |change: &Change| match change {
        Change::AddVoter { id, .. } => format!("add-voter:{id}"),
        Change::AddLearner { id, .. } => format!("add-learner:{id}"),
        Change::Remove { id } => format!("remove:{id}"),
        Change::Promote { id } => format!("promote:{id}"),
        Change::Demote { id } => format!("demote:{id}"),
        Change::Update { id, .. } => format!("update:{id}"),
    };
    match ask {
        CallRequest::Members(changes) => {
            format!("change {}", changes.iter().map(word).collect::<Vec<_>>().join(","))
        }
        CallRequest::Transfer(Some(to)) => format!("transfer {to}"),
        _ => "transfer any".to_owned(),
    }
}
